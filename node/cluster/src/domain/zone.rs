//! Builds the zone and the expected delegation from the cluster state and the nodes' reports.

use std::net::IpAddr;

use atoll_api::ids::NodeId;
use atoll_consensus::state::cluster::ClusterState;
use atoll_dns::delegation::Check;
use atoll_dns::{HealthyNode, NameServer, Zone};

use super::Reports;
use super::addresses::{PublicAddress, public_address, ssh_port};

/// Returns `None` if the cluster has no domain.
pub fn zone(state: &ClusterState, reports: &Reports, has_quorum: bool) -> Option<Zone> {
    let domain = state.cluster_domain.as_ref()?;
    let healthy = reports.iter().filter(|(_, report)| report.fault.is_none());
    let nodes = healthy.filter_map(|(node_id, report)| {
        let node = state.nodes.get(node_id)?;
        Some(HealthyNode {
            region: node.region.clone(),
            addresses: report.addresses.clone(),
            is_cordoned: node.cordoned,
            unreachable_regions: report.unreachable_regions.clone(),
            serves_ssh: ssh_port(node) == Some(domain.settings.ssh_port),
        })
    });
    Some(Zone {
        domain: domain.settings.name.clone(),
        serial: serial(state),
        name_servers: name_servers(state, reports),
        regions: state.regions.iter().map(|(name, region)| (region.ordinal, name.clone())).collect(),
        nodes: nodes.collect(),
        has_quorum,
        challenges: domain.challenges.clone(),
    })
}

/// Returns `None` if the cluster has no domain.
pub fn delegation_check(state: &ClusterState, reports: &Reports) -> Option<Check> {
    let domain = state.cluster_domain.as_ref()?;
    Some(Check {
        domain: domain.settings.name.clone(),
        serial: serial(state),
        name_servers: name_servers(state, reports),
        requires_parent: !domain.is_active(),
    })
}

/// Returns a node's public addresses. Those of a node that advertises a host name are known only from its report.
pub fn addresses_of(state: &ClusterState, node_id: NodeId, reports: &Reports) -> Vec<IpAddr> {
    let known = state.cluster_domain.as_ref().zip(state.nodes.get(&node_id));
    match known.map(|(domain, node)| public_address(&domain.settings, node_id, node)) {
        Some(PublicAddress::Known(addresses)) => addresses,
        _ => reports.get(&node_id).map(|report| report.addresses.clone()).unwrap_or_default(),
    }
}

fn name_servers(state: &ClusterState, reports: &Reports) -> Vec<NameServer> {
    let servers = state.name_servers().into_iter();
    servers
        .map(|(name, node_id)| NameServer { name, addresses: addresses_of(state, node_id, reports) })
        .collect()
}

fn serial(state: &ClusterState) -> u32 {
    state.identity.as_ref().map_or(0, |identity| identity.cluster_id.as_fields().0)
}
