//! Tells the operator which sandboxes a drain leaves behind or restarts.

use std::collections::BTreeSet;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::moves::{MovePlan, is_pinned_by_memory};
use atoll_consensus::state::region::{RegionState, SandboxRecord};
use atoll_ops::volume_names::strip_volume_prefix;

use super::MAX_NAMES;

/// Names the sandboxes and volumes that a shutdown of this machine would interrupt, and says why they stay.
pub(super) fn describe_unmovable(
    state: &RegionState,
    owner: NodeId,
    movable: &BTreeSet<SandboxId>,
) -> Vec<String> {
    let active = state.assignments(owner).filter(|(sandbox_id, record)| {
        let should_run = matches!(record.desired, Desired::Running | Desired::Paused)
            && !matches!(record.phase, Phase::Failed { .. });
        (should_run || record.phase == Phase::Running)
            && record.warm_pool().is_none()
            && !movable.contains(sandbox_id)
    });
    let explain = |(sandbox_id, record): (SandboxId, &SandboxRecord)| {
        let reason = match state.move_blocker(sandbox_id, record) {
            Some(reason) => reason,
            None if is_pinned_by_memory(record) => "it is paused, and its memory cannot move",
            None if record.is_volume() => "a sandbox that mounts it cannot move",
            None => "it mounts a volume that cannot move",
        };
        describe(sandbox_id, record, reason)
    };
    active.take(MAX_NAMES).map(explain).collect()
}

/// Names the sandboxes whose processes a move will end, and says why.
pub(super) fn describe_restarting(state: &RegionState, movable: &BTreeSet<SandboxId>) -> Vec<String> {
    let restarting = movable.iter().filter_map(|sandbox_id| {
        let record = state.sandboxes.get(sandbox_id).filter(|record| !record.is_volume())?;
        Some(describe(*sandbox_id, record, record.memory_blocker()?))
    });
    restarting.take(MAX_NAMES).collect()
}

/// Names the members of a completed move that have lost their processes, although [`describe_restarting`] did not
/// announce that.
pub(super) fn describe_restarted(state: &RegionState, plan: &MovePlan) -> Vec<String> {
    let restarted = plan.members.iter().filter_map(|(sandbox_id, before)| {
        let record = state.sandboxes.get(sandbox_id).filter(|_| before.memory_blocker().is_none())?;
        Some(describe(*sandbox_id, record, record.cold_start_since(before.termination)?))
    });
    restarted.take(MAX_NAMES).collect()
}

fn describe(sandbox_id: SandboxId, record: &SandboxRecord, reason: &str) -> String {
    let kind = if record.is_volume() { "volume" } else { "sandbox" };
    format!("{kind} {} ({sandbox_id}): {reason}", strip_volume_prefix(&record.name))
}
