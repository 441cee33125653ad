//! Plans the completion of the snapshots, checkpoints, forks and archives that share one capture.
//!
//! The owner follows these steps, and starts over if one of them is interrupted:
//!
//! 1. It admits the [checkpoints](CapturePlan::checkpoints) to the history, or refuses them.
//! 2. It replicates the [disk](CapturePlan::disk_replicas) and the [memory](CapturePlan::memory_replicas).
//! 3. It makes the disk the [restore point](CapturePlan::advances_restore_point).
//! 4. It registers the [snapshots](CapturePlan::snapshots).
//! 5. It proposes the [report](CapturePlan::report), which is what callers wait for.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{CheckpointId, NodeId, SandboxId, SnapshotId};
use uuid::Uuid;

use super::{NO_REPLICA, Replicas};
use crate::state::region::{
    CaptureKind, CaptureOutcome, CapturePurpose, LiveNodes, MemoryOutcome, MemoryPolicy, RegionCommand,
    SandboxRecord, SavedDisk,
};

#[derive(Debug)]
pub struct CapturePlan<'a> {
    sandbox_id: SandboxId,
    record: &'a SandboxRecord,
    number: u64,
    /// The requests that have not been refused.
    purposes: Vec<&'a CapturePurpose>,
    refused: BTreeMap<Uuid, String>,
    /// Why the whole capture fails.
    failure: Option<String>,
}

impl<'a> CapturePlan<'a> {
    /// Plans the requests up to `number`. Returns `None` if they are all complete.
    pub fn new(sandbox_id: SandboxId, record: &'a SandboxRecord, number: u64) -> Option<CapturePlan<'a>> {
        let purposes: Vec<_> = record.storage.captures.range(..=number).map(|(_, purpose)| purpose).collect();
        let plan =
            CapturePlan { sandbox_id, record, number, purposes, refused: BTreeMap::new(), failure: None };
        Some(plan).filter(|plan| !plan.purposes.is_empty())
    }

    /// Returns the manual checkpoints.
    pub fn checkpoints(&self) -> Vec<(CheckpointId, MemoryPolicy)> {
        let checkpoint = |purpose: &&CapturePurpose| match purpose {
            CapturePurpose::Checkpoint { id, memory, .. } => Some((*id, *memory)),
            _ => None,
        };
        self.purposes.iter().filter_map(checkpoint).collect()
    }

    /// Returns the ID, name and memory policy of each snapshot.
    pub fn snapshots(&self) -> Vec<(SnapshotId, &'a str, MemoryPolicy)> {
        let snapshot = |purpose: &'a CapturePurpose| match purpose {
            CapturePurpose::Snapshot { id, name, memory } => Some((*id, name.as_str(), *memory)),
            _ => None,
        };
        self.purposes.iter().copied().filter_map(snapshot).collect()
    }

    /// Refuses a checkpoint or a snapshot. The remaining steps ignore it.
    pub fn refuse(&mut self, id: Uuid, reason: String) {
        self.purposes.retain(|purpose| id_of(purpose) != Some(id));
        self.refused.insert(id, reason);
    }

    /// Returns `None` if the disk needs no replica. A fork needs none, because it soon has its own restore point.
    pub fn disk_replicas(&self) -> Option<Replicas> {
        self.replicas(|_| true)
    }

    /// Returns `None` if only forks need the memory, which can then be deleted once they have started.
    pub fn memory_replicas(&self) -> Option<Replicas> {
        self.replicas(has_memory)
    }

    fn replicas(&self, needs_image: impl Fn(&CapturePurpose) -> bool) -> Option<Replicas> {
        let users = || self.purposes.iter().filter(|purpose| needs_image(purpose));
        if users().any(|purpose| matches!(purpose, CapturePurpose::Snapshot { .. } | CapturePurpose::Archive))
        {
            return Some(Replicas::of_snapshot(self.record));
        }
        let is_listed = users().any(|purpose| matches!(purpose, CapturePurpose::Checkpoint { .. }));
        is_listed.then(|| Replicas::of_history_entry(self.record))
    }

    /// Refuses everything that saves the disk, unless its `holders` survive the loss of a node.
    pub fn check_disk(&mut self, holders: &BTreeSet<NodeId>, live: &LiveNodes) {
        if live.is_redundant(holders) {
            return;
        }
        if self.purposes.contains(&&CapturePurpose::Archive) {
            self.failure = Some(NO_REPLICA.to_owned());
        }
        self.refuse_unreplicated(|_| true);
    }

    /// Like [`CapturePlan::check_disk`], for the memory.
    pub fn check_memory(&mut self, holders: &BTreeSet<NodeId>, live: &LiveNodes) {
        if !live.is_redundant(holders) {
            self.refuse_unreplicated(has_memory);
        }
    }

    /// Returns whether the disk must become the restore point before a caller learns of its success. Otherwise a
    /// failover would return to files that are older than the checkpoint or snapshot. An archive replaces the
    /// restore point by itself.
    pub fn advances_restore_point(&self) -> bool {
        self.record.takes_restore_points()
            && self.purposes.iter().any(|purpose| id_of(purpose).is_some())
            && !self.purposes.contains(&&CapturePurpose::Archive)
    }

    /// Refuses the checkpoints and snapshots unless `current`, the sandbox's record, has a saved restore point that
    /// includes `disk`.
    pub fn check_restore_point(&mut self, current: &SandboxRecord, disk: &SavedDisk, live: &LiveNodes) {
        if !current.is_saved_as_of(disk.taken_at_ms, live) {
            self.refuse_unreplicated(|_| true);
        }
    }

    fn refuse_unreplicated(&mut self, needs_image: impl Fn(&CapturePurpose) -> bool) {
        let affected = self.purposes.iter().filter(|purpose| needs_image(purpose));
        for id in affected.filter_map(|purpose| id_of(purpose)).collect::<Vec<_>>() {
            self.refuse(id, NO_REPLICA.to_owned());
        }
    }

    /// Returns the command that completes the requests. The error is the reason why the disk was not captured.
    pub fn report(
        self,
        disk: Result<SavedDisk, String>,
        memory: Option<MemoryOutcome>,
        now_ms: u64,
    ) -> RegionCommand {
        let outcome = match (disk, self.failure) {
            (Err(reason), _) | (_, Some(reason)) => CaptureOutcome::Failed { reason },
            // Whatever is created from the image has another disk, for which the mark is meaningless.
            (Ok(disk), None) => CaptureOutcome::Taken(SavedDisk { mark: None, ..disk }),
        };
        RegionCommand::ReportCapture {
            sandbox_id: self.sandbox_id,
            placement: self.record.placement,
            kind: CaptureKind::Requested(self.number),
            outcome,
            refused: self.refused,
            now_ms,
            memory,
        }
    }
}

/// Returns the ID of a checkpoint or a snapshot.
fn id_of(purpose: &CapturePurpose) -> Option<Uuid> {
    match purpose {
        CapturePurpose::Snapshot { id, .. } => Some(id.0),
        CapturePurpose::Checkpoint { id, .. } => Some(id.0),
        CapturePurpose::Fork { .. } | CapturePurpose::Forks { .. } | CapturePurpose::Archive => None,
    }
}

fn has_memory(purpose: &CapturePurpose) -> bool {
    !purpose.memory().is_nothing()
}
