//! Chooses the nodes that are name servers.

use atoll_api::ids::NodeId;
use atoll_consensus::state::cluster::{ClusterState, NodeRecord};

/// How many name servers a domain gets unless the operator names them.
const DEFAULT_COUNT: usize = 3;
/// The most name servers. Each of them probes every node.
pub const NAME_SERVERS_MAX: usize = 8;

/// Returns the current name servers, with other nodes in the vacant positions. The positions that are taken do not
/// change, so that the parent zone's records stay valid.
pub fn choose(state: &ClusterState) -> Vec<NodeId> {
    let mut chosen = match (&state.cluster_domain, state.name_servers().as_slice()) {
        (Some(domain), [(_, substitute)]) if !domain.settings.name_servers.contains(substitute) => {
            vec![*substitute]
        }
        (Some(domain), _) => domain.settings.name_servers.clone(),
        (None, _) => Vec::new(),
    };
    // The operator may have excluded the other nodes, but a single name server is not redundant.
    let count = if chosen.len() > 1 { chosen.len() } else { DEFAULT_COUNT };
    for position in 0..count {
        if chosen.get(position).is_some_and(|node_id| state.nodes.contains_key(node_id)) {
            continue;
        }
        let Some(next) = best_candidate(state, &chosen) else { break };
        match chosen.get_mut(position) {
            Some(vacant) => *vacant = next,
            None => chosen.push(next),
        }
    }
    chosen
}

/// Prefers an uncordoned node in the region and zone with the fewest name servers, and then the oldest node.
fn best_candidate(state: &ClusterState, chosen: &[NodeId]) -> Option<NodeId> {
    let rank = |node: &NodeRecord| {
        let taken = chosen.iter().filter_map(|node_id| state.nodes.get(node_id));
        let in_region: Vec<&NodeRecord> = taken.filter(|other| other.region == node.region).collect();
        let in_zone = in_region.iter().filter(|other| other.zone == node.zone).count();
        (node.cordoned || node.is_joining, in_region.len(), in_zone, node.joined_at_ms)
    };
    let candidates = state.nodes.iter().filter(|(node_id, _)| !chosen.contains(node_id));
    candidates.min_by_key(|(_, node)| rank(node)).map(|(node_id, _)| *node_id)
}
