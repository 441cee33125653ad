//! Finds a node's public IP addresses and SSH port in the cluster state.

use std::net::IpAddr;

use atoll_api::ids::NodeId;
use atoll_api::public_address::{is_public, is_public_or_documentation, literal_address};
use atoll_consensus::state::cluster::{ClusterState, DomainSettings, NodeRecord};
use reqwest::Url;

/// The most addresses of one node.
pub const ADDRESSES_MAX: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PublicAddress {
    Known(Vec<IpAddr>),
    /// The node advertises this host name, which only the node itself resolves.
    Host(String),
    /// The node advertises no usable address, or a name that the cluster would have to resolve for itself.
    Missing,
}

/// Returns the addresses that the operator has set for the node, or else the host of the URL that it advertises.
pub fn public_address(settings: &DomainSettings, node_id: NodeId, node: &NodeRecord) -> PublicAddress {
    if let Some(addresses) = settings.addresses.get(&node_id) {
        return PublicAddress::Known(addresses.clone());
    }
    let url = Url::parse(node.addresses.https.as_ref().unwrap_or(&node.addresses.http)).ok();
    let Some(host) = url.as_ref().and_then(Url::host_str) else { return PublicAddress::Missing };
    match literal_address(host) {
        Some(address) if is_unicast(address) => PublicAddress::Known(vec![address]),
        None if !settings.name.contains(host) => PublicAddress::Host(host.to_owned()),
        Some(_) | None => PublicAddress::Missing,
    }
}

/// Returns whether `addresses` of a node are all private, although another node has a public address. Clients on the
/// internet would hang on such an address. Addresses that the operator has set for the domain are always published.
pub fn is_private_in_public_zone(state: &ClusterState, node_id: NodeId, addresses: &[IpAddr]) -> bool {
    let Some(domain) = &state.cluster_domain else { return false };
    let has_public = |addresses: &[IpAddr]| {
        addresses.iter().any(|address| match address {
            IpAddr::V4(address) => is_public_or_documentation(*address),
            IpAddr::V6(_) => is_public(*address),
        })
    };
    let mut all = state.nodes.iter().map(|(id, node)| public_address(&domain.settings, *id, node));
    !domain.settings.addresses.contains_key(&node_id)
        && !has_public(addresses)
        && all.any(|address| matches!(address, PublicAddress::Known(known) if has_public(&known)))
}

/// Returns whether an address record can hold `address`.
pub fn is_unicast(address: IpAddr) -> bool {
    let needs_scope = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    !(address.is_unspecified() || address.is_multicast() || needs_scope)
}

pub fn ssh_port(node: &NodeRecord) -> Option<u16> {
    node.addresses.ssh.rsplit_once(':').map_or(Some(22), |(_, port)| port.parse().ok())
}
