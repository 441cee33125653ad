//! What the permanent loss of nodes, or a restore from a backup, would lose.

use std::collections::BTreeSet;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};

use crate::state::region::{Disk, RegionState, SandboxRecord, SavedDisk};

/// What a sandbox or volume loses with its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    Nothing,
    /// The restore point survives. The disk may have changed since it was taken.
    RecentChanges {
        since_ms: u64,
    },
    /// The restore point is lost, but the bucket has an older copy.
    RestorePoint {
        since_ms: u64,
    },
    Everything,
}

impl Loss {
    /// Returns whether data that was reported as saved would be lost, or the sandbox could never start again.
    pub fn includes_restore_point(self) -> bool {
        matches!(self, Loss::RestorePoint { .. } | Loss::Everything)
    }
}

/// Why a backup cannot have the current contents of a disk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupGap {
    #[error("linked sandboxes have no restore points")]
    Linked,
    #[error("its latest changes are missing, because its disk cannot be saved: {reason}")]
    SaveFails { reason: String },
    #[error("its latest changes are missing, because its final restore point is not complete")]
    NoFinalRestorePoint,
    #[error("its node was lost before its disk was saved")]
    NodeLost,
    #[error("it has no restore point, and its node did not take one")]
    NoRestorePoint,
}

impl BackupGap {
    /// Returns whether asking the owner for a restore point can close the gap.
    pub fn needs_restore_point(&self) -> bool {
        matches!(self, BackupGap::NoRestorePoint | BackupGap::NoFinalRestorePoint)
    }
}

impl RegionState {
    /// Returns what each user's sandbox and volume on `nodes` would lose if those nodes were removed now.
    pub fn losses<'a>(
        &'a self,
        nodes: &'a BTreeSet<NodeId>,
    ) -> impl Iterator<Item = (SandboxId, &'a SandboxRecord, Loss)> {
        nodes
            .iter()
            .flat_map(|node_id| self.assignments(*node_id))
            .filter(|(_, record)| record.desired != Desired::Deleted && record.warm_pool().is_none())
            .map(|(sandbox_id, record)| (sandbox_id, record, self.loss(record, nodes)))
    }

    /// Returns the sandboxes and volumes of this node that have no restore point without it.
    pub fn lost_if_removed(&self, owner: NodeId) -> BTreeSet<SandboxId> {
        let nodes = BTreeSet::from([owner]);
        let lost = self.losses(&nodes).filter(|(.., loss)| loss.includes_restore_point());
        lost.map(|(sandbox_id, ..)| sandbox_id).collect()
    }

    /// Returns the nodes that are down, whose sandboxes wait for them unless they have failed over.
    pub fn down_nodes(&self) -> BTreeSet<NodeId> {
        self.nodes.keys().copied().filter(|node_id| !self.is_up(node_id)).collect()
    }

    /// Returns the node's sandboxes whose restore point has no replica on another live node.
    pub fn unreplicated_restore_points(
        &self,
        owner: NodeId,
    ) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let is_unreplicated = move |saved: &SavedDisk| !self.has_other_replica(owner, saved);
        self.assignments(owner).filter(move |(_, record)| {
            record.storage.last_restore_point.as_ref().is_some_and(is_unreplicated)
        })
    }

    fn loss(&self, record: &SandboxRecord, nodes: &BTreeSet<NodeId>) -> Loss {
        let Some(last) = record.restore_point().filter(|_| record.takes_restore_points()) else {
            return Loss::Everything;
        };
        let survives =
            last.is_in_bucket() || last.holders.difference(nodes).any(|node_id| self.is_up(node_id));
        match &last.in_bucket {
            _ if survives && record.has_final_restore_point() => Loss::Nothing,
            _ if survives => Loss::RecentChanges { since_ms: last.taken_at_ms },
            Some(older) => Loss::RestorePoint { since_ms: older.taken_at_ms },
            None => Loss::Everything,
        }
    }
}

impl SandboxRecord {
    /// Returns why the disk has no restore point, or only one that is known to be outdated.
    pub fn backup_gap(&self) -> Option<BackupGap> {
        let storage = &self.storage;
        // A sandbox that waits for capacity, for a build or for its parent's disk has no files yet.
        if self.waiting.is_some() || storage.disk == Disk::Awaited {
            return None;
        }
        let is_outdated =
            !self.is_archived() && (storage.is_unsaved || storage.restore_point_failure.is_some());
        // A sandbox may have changed the archive or fork that it started from. On Docker, that remains its restore point.
        let has_started =
            matches!(self.phase, Phase::Running | Phase::Paused | Phase::Stopped) && !self.is_archived();
        let last = if has_started { storage.last_restore_point.as_ref() } else { self.restore_point() };
        Some(match (last, &storage.restore_point_failure) {
            (Some(_), _) if !is_outdated => return None,
            _ if self.spec.link.is_some() => BackupGap::Linked,
            _ if self.phase == Phase::Lost => BackupGap::NodeLost,
            (_, Some(failure)) => BackupGap::SaveFails { reason: failure.reason.clone() },
            (Some(_), None) => BackupGap::NoFinalRestorePoint,
            (None, None) => BackupGap::NoRestorePoint,
        })
    }

    /// Returns the time of the restore point if the sandbox had stopped and was saved before its node was lost.
    pub(crate) fn final_save_before_loss_ms(&self) -> Option<u64> {
        let is_final =
            self.phase == Phase::Lost && !self.was_lost_while_running() && !self.storage.is_unsaved;
        self.storage.last_restore_point.as_ref().filter(|_| is_final).map(|last| last.taken_at_ms)
    }

    /// Returns whether the sandbox has stopped and its restore point has all of its changes.
    pub(super) fn has_final_restore_point(&self) -> bool {
        matches!(self.desired, Desired::Stopped | Desired::Archived)
            && matches!(self.phase, Phase::Stopped | Phase::Archiving | Phase::Lost)
            && self.storage.last_restore_point.is_some()
            && !self.storage.is_unsaved
            && !self.was_lost_while_running()
    }
}
