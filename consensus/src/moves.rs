//! Plans the moves of running or paused sandboxes and volumes to other nodes.
//!
//! These functions have no I/O. The node and the deterministic simulation both execute their plans.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Bound;

use atoll_api::ids::{ImageRef, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};

use crate::plan::{Loads, next_owner};
use crate::state::cluster::ClusterState;
use crate::state::region::{Move, RegionCommand, RegionState, SandboxRecord, SavedDisk};

/// Returns whether the sandbox is paused and its memory cannot move. Nobody would notice the loss until the next start,
/// so such a sandbox never moves.
pub fn is_pinned_by_memory(record: &SandboxRecord) -> bool {
    record.desired == Desired::Paused && record.memory_blocker().is_some()
}

/// The running or paused sandboxes and the volumes of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drain {
    pub movable: BTreeSet<SandboxId>,
    /// The number of users' running sandboxes that cannot move.
    pub staying: u32,
}

impl Drain {
    pub fn of(state: &RegionState, owner: NodeId) -> Drain {
        let is_pinned = |id: &SandboxId| state.sandboxes.get(id).is_some_and(is_pinned_by_memory);
        let mut grouped = BTreeSet::new();
        for (id, _) in state.assignments(owner).filter(|(_, record)| record.is_volume()) {
            if !grouped.contains(&id) {
                let group = state.move_group(id).filter(|group| !group.iter().any(is_pinned));
                grouped.extend(group.into_iter().flatten());
            }
        }
        Drain::with_groups(state, owner, &grouped)
    }

    /// Like [`Drain::of`], but a volume that a running sandbox mounts stays, and so does that sandbox.
    pub fn without_groups(state: &RegionState, owner: NodeId) -> Drain {
        Drain::with_groups(state, owner, &BTreeSet::new())
    }

    fn with_groups(state: &RegionState, owner: NodeId, grouped: &BTreeSet<SandboxId>) -> Drain {
        let mut drain = Drain { movable: BTreeSet::new(), staying: 0 };
        for (id, record) in state.assignments(owner).filter(|(_, record)| !is_pinned_by_memory(record)) {
            if grouped.contains(&id) || state.is_movable(id, record) {
                drain.movable.insert(id);
            } else if record.phase == Phase::Running && record.is_user_sandbox() {
                drain.staying += 1;
            }
        }
        drain
    }

    /// Returns the sandbox to move after `last`, so that one that keeps failing does not block the others.
    pub fn next_after(&self, last: Option<SandboxId>) -> Option<SandboxId> {
        let after =
            last.and_then(|last| self.movable.range((Bound::Excluded(last), Bound::Unbounded)).next());
        after.or(self.movable.first()).copied()
    }

    /// Removes a sandbox and everything that must move with it, and returns their plan. Returns `None` if it cannot
    /// move.
    pub fn take(&mut self, state: &RegionState, sandbox_id: SandboxId) -> Option<MovePlan> {
        self.movable.get(&sandbox_id)?;
        let group = state.move_group(sandbox_id)?.into_iter().filter(|id| self.movable.remove(id));
        let mut members: Vec<_> =
            group.filter_map(|id| Some((id, state.sandboxes.get(&id)?.clone()))).collect();
        members.sort_by_key(|(_, record)| record.is_volume());
        Some(MovePlan { members, can_move_memory: true })
    }
}

/// The sandboxes and volumes that move in one command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MovePlan {
    /// In the order in which they are frozen and read. Volumes come last, when no sandbox can write to them.
    pub members: Vec<(SandboxId, SandboxRecord)>,
    /// Whether running members take their memory along if they can.
    pub can_move_memory: bool,
}

impl MovePlan {
    /// Returns whether the member's memory moves. If so, the move fails unless the target receives the memory.
    pub fn moves_memory_of(&self, record: &SandboxRecord) -> bool {
        record.desired == Desired::Paused || self.can_move_memory && record.memory_blocker().is_none()
    }

    /// Chooses a node with capacity for all members.
    pub fn target(&self, state: &RegionState, loads: &Loads) -> Option<NodeId> {
        let records: Vec<&SandboxRecord> = self.members.iter().map(|(_, record)| record).collect();
        // A volume is usually the largest member, so its replica decides.
        let (last, others) = records.split_last()?;
        next_owner(state, loads, last, others)
    }

    /// Returns the command that commits the members' moves.
    pub fn commit(&self, state: &RegionState, mut moves: Vec<Move>, now_ms: u64) -> RegionCommand {
        let is_standalone = matches!(&self.members[..], [(id, _)] if state.users_of(*id).next().is_none());
        match moves.pop_if(|single| is_standalone && single.paused_version.is_none()) {
            Some(Move { sandbox_id, from, placement, checkpoint, memory, .. }) => {
                let checkpoint = Box::new(checkpoint);
                RegionCommand::MoveSandbox { sandbox_id, from, placement, checkpoint, now_ms, memory }
            }
            None => RegionCommand::MoveGroup { moves, now_ms },
        }
    }
}

/// Returns a command without an effect, which the owner commits before it resumes the members of a failed move.
///
/// A proposal that has timed out may still be committed, even after a linearizable read. The members would then lose the
/// changes made since they resumed. Commit this command with [`crate::RegionGroup::propose_barrier`].
pub fn barrier(cluster: &ClusterState) -> RegionCommand {
    if cluster.is_upgraded() { RegionCommand::Barrier } else { RegionCommand::ExpireTokens { now_ms: 0 } }
}

/// The images of a frozen sandbox, which the target of its move has confirmed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Handover {
    /// The image of the disk and its size, or `None` if the disk has not changed since the last restore point.
    pub disk: Option<(ImageRef, u64)>,
    pub memory: Option<ImageRef>,
}

impl Handover {
    /// Returns the member's move, or `None` if there is no image of its disk.
    pub fn into_move(
        self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        to: NodeId,
        now_ms: u64,
    ) -> Option<Move> {
        let from = record.placement;
        let mut checkpoint = match self.disk {
            Some((image, bytes)) => {
                // The restore point's time must not go back, although an earlier owner's clock may have been ahead.
                let taken_at_ms = record.restore_point().map_or(0, |last| last.taken_at_ms.saturating_add(1));
                let (taken_at_ms, holders) = (taken_at_ms.max(now_ms), BTreeSet::from([from.node_id]));
                SavedDisk { image, bytes, taken_at_ms, holders, mark: None, in_bucket: None }
            }
            None => record.storage.last_restore_point.clone()?,
        };
        checkpoint.holders.insert(to);
        let placement = Placement { node_id: to, generation: from.generation.next() };
        Some(Move {
            sandbox_id,
            from,
            placement,
            checkpoint,
            memory: self.memory,
            paused_version: record.paused_version(),
        })
    }
}
