//! Planned moves of running or paused sandboxes and volumes to another node.

use std::collections::BTreeSet;

use atoll_api::ids::{ImageRef, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};
use serde::{Deserialize, Serialize};

use crate::state::region::apply::ApplyResult;
use crate::state::region::index::NodeUsage;
use crate::state::region::{Disk, RegionRejection, RegionState, SandboxRecord, SavedDisk, Successor};

/// The move of one sandbox or volume, which its owner has frozen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub sandbox_id: SandboxId,
    pub from: Placement,
    pub placement: Placement,
    pub checkpoint: SavedDisk,
    /// The memory image to resume from.
    pub memory: Option<ImageRef>,
    /// The [`SandboxRecord::paused_version`] that the owner has read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_version: Option<u64>,
}

impl SandboxRecord {
    /// Returns the `desired_version` of a paused sandbox, which identifies its saved memory.
    pub fn paused_version(&self) -> Option<u64> {
        (self.desired == Desired::Paused).then_some(self.desired_version)
    }
}

impl RegionState {
    /// Returns whether the sandbox can move on its own now. A volume can if no sandbox mounts it.
    pub fn is_movable(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> bool {
        self.is_ready_to_move(sandbox_id, record)
            && record.spec.kind.mounts().is_empty()
            && self.users_of(sandbox_id).next().is_none()
    }

    /// Returns the sandbox and everything that must move with it because they share volumes, or `None` if one of them
    /// cannot move now. Stopped sandboxes stay behind and follow their volumes when they start.
    pub fn move_group(&self, sandbox_id: SandboxId) -> Option<BTreeSet<SandboxId>> {
        let owner = self.sandboxes.get(&sandbox_id)?.placement.node_id;
        let (mut group, mut seen, mut pending) =
            (BTreeSet::new(), BTreeSet::from([sandbox_id]), vec![sandbox_id]);
        while let Some(id) = pending.pop() {
            let record = self.sandboxes.get(&id)?;
            let is_inactive = matches!(
                (record.desired, &record.phase),
                (Desired::Stopped, Phase::Stopped) | (Desired::Archived, _)
            );
            if record.placement.node_id == owner && !is_inactive {
                if !self.is_ready_to_move(id, record) {
                    return None;
                }
                group.insert(id);
            }
            let volumes = record.spec.kind.mounts().iter().map(|mount| mount.volume);
            let users = self.users_of(id).map(|(user, _)| user);
            pending.extend(volumes.chain(users).filter(|neighbor| seen.insert(*neighbor)));
        }
        Some(group)
    }

    /// Returns why the sandbox itself cannot move now, regardless of its volumes.
    pub fn move_blocker(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> Option<&'static str> {
        if !matches!(
            (record.desired, &record.phase),
            (Desired::Running, Phase::Running) | (Desired::Paused, Phase::Paused)
        ) {
            Some("it is starting, pausing or stopping")
        } else if record.warm_pool().is_some() {
            Some("it belongs to a warm pool")
        } else if !record.storage.captures.is_empty() {
            Some("a fork or snapshot of it is in progress")
        } else if record.resize.previous.is_some() {
            Some("it is being resized")
        } else if record.spec.link.is_some() || self.linked_to(sandbox_id).next().is_some() {
            Some("it is linked to another sandbox")
        } else {
            None
        }
    }

    fn is_ready_to_move(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> bool {
        self.move_blocker(sandbox_id, record).is_none()
    }

    pub(crate) fn move_sandbox(&mut self, single: Move, now_ms: u64) -> ApplyResult {
        let is_movable = self.is_movable(single.sandbox_id, self.live_record(single.sandbox_id)?);
        self.apply_moves(vec![single], is_movable.then_some(()).ok_or(RegionRejection::InTransition), now_ms)
    }

    pub(crate) fn move_together(&mut self, moves: Vec<Move>, now_ms: u64) -> ApplyResult {
        let first = moves.first().ok_or(RegionRejection::NotFound)?;
        // A sandbox that has mounted one of the volumes since the owner froze the group is not in the command.
        let is_complete = self.move_group(first.sandbox_id)
            == Some(moves.iter().map(|each| each.sandbox_id).collect())
            && moves.iter().all(|each| each.placement.node_id == first.placement.node_id);
        self.apply_moves(moves, is_complete.then_some(()).ok_or(RegionRejection::InTransition), now_ms)
    }

    /// Applies all moves or none. `movable` does not matter for a repeated command.
    fn apply_moves(&mut self, moves: Vec<Move>, movable: ApplyResult, now_ms: u64) -> ApplyResult {
        let first = moves.first().ok_or(RegionRejection::NotFound)?;
        if self.live_record(first.sandbox_id)?.placement == first.placement {
            return Ok(());
        }
        let mut usage = NodeUsage::default();
        for Move { sandbox_id, from, placement, .. } in &moves {
            let record = self.reported_record(*sandbox_id, *from)?;
            if placement.generation.0.checked_sub(1) != Some(from.generation.0) {
                return Err(RegionRejection::StaleGeneration { current: from.generation });
            }
            usage = usage.plus(NodeUsage::of(record.spec.resources, Desired::Running));
        }
        movable?;
        if moves.iter().any(|each| {
            self.sandboxes.get(&each.sandbox_id).and_then(SandboxRecord::paused_version)
                != each.paused_version
        }) {
            return Err(RegionRejection::InTransition);
        }
        self.check_capacity(first.placement.node_id, usage)?;
        for Move { sandbox_id, placement, checkpoint, memory, .. } in moves {
            self.update_record(sandbox_id, |record| {
                let in_bucket = record.storage.last_restore_point.take().and_then(|last| last.in_bucket);
                let checkpoint = SavedDisk { mark: None, in_bucket, ..checkpoint };
                record.pass_to(Successor::Move { to: placement, memory_image: memory });
                record.storage.disk = Disk::Saved(checkpoint.clone());
                record.storage.last_restore_point = Some(checkpoint);
                record.phase = Phase::Pending;
                record.touch_displaced(now_ms);
            });
        }
        Ok(())
    }
}
