//! The decisions of a region's nodes while their machines shut down.
//!
//! A node announces its shutdown only in its heartbeats. The leader cordons it for as long as they say so, and so
//! nothing has to be undone after the boot.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_api::sandbox::{Desired, Phase};
use serde::{Deserialize, Serialize};

use crate::state::region::{RegionState, SandboxRecord};

/// How long a region waits for a rebooting machine that has processes or recent writes, before its sandboxes fail over.
pub const REBOOT_GRACE_PERIOD: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShutdownStage {
    /// The node is saving and moving its sandboxes, for which it needs a quorum.
    Evacuating,
    /// The node stays up only for the nodes that are still evacuating.
    Done,
}

/// What one node knows about the shutdowns in its region.
#[derive(Debug, Clone)]
pub struct Shutdowns {
    pub voters: Vec<NodeId>,
    /// Every reachable node, including this one.
    pub stages: BTreeMap<NodeId, Option<ShutdownStage>>,
}

impl Shutdowns {
    fn stage(&self, node_id: NodeId) -> Option<ShutdownStage> {
        self.stages.get(&node_id).copied().flatten()
    }

    /// Returns whether the region loses its quorum when the announced shutdowns are complete.
    fn end_quorum(&self) -> bool {
        let remaining = self.voters.iter().filter(|voter| self.stages.get(voter) == Some(&None)).count();
        remaining * 2 <= self.voters.len() && self.voters.iter().any(|voter| self.stage(*voter).is_some())
    }

    /// Returns `false` if the remaining nodes are about to freeze their sandboxes, so that a move would gain nothing.
    pub fn should_move(&self, state: &RegionState) -> bool {
        !self.end_quorum() || !state.nodes.values().any(|node| node.fences)
    }

    /// Returns how long the region must wait for a node before it restarts the node's sandboxes elsewhere.
    ///
    /// Before the quorum ends, this also applies to nodes that are not shutting down. They could announce their own
    /// shutdown to nobody, and the first machines to boot would discard their latest writes.
    pub fn grace_period(&self, state: &RegionState, node_id: NodeId) -> Duration {
        let is_leaving = self.end_quorum() || self.stage(node_id) == Some(ShutdownStage::Done);
        match is_leaving && state.assignments(node_id).any(|(_, record)| would_fail_over(record)) {
            true => REBOOT_GRACE_PERIOD,
            false => Duration::ZERO,
        }
    }

    /// Returns whether every reachable node has recorded its grace period.
    pub fn are_recorded(&self, state: &RegionState) -> bool {
        let mut fencing = state.nodes.iter().filter(|(id, node)| node.fences && self.stages.contains_key(id));
        fencing.all(|(id, node)| Duration::from_millis(node.away_ms) >= self.grace_period(state, *id))
    }

    /// Returns whether another node still needs the quorum that this shutdown would end.
    pub fn need_quorum(&self) -> bool {
        self.end_quorum() && self.stages.values().any(|stage| *stage == Some(ShutdownStage::Evacuating))
    }
}

fn would_fail_over(record: &SandboxRecord) -> bool {
    record.desired == Desired::Running
        && record.takes_restore_points()
        && !matches!(record.phase, Phase::Failed { .. })
}

#[cfg(test)]
mod tests {
    use super::ShutdownStage::{Done, Evacuating};
    use super::*;
    use crate::state::region::tests::volumes;

    /// Returns the view of a region with three voters, of which the first `stages.len()` are reachable.
    fn shutdowns(stages: &[Option<ShutdownStage>]) -> Shutdowns {
        let voters: Vec<NodeId> = (1..=3).map(NodeId).collect();
        Shutdowns { stages: voters.iter().copied().zip(stages.iter().copied()).collect(), voters }
    }

    #[test]
    fn a_region_waits_only_for_nodes_that_keep_running_sandboxes() {
        // Only node 1 has sandboxes.
        let mut state = volumes::world(2).state;
        state.nodes.values_mut().for_each(|node| node.fences = true);
        let table: [(&[Option<ShutdownStage>], bool, bool); 6] = [
            (&[None], true, false),
            (&[Some(Evacuating), None, None], true, false),
            (&[Some(Done), None, None], true, true),
            (&[None, Some(Done), None], true, false),
            (&[None, Some(Evacuating)], false, true),
            (&[Some(Evacuating); 3], false, true),
        ];
        for (stages, should_move, waits) in table {
            let shutdowns = shutdowns(stages);
            assert_eq!(shutdowns.should_move(&state), should_move, "{stages:?}");
            assert_eq!(shutdowns.grace_period(&state, NodeId(1)) == REBOOT_GRACE_PERIOD, waits, "{stages:?}");
            assert_eq!(shutdowns.grace_period(&state, NodeId(2)), Duration::ZERO);
            assert_eq!(shutdowns.are_recorded(&state), !waits, "{stages:?}");
        }
    }

    #[test]
    fn the_quorum_lasts_until_the_last_node_is_done() {
        assert!(shutdowns(&[Some(Done), Some(Done), Some(Evacuating)]).need_quorum());
        assert!(!shutdowns(&[Some(Done); 3]).need_quorum());
        assert!(!shutdowns(&[Some(Done), None, None]).need_quorum());
    }
}
