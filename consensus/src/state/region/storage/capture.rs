//! Captures of a sandbox's disk as an image, for snapshots, forks and archives. The owner captures the disk
//! and reports. This module records the requests and applies the results.
//!
//! ```text
//!  SnapshotSandbox  ┐                      ┌ Taken ──▶ the fork or archive gets the image
//!  ForkSandbox      ┼─▶ captures[number] ──┤
//!  desired Archived ┘      (owner)         └ Failed ─▶ the fork fails; an archive reverts to Stopped
//! ```

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{CheckpointId, ImageRef, NodeId, SandboxId, SnapshotId};
use atoll_api::sandbox::{Desired, Phase, Placement};
use serde::{Deserialize, Serialize};

use crate::state::region::apply::ApplyResult;
use crate::state::region::index::NodeUsage;
use crate::state::region::scheduling::queue::InitialPlacement;
use crate::state::region::{
    BucketCopy, NewSandbox, RegionRejection, RegionState, RestorePointFailure, RetainedLayer, SandboxRecord,
    Successor,
};

/// Maximum pending captures per sandbox. One read of the disk serves them all, but each uses memory in every
/// replica.
pub const CAPTURES_MAX: usize = 64;

/// The source from which a node creates a sandbox's disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Disk {
    /// The image in the spec.
    #[default]
    Image,
    /// The parent's disk, which is not captured yet, or an image that is still being built. No node starts the sandbox
    /// until then.
    Awaited,
    /// A restore point, a checkpoint, an archive, or the disk of a fork's parent.
    #[serde(rename = "Checkpoint")]
    Saved(SavedDisk),
}

/// The contents of a disk at one moment, as an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedDisk {
    /// Pinned by digest, so that it resolves on every node.
    pub image: ImageRef,
    /// Size of the data written by the sandbox.
    pub bytes: u64,
    pub taken_at_ms: u64,
    /// Nodes that had a complete copy when this was proposed, always including the owner.
    pub holders: BTreeSet<NodeId>,
    /// The owner's local marker for incremental saves, or `None` if this was not taken from its current disk.
    #[serde(default, with = "crate::state::region::zero_as_none")]
    pub mark: Option<u64>,
    /// The newest image of this disk in the region's bucket, which may be an earlier restore point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_bucket: Option<BucketCopy>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CapturePurpose {
    /// A snapshot, which the owner adds to the catalogue before it reports the capture.
    Snapshot {
        id: SnapshotId,
        name: String,
        #[serde(default, skip_serializing_if = "MemoryPolicy::is_nothing")]
        memory: MemoryPolicy,
    },
    Fork {
        child: SandboxId,
        #[serde(default, skip_serializing_if = "MemoryPolicy::is_nothing")]
        memory: MemoryPolicy,
    },
    Archive,
    /// Forks that must get the same disk and memory.
    Forks {
        children: Vec<SandboxId>,
        memory: MemoryPolicy,
    },
    /// A manual checkpoint for the sandbox's history.
    Checkpoint {
        id: CheckpointId,
        name: Option<String>,
        memory: MemoryPolicy,
        /// Empty until the owner has measured the capture.
        #[serde(default)]
        layers: Vec<RetainedLayer>,
    },
}

/// Whether a fork or snapshot includes the sandbox's memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemoryPolicy {
    #[default]
    Nothing,
    /// Include memory if possible. Otherwise, sandboxes cold start from the files.
    #[serde(rename = "WhatCanBeHad")]
    BestEffort,
    /// Fail if memory cannot be captured. Only for forks and checkpoints.
    #[serde(rename = "Everything")]
    Required,
}

/// Where a fork gets its disk from, unless its parent is archived.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForkSource {
    /// A capture by the parent's owner.
    #[default]
    Owner,
    /// The restore point of a parent that had stopped before its node was lost.
    RestorePoint,
}

impl ForkSource {
    pub fn is_owner(&self) -> bool {
        *self == ForkSource::Owner
    }
}

/// The result of capturing memory for forks that resume from it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemoryOutcome {
    /// A memory image that is consistent with the disk, pinned like [`SavedDisk::image`].
    Taken {
        image: ImageRef,
    },
    Failed {
        reason: String,
    },
}

/// The failure reason for shared-kernel sandboxes, which report no memory outcome.
pub(crate) const SHARES_KERNEL: &str = "it shares the kernel of its node, which cannot copy memory";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CaptureOutcome {
    Taken(SavedDisk),
    Failed { reason: String },
}

/// Why the owner has captured the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
pub enum CaptureKind {
    /// To advance the restore point. This completes no requests and does not count as a change to the sandbox.
    RestorePoint,
    /// To complete all requests up to this number. The first request has number 1.
    Requested(u64),
}

impl From<u64> for CaptureKind {
    fn from(number: u64) -> CaptureKind {
        match number {
            0 => CaptureKind::RestorePoint,
            number => CaptureKind::Requested(number),
        }
    }
}

impl From<CaptureKind> for u64 {
    fn from(kind: CaptureKind) -> u64 {
        match kind {
            CaptureKind::RestorePoint => 0,
            CaptureKind::Requested(number) => number,
        }
    }
}

/// The result of a capture, as its owner reports it.
pub(crate) struct CaptureReport {
    pub(crate) outcome: CaptureOutcome,
    /// Snapshots that the catalogue rejected, and why.
    pub(crate) refused: BTreeMap<uuid::Uuid, String>,
    pub(crate) memory: Option<MemoryOutcome>,
}

impl CapturePurpose {
    /// The forks that wait for this capture.
    pub fn forks(&self) -> &[SandboxId] {
        match self {
            CapturePurpose::Fork { child, .. } => std::slice::from_ref(child),
            CapturePurpose::Forks { children, .. } => children,
            _ => &[],
        }
    }

    pub fn memory(&self) -> MemoryPolicy {
        match self {
            CapturePurpose::Snapshot { memory, .. }
            | CapturePurpose::Fork { memory, .. }
            | CapturePurpose::Forks { memory, .. }
            | CapturePurpose::Checkpoint { memory, .. } => *memory,
            CapturePurpose::Archive => MemoryPolicy::Nothing,
        }
    }
}

impl MemoryPolicy {
    pub fn is_nothing(&self) -> bool {
        *self == MemoryPolicy::Nothing
    }
}

/// The result of a snapshot. Only the last one is kept, for callers that wait for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotTaken {
    pub id: SnapshotId,
    pub failure: Option<String>,
}

impl SandboxRecord {
    /// Returns the image that the disk is created from, or `None` if it does not exist yet.
    pub fn image(&self) -> Option<&ImageRef> {
        match &self.storage.disk {
            Disk::Image => Some(&self.spec.image),
            Disk::Awaited => None,
            Disk::Saved(saved) => Some(&saved.image),
        }
    }

    /// An archived sandbox has no owner.
    pub fn is_archived(&self) -> bool {
        self.phase == Phase::Archived
    }

    /// Returns the number of the newest pending capture.
    pub fn pending_capture(&self) -> Option<u64> {
        self.storage.captures.last_key_value().map(|(number, _)| *number)
    }

    /// Returns whether any pending capture includes memory.
    pub fn is_memory_requested(&self) -> bool {
        self.storage.captures.values().any(|purpose| !purpose.memory().is_nothing())
    }

    /// Returns whether the disk still has to be captured for an archive.
    pub fn is_archive_awaited(&self) -> bool {
        self.storage.captures.values().any(|purpose| *purpose == CapturePurpose::Archive)
    }

    pub fn is_being_snapshotted(&self) -> bool {
        self.storage.captures.values().any(|purpose| matches!(purpose, CapturePurpose::Snapshot { .. }))
    }

    /// Returns whether the sandbox has no disk because its fork or build is pending or has failed.
    pub fn is_disk_awaited(&self) -> bool {
        self.storage.disk == Disk::Awaited && self.desired != Desired::Deleted
    }

    pub(crate) fn request_capture(&mut self, purpose: CapturePurpose) {
        self.storage.captures_asked = self.storage.captures_asked.saturating_add(1);
        self.storage.captures.insert(self.storage.captures_asked, purpose);
    }
}

impl RegionState {
    /// Forks of the sandbox that are not marked deleted, ordered by id.
    pub fn forks(&self, parent: SandboxId) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let forks = self.index.forks.get(&parent).into_iter().flatten();
        let records = forks.filter_map(|fork| Some((*fork, self.sandboxes.get(fork)?)));
        records.filter(|(_, record)| record.desired != Desired::Deleted)
    }

    pub(crate) fn fork_sandbox(
        &mut self,
        parent: SandboxId,
        sandbox_id: SandboxId,
        sandbox: NewSandbox,
        memory: MemoryPolicy,
        source: ForkSource,
        now_ms: u64,
    ) -> ApplyResult {
        if let Some(record) = self.sandboxes.get(&sandbox_id) {
            let is_duplicate = record.origin.parent == Some(parent) && record.matches_request(&sandbox);
            return if is_duplicate { Ok(()) } else { Err(RegionRejection::IdTaken) };
        }
        let disk = self.disk_for_fork(parent, &sandbox, source)?;
        self.create_fork(parent, sandbox_id, sandbox, disk.clone(), now_ms)?;
        self.request_fork_capture(parent, &disk, CapturePurpose::Fork { child: sandbox_id, memory });
        Ok(())
    }

    /// Checks that `parent` can be forked now, and returns the initial disk of the fork.
    pub(super) fn disk_for_fork(
        &self,
        parent: SandboxId,
        fork: &NewSandbox,
        source: ForkSource,
    ) -> Result<Disk, RegionRejection> {
        let parent = self.live_record(parent)?;
        if parent.organization_id != fork.organization_id {
            return Err(RegionRejection::NotFound);
        }
        if parent.warm_pool().is_some() {
            return Err(RegionRejection::Unclaimed);
        }
        match (&parent.phase, &parent.storage.disk, source) {
            (Phase::Archived, archive @ Disk::Saved(_), _) => Ok(archive.clone()),
            (Phase::Lost, _, ForkSource::RestorePoint) if parent.desired == Desired::Stopped => {
                let last = parent.restore_point().ok_or(RegionRejection::NoDisk)?;
                Ok(Disk::Saved(SavedDisk { mark: None, in_bucket: None, ..last.clone() }))
            }
            _ => check_capture(parent).map(|()| Disk::Awaited),
        }
    }

    pub(super) fn create_fork(
        &mut self,
        parent: SandboxId,
        sandbox_id: SandboxId,
        sandbox: NewSandbox,
        disk: Disk,
        now_ms: u64,
    ) -> ApplyResult {
        self.create_sandbox(sandbox_id, None, sandbox, InitialPlacement::OnNode, now_ms)?;
        self.update_record(sandbox_id, |record| {
            record.origin.parent = Some(parent);
            record.storage.disk = disk;
        });
        Ok(())
    }

    /// Requests a capture, unless the forks start from an existing image.
    pub(super) fn request_fork_capture(&mut self, parent: SandboxId, disk: &Disk, purpose: CapturePurpose) {
        if let Some(source) = self.sandboxes.get_mut(&parent).filter(|_| *disk == Disk::Awaited) {
            source.request_capture(purpose);
            self.index.changes.push(parent);
        }
    }

    pub(crate) fn snapshot_sandbox(
        &mut self,
        sandbox_id: SandboxId,
        id: SnapshotId,
        name: String,
        memory: MemoryPolicy,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        let purpose = CapturePurpose::Snapshot { id, name, memory };
        let was_last = record.storage.snapshot_taken.as_ref().is_some_and(|taken| taken.id == id);
        if was_last || record.storage.captures.values().any(|pending| *pending == purpose) {
            return Ok(());
        }
        if record.is_archived() {
            return Err(RegionRejection::Archived);
        }
        if record.warm_pool().is_some() {
            return Err(RegionRejection::Unclaimed);
        }
        check_capture(record)?;
        self.track_change(sandbox_id);
        if let Some(record) = self.sandboxes.get_mut(&sandbox_id) {
            record.request_capture(purpose);
            record.touch(now_ms);
        }
        Ok(())
    }

    pub(crate) fn report_capture(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        kind: CaptureKind,
        report: CaptureReport,
        now_ms: u64,
    ) -> ApplyResult {
        self.reported_record(sandbox_id, placement)?;
        match (kind, report) {
            (CaptureKind::Requested(last), report) => {
                if matches!(report.outcome, CaptureOutcome::Taken(_)) {
                    self.update_record(sandbox_id, |record| record.storage.evicted_at = None);
                }
                self.complete_captures(sandbox_id, |number, _| number <= last, &report, now_ms);
            }
            (CaptureKind::RestorePoint, report) => match report.outcome {
                CaptureOutcome::Taken(saved) => self.record_restore_point(sandbox_id, saved),
                CaptureOutcome::Failed { reason } => {
                    let failure = RestorePointFailure { reason, at_ms: now_ms };
                    self.update_record(sandbox_id, |record| {
                        record.storage.restore_point_failure = Some(failure)
                    });
                }
            },
        }
        Ok(())
    }

    pub(crate) fn report_restore_points(
        &mut self,
        disks: Vec<(SandboxId, Placement, CaptureOutcome)>,
        now_ms: u64,
    ) {
        for (sandbox_id, placement, outcome) in disks {
            let report = CaptureReport { outcome, refused: BTreeMap::new(), memory: None };
            let _ = self.report_capture(sandbox_id, placement, CaptureKind::RestorePoint, report, now_ms);
        }
    }

    /// Fails pending snapshots and forks because the disk is unavailable. A pending archive keeps waiting for
    /// the owner.
    pub(crate) fn fail_captures(&mut self, sandbox_id: SandboxId, reason: &str, now_ms: u64) {
        let outcome = CaptureOutcome::Failed { reason: reason.to_owned() };
        let report = CaptureReport { outcome, refused: BTreeMap::new(), memory: None };
        let is_not_archive = |_, purpose: &CapturePurpose| *purpose != CapturePurpose::Archive;
        self.complete_captures(sandbox_id, is_not_archive, &report, now_ms);
    }

    fn complete_captures(
        &mut self,
        sandbox_id: SandboxId,
        is_completed: impl Fn(u64, &CapturePurpose) -> bool,
        report: &CaptureReport,
        now_ms: u64,
    ) {
        let outcome = &report.outcome;
        self.track_change(sandbox_id);
        let Some(record) = self.sandboxes.get_mut(&sandbox_id) else { return };
        let all = std::mem::take(&mut record.storage.captures);
        let (completed, pending): (BTreeMap<_, _>, BTreeMap<_, _>) =
            all.into_iter().partition(|(number, purpose)| is_completed(*number, purpose));
        record.storage.captures = pending;
        for purpose in completed.into_values() {
            match purpose {
                CapturePurpose::Snapshot { id, .. } => self.finish_snapshot(sandbox_id, id, report, now_ms),
                CapturePurpose::Fork { child, memory } => self.finish_fork(child, memory, report, now_ms),
                CapturePurpose::Forks { children, memory } => {
                    children.into_iter().for_each(|child| self.finish_fork(child, memory, report, now_ms));
                }
                CapturePurpose::Checkpoint { id, name, memory, layers } => {
                    // Another checkpoint may have completed since this one was admitted.
                    let budget = self.check_history_size(sandbox_id, &layers);
                    self.update_record(sandbox_id, |record| {
                        record.finish_checkpoint(id, name, memory, layers, report, budget)
                    });
                    self.record_checkpoint_failure(sandbox_id, id, now_ms);
                }
                CapturePurpose::Archive => self.finish_archive(sandbox_id, outcome, now_ms),
            }
        }
    }

    fn record_restore_point(&mut self, sandbox_id: SandboxId, saved: SavedDisk) {
        self.track_change(sandbox_id);
        if let Some(record) = self.sandboxes.get_mut(&sandbox_id)
            && record.storage.last_restore_point.is_none()
        {
            let is_archive = record.desired == Desired::Archived && !record.is_archive_awaited();
            match &mut record.storage.disk {
                // The replication controller reports new holders of an archive or of a fork's source.
                Disk::Saved(source) if source.image == saved.image && saved.mark.is_none() => {
                    source.holders = saved.holders;
                    return;
                }
                // A delayed restore point must not take precedence over the archive.
                _ if is_archive => return,
                _ => {}
            }
        }
        // Reports may arrive out of order.
        let is_newer = |current: &SavedDisk| {
            let is_same = saved.taken_at_ms == current.taken_at_ms && saved.image == current.image;
            // Accept the same restore point again, because it may have new holders.
            saved.taken_at_ms > current.taken_at_ms || is_same
        };
        if let Some(record) = self.sandboxes.get_mut(&sandbox_id)
            && !record.is_archived()
            && record.storage.last_restore_point.as_ref().is_none_or(is_newer)
        {
            // A report that only updates the holders does not show that restore points work again.
            if record.restore_point().is_none_or(|current| current.taken_at_ms < saved.taken_at_ms) {
                record.storage.restore_point_failure = None;
            }
            // The sandbox may have resumed and written, before its owner has reported that.
            if record.desired != Desired::Paused
                && record.restore_point().is_some_and(|it| it.image != saved.image)
            {
                record.storage.suspension = None;
            }
            let in_bucket = record.storage.last_restore_point.take().and_then(|current| current.in_bucket);
            record.storage.last_restore_point = Some(SavedDisk { in_bucket, ..saved });
        }
    }

    fn finish_snapshot(
        &mut self,
        sandbox_id: SandboxId,
        id: SnapshotId,
        report: &CaptureReport,
        now_ms: u64,
    ) {
        let Some(record) = self.sandboxes.get_mut(&sandbox_id) else { return };
        let failure = match &report.outcome {
            CaptureOutcome::Taken(_) => report.refused.get(&id.0).cloned(),
            CaptureOutcome::Failed { reason } => Some(reason.clone()),
        };
        record.storage.snapshot_taken = Some(SnapshotTaken { id, failure });
        record.touch(now_ms);
    }

    fn finish_fork(&mut self, child: SandboxId, policy: MemoryPolicy, report: &CaptureReport, now_ms: u64) {
        self.track_change(child);
        // The fork may be gone, and its id may even belong to another sandbox by now.
        let Some(record) = self.sandboxes.get_mut(&child).filter(|record| record.is_disk_awaited()) else {
            return;
        };
        match (&report.outcome, policy, &report.memory) {
            (CaptureOutcome::Failed { reason }, ..) => {
                record.phase =
                    Phase::Failed { reason: format!("its parent's disk was not copied: {reason}") };
            }
            (
                CaptureOutcome::Taken(saved),
                MemoryPolicy::BestEffort | MemoryPolicy::Required,
                Some(MemoryOutcome::Taken { image }),
            ) => {
                record.storage.disk = Disk::Saved(saved.clone());
                // A fork that was stopped in the meantime cold starts instead.
                record.storage.memory = Some(image.clone()).filter(|_| record.desired == Desired::Running);
            }
            (CaptureOutcome::Taken(_), MemoryPolicy::Required, memory) => {
                let reason = match memory {
                    Some(MemoryOutcome::Failed { reason }) => reason,
                    _ => SHARES_KERNEL,
                };
                record.phase =
                    Phase::Failed { reason: format!("its parent's memory was not copied: {reason}") };
            }
            (CaptureOutcome::Taken(saved), policy, memory) => {
                record.storage.disk = Disk::Saved(saved.clone());
                if let (MemoryPolicy::BestEffort, Some(MemoryOutcome::Failed { reason })) = (policy, memory) {
                    // This text is replicated state, so every release must produce the same wording.
                    record.stop_reason = Some(format!(
                        "the fork has its parent's files and starts anew, as memory was not copied: {reason}"
                    ));
                }
            }
        }
        record.touch(now_ms);
        // Forks are never queued, but a sandbox that reuses the id may be.
        if let (Some(waiting), Phase::Failed { .. }) = (record.waiting, &record.phase) {
            self.index.queue_classes.remove(waiting.number, record);
        }
    }

    fn finish_archive(&mut self, sandbox_id: SandboxId, outcome: &CaptureOutcome, now_ms: u64) {
        self.update_record(sandbox_id, |record| {
            match outcome {
                CaptureOutcome::Taken(saved) => {
                    let in_bucket = record.storage.last_restore_point.take().and_then(|last| last.in_bucket);
                    record.storage.disk = Disk::Saved(SavedDisk { in_bucket, ..saved.clone() });
                    record.storage.is_unsaved = false;
                    record.storage.restore_point_failure = None;
                }
                CaptureOutcome::Failed { reason } => {
                    record.storage.archive_failure = Some(reason.clone());
                    record.desired = Desired::Stopped;
                    record.desired_version = record.desired_version.saturating_add(1);
                    if record.phase == Phase::Archiving {
                        record.phase = Phase::Stopped;
                    }
                }
            }
            record.touch(now_ms);
        });
    }

    pub(crate) fn restore_sandbox(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        let current = record.placement.generation;
        if !record.is_archived() {
            let is_duplicate = record.placement == placement
                && record.storage.restored_version == Some(record.desired_version);
            return if is_duplicate { Ok(()) } else { Err(RegionRejection::NotArchived) };
        }
        if placement.generation.0.checked_sub(1) != Some(current.0) {
            return Err(RegionRejection::StaleGeneration { current });
        }
        self.check_affinity(sandbox_id, record, placement.node_id)?;
        let share = NodeUsage::of(record.spec.resources, Desired::Running);
        self.check_quota(record.organization_id, share)?;
        self.check_capacity(placement.node_id, share)?;
        self.update_record(sandbox_id, |record| {
            record.pass_to(Successor::Restore { to: placement });
            record.desired = Desired::Running;
            record.desired_version = record.desired_version.saturating_add(1);
            record.storage.restored_version = Some(record.desired_version);
            record.phase = Phase::Pending;
            record.touch(now_ms);
        });
        Ok(())
    }
}

/// Checks that the disk can be captured now. During a transition its contents would be undefined.
pub(super) fn check_capture(record: &SandboxRecord) -> ApplyResult {
    match (record.desired, &record.phase) {
        (Desired::Running, Phase::Running)
        | (Desired::Stopped, Phase::Stopped)
        | (Desired::Paused, Phase::Paused) => {}
        (_, Phase::Failed { .. } | Phase::Lost) => return Err(RegionRejection::NoDisk),
        _ => return Err(RegionRejection::InTransition),
    }
    match record.storage.captures.len() {
        count if count >= CAPTURES_MAX => Err(RegionRejection::TooManyCaptures(count as u64)),
        _ => Ok(()),
    }
}
