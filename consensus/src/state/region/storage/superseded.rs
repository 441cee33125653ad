//! The disks that failovers have left on lost nodes. A node that returns keeps such a disk as a checkpoint, if it has
//! changes that the failover lost.

use atoll_api::ids::{CheckpointId, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};
use serde::{Deserialize, Serialize};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{EventKind, RegionState, RetainedLayer, SandboxRecord, SavedDisk};

/// How long the checkpoint of a superseded disk is kept.
pub const SUPERSEDED_RETENTION_DAYS: u64 = 7;
/// Bounds the record of a sandbox whose nodes keep failing and never return.
const SUPERSEDED_MAX: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupersededDisk {
    pub placement: Placement,
    /// The disk's restore point at the failover.
    pub restore_point: Option<SavedDisk>,
}

/// What a returning node has done with a superseded disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SupersededOutcome {
    /// The disk had no newer changes, or is gone.
    Discarded,
    Saved {
        id: CheckpointId,
        disk: Box<SavedDisk>,
        layers: Vec<RetainedLayer>,
    },
    Failed {
        reason: String,
    },
}

impl SandboxRecord {
    /// Returns the disk that this node must save before it removes it.
    pub fn superseded_on(&self, node_id: NodeId) -> Option<&SupersededDisk> {
        let found = self.storage.superseded.iter().find(|disk| disk.placement.node_id == node_id);
        found.filter(|_| self.desired != Desired::Deleted)
    }
}

impl RegionState {
    pub(crate) fn fail_over(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        // A pending sandbox has not run on its node, and a volume has no checkpoints.
        let has_disk =
            record.phase != Phase::Pending && record.placement != placement && record.is_user_sandbox();
        let restore_point = record.storage.last_restore_point.clone();
        let mut superseded = record.storage.superseded.clone();
        superseded.extend(has_disk.then_some(SupersededDisk { placement: record.placement, restore_point }));
        superseded.retain(|disk| !self.is_given_up(&disk.placement.node_id));
        superseded.drain(..superseded.len().saturating_sub(SUPERSEDED_MAX));
        self.place_sandbox(sandbox_id, placement, now_ms)?;
        self.update_record(sandbox_id, |record| record.storage.superseded = superseded);
        Ok(())
    }

    pub(crate) fn report_superseded(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        outcome: SupersededOutcome,
        now_ms: u64,
    ) -> ApplyResult {
        if self.live_record(sandbox_id)?.storage.superseded.iter().all(|disk| disk.placement != placement) {
            return Ok(());
        }
        self.update_record(sandbox_id, |record| {
            record.storage.superseded.retain(|disk| disk.placement != placement)
        });
        let name = format!("before-failover-{}", placement.generation);
        let expires_at_ms = now_ms.saturating_add(SUPERSEDED_RETENTION_DAYS * 24 * 3600 * 1000);
        let kept = match outcome {
            SupersededOutcome::Discarded => return Ok(()),
            SupersededOutcome::Saved { id, disk, layers } => self
                .add_expiring_checkpoint(sandbox_id, id, name.clone(), *disk, layers, expires_at_ms)
                .map_err(|rejection| rejection.to_string()),
            SupersededOutcome::Failed { reason } => Err(reason),
        };
        let event = match kept {
            Ok(()) => EventKind::ChangesKept { from: placement.node_id, checkpoint: name },
            Err(reason) => EventKind::SaveFailed {
                detail: format!("the changes that a failover lost were not kept: {reason}"),
            },
        };
        self.record_event(sandbox_id, event, now_ms);
        Ok(())
    }
}
