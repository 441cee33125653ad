//! Limits how many sandboxes of backlogs each node starts at a time.
//!
//! A node starts its sandboxes in FIFO order. Without this limit, a backlog that ends sandboxes faster than
//! nodes start them would move into the nodes' queues, ahead of every other organization's next create.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{NodeId, OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};

use super::{Admission, has_backlog};
use crate::place::NodeLoadView;
use crate::state::region::RegionState;

/// The limit for a node with idle CPUs, which is half of a runner's concurrent operations.
pub(super) const STARTS_MAX: u64 = 8;
/// A slower start no longer counts, because it is probably waiting for an image.
pub(super) const SLOW_START_MS: u64 = 1_000;

/// The leader's recent placements from backlogs. A new leader begins with none.
#[derive(Debug, Default)]
pub struct StartThrottle {
    /// Each sandbox's node and placement time.
    starting: BTreeMap<SandboxId, (NodeId, u64)>,
}

impl StartThrottle {
    /// Records a plan before it is proposed.
    pub fn record(&mut self, region: &RegionState, admissions: &[Admission], now_ms: u64) {
        for Admission { sandbox_id, placement, .. } in admissions {
            if region
                .sandboxes
                .get(sandbox_id)
                .is_some_and(|record| has_backlog(region, record.organization_id))
            {
                self.starting.insert(*sandbox_id, (placement.node_id, now_ms));
            }
        }
    }

    /// Returns how many more sandboxes each node may start.
    pub fn free_slots(
        &mut self,
        region: &RegionState,
        loads: &BTreeMap<NodeId, NodeLoadView>,
        now_ms: u64,
    ) -> BTreeMap<NodeId, u64> {
        self.starting.retain(|sandbox_id, (_, placed_at_ms)| {
            now_ms.abs_diff(*placed_at_ms) < SLOW_START_MS && is_starting(region, sandbox_id)
        });
        let mut slots: BTreeMap<NodeId, u64> =
            loads.iter().map(|(node_id, load)| (*node_id, limit(load))).collect();
        for (node_id, _) in self.starting.values() {
            slots.entry(*node_id).and_modify(|free| *free = free.saturating_sub(1));
        }
        slots
    }

    /// Returns the organizations whose starts [`StartThrottle::free_slots`] has just counted.
    pub fn organizations(&self, region: &RegionState) -> BTreeSet<OrganizationId> {
        let records = self.starting.keys().filter_map(|sandbox_id| region.sandboxes.get(sandbox_id));
        records.map(|record| record.organization_id).collect()
    }
}

fn is_starting(region: &RegionState, sandbox_id: &SandboxId) -> bool {
    region.sandboxes.get(sandbox_id).is_some_and(|record| {
        record.has_node()
            && record.desired == Desired::Running
            && matches!(record.phase, Phase::Pending | Phase::Starting)
    })
}

/// On busy CPUs, more concurrency only adds latency.
fn limit(load: &NodeLoadView) -> u64 {
    let idle_permille = 1_000_u64.saturating_sub(u64::from(load.cpu_busy_permille));
    (STARTS_MAX * idle_permille / 1_000).max(1)
}
