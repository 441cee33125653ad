//! Voter selection. A group has 1, 3 or 5 voters, spread across regions and then zones. All other nodes are
//! learners. This module performs no I/O: it takes the current membership and returns one change at a time.
//!
//! ```text
//! joined ──AddLearner──▶ learner ──caught up, selected──▶ voter ──demoted──▶ learner ──left──▶ Remove
//! ```

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{NodeId, RegionName};

use crate::state::cluster::NodeRecord;

/// Maximum voters per group. More would slow down commits for little benefit.
pub const VOTERS_MAX: usize = 5;

/// The node attributes that affect voter selection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub region: RegionName,
    pub zone: Option<String>,
    pub joined_at_ms: u64,
    /// A cordoned node may be about to leave.
    pub cordoned: bool,
    /// The node has never served requests, so it stays a learner.
    pub is_joining: bool,
}

impl From<&NodeRecord> for Member {
    fn from(node: &NodeRecord) -> Self {
        Member {
            region: node.region.clone(),
            zone: node.zone.clone(),
            joined_at_ms: node.joined_at_ms,
            cordoned: node.cordoned,
            is_joining: node.is_joining,
        }
    }
}

/// A group as its leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupMembers {
    pub voters: BTreeSet<NodeId>,
    pub learners: BTreeSet<NodeId>,
    /// Learners whose log is close enough to the leader's to vote without holding up commits.
    pub caught_up: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    AddLearner(NodeId),
    /// Replaces the voter set. Former voters become learners.
    ChangeVoters(BTreeSet<NodeId>),
    /// Removes a learner that has left the cluster.
    Remove(NodeId),
}

/// Returns the number of voters for a group of `nodes` nodes.
pub fn voter_count(nodes: usize) -> usize {
    match nodes {
        0 => 0,
        1 | 2 => 1,
        3 | 4 => 3,
        _ => VOTERS_MAX,
    }
}

/// Returns the best voter set among `nodes`. The current voters are kept if their number is right, all are
/// still members, and no other set is better spread. In a two-node group, a cordoned sole voter is replaced,
/// because the other node could not commit if it left.
pub fn desired_voters(nodes: &BTreeMap<NodeId, Member>, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let desired = best_spread(nodes, voters);
    let is_valid = voters.len() == desired.len() && voters.iter().all(|node_id| nodes.contains_key(node_id));
    if is_valid && spread_cost(nodes, voters) <= spread_cost(nodes, &desired) {
        voters.clone()
    } else {
        desired
    }
}

/// Returns the next change towards the desired membership, if any. New nodes are added first, so that all are
/// considered as voters. A learner is never promoted before it has caught up.
pub fn next_change(group: &GroupMembers, nodes: &BTreeMap<NodeId, Member>) -> Option<MembershipChange> {
    let GroupMembers { voters, learners, caught_up } = group;
    let new_node = nodes
        .iter()
        .filter(|(node_id, _)| !voters.contains(node_id) && !learners.contains(node_id))
        .min_by_key(|(node_id, member)| (member.joined_at_ms, **node_id));
    if let Some((node_id, _)) = new_node {
        return Some(MembershipChange::AddLearner(*node_id));
    }
    let mut eligible = nodes.clone();
    eligible.retain(|node_id, _| voters.contains(node_id) || caught_up.contains(node_id));
    let desired = desired_voters(&eligible, voters);
    if !desired.is_empty() && desired != *voters {
        return Some(MembershipChange::ChangeVoters(desired));
    }
    let departed = learners.iter().find(|node_id| !nodes.contains_key(node_id) && !voters.contains(node_id));
    departed.map(|node_id| MembershipChange::Remove(*node_id))
}

/// Selects voters greedily. Prefers the region with the fewest voters, then the zone with the fewest, then
/// current voters, then older nodes.
fn best_spread(nodes: &BTreeMap<NodeId, Member>, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let mut chosen: BTreeSet<NodeId> = BTreeSet::new();
    let mut in_region: BTreeMap<&RegionName, usize> = BTreeMap::new();
    let mut in_zone: BTreeMap<(&RegionName, &Option<String>), usize> = BTreeMap::new();
    let count = voter_count(nodes.len());
    for _ in 0..count {
        let rank = |(node_id, member): &(&NodeId, &Member)| {
            (
                in_region.get(&member.region).copied().unwrap_or(0),
                in_zone.get(&(&member.region, &member.zone)).copied().unwrap_or(0),
                count == 1 && member.cordoned,
                !voters.contains(node_id),
                member.joined_at_ms,
                **node_id,
            )
        };
        let candidates = nodes.iter().filter(|(node_id, _)| !chosen.contains(node_id));
        let Some((node_id, member)) = candidates.min_by_key(rank) else { break };
        chosen.insert(*node_id);
        *in_region.entry(&member.region).or_default() += 1;
        *in_zone.entry((&member.region, &member.zone)).or_default() += 1;
    }
    chosen
}

/// Scores a voter set; lower is better. Compares the pairs of voters that share a region, then the pairs that
/// share a zone, then whether the only voter is cordoned.
fn spread_cost(nodes: &BTreeMap<NodeId, Member>, voters: &BTreeSet<NodeId>) -> (usize, usize, bool) {
    let mut in_region: BTreeMap<&RegionName, usize> = BTreeMap::new();
    let mut in_zone: BTreeMap<(&RegionName, &Option<String>), usize> = BTreeMap::new();
    for member in voters.iter().filter_map(|node_id| nodes.get(node_id)) {
        *in_region.entry(&member.region).or_default() += 1;
        *in_zone.entry((&member.region, &member.zone)).or_default() += 1;
    }
    let pairs = |count: &usize| count * (count - 1) / 2;
    let is_cordoned = |node_id: &NodeId| nodes.get(node_id).is_some_and(|member| member.cordoned);
    let may_leave = voters.len() == 1 && voters.iter().all(is_cordoned);
    (in_region.values().map(pairs).sum(), in_zone.values().map(pairs).sum(), may_leave)
}

#[cfg(test)]
mod tests;
