//! Decides when URLs and SSH commands name a region of the cluster's domain.

use atoll_api::cluster_domain::DomainName;
use atoll_api::ids::RegionOrdinal;
use atoll_consensus::state::cluster::ClusterState;

/// The domain of a cluster with several regions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionalDomain {
    pub(super) name: DomainName,
    /// Whether the cluster orders its certificate. An operator's own certificate may lack the regions' names.
    pub(super) is_certified: bool,
}

/// Returns the cluster's domain if it resolves to more than one region.
pub(super) fn domain(state: &ClusterState) -> Option<RegionalDomain> {
    let settings = state.active_domain()?;
    state.active_regions().nth(1)?;
    Some(RegionalDomain { name: settings.name.clone(), is_certified: settings.acme.is_some() })
}

/// Returns the region's host name, unless that may resolve to a node with another SSH port.
pub(super) fn ssh_host(state: &ClusterState, ordinal: RegionOrdinal) -> Option<String> {
    let (domain, port) = (domain(state)?.name, state.active_domain()?.ssh_port.to_string());
    let (region, _) = state.region_by_ordinal(ordinal)?;
    let mut nodes = state.nodes.values().filter(|node| node.region == *region);
    let is_uniform =
        nodes.all(|node| node.addresses.ssh.rsplit_once(':').map_or("22", |(_, own)| own) == port);
    is_uniform.then(|| domain.region_host(region))
}
