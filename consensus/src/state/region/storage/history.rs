//! The checkpoints that a sandbox retains, and rollbacks to them.
//!
//! A rollback gives the sandbox its next generation, with the checkpoint as its disk. The owner replaces the old
//! incarnation as after any other change of generation, and reports about the old one are rejected as stale.

use std::collections::BTreeSet;

use atoll_api::durability::{HISTORY_MAX, history_length};
use atoll_api::ids::{CheckpointId, ImageRef, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};
use serde::{Deserialize, Serialize};

use super::capture::{CaptureReport, SHARES_KERNEL, check_capture};
use super::history_size::HistoryBudget;
use crate::state::region::apply::ApplyResult;
use crate::state::region::{
    BucketCopy, CaptureOutcome, CapturePurpose, Disk, MemoryOutcome, MemoryPolicy, NodeUsage,
    RegionRejection, RegionState, RetainedLayer, SandboxRecord, SavedDisk, Successor,
};

/// The number of rollbacks that a history lists.
const ROLLBACKS_MAX: usize = 20;
const HISTORY_GAP_MS_MIN: u64 = 5000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Oldest first.
    pub entries: Vec<HistoryEntry>,
    /// The last manual checkpoint that has failed and the reason, for the caller that waits for it.
    pub failure: Option<(CheckpointId, String)>,
    /// The latest rollbacks, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rollbacks: Vec<Rollback>,
}

/// A completed rollback. It outlives its checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    pub checkpoint_id: CheckpointId,
    pub checkpoint_name: Option<String>,
    /// Later than every checkpoint of the discarded disk.
    pub at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    pub id: CheckpointId,
    pub name: Option<String>,
    /// Whether this is a periodic checkpoint, which newer ones evict.
    pub is_automatic: bool,
    /// Replica repair does not update the holders, so they are only a hint.
    pub disk: SavedDisk,
    /// A memory image that is consistent with the disk.
    pub memory: Option<ImageRef>,
    /// The layers of the disk and the memory that count toward the size limit.
    #[serde(default)]
    pub layers: Vec<RetainedLayer>,
    /// When the region deletes it. Set only for the checkpoint of a superseded disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HistoryCommand {
    /// Requests a manual checkpoint from the owner. An archived sandbox gets it immediately, with
    /// `archive_layers` as its layers. Only old log entries do that.
    Create {
        id: CheckpointId,
        name: Option<String>,
        memory: MemoryPolicy,
        archive_layers: Vec<RetainedLayer>,
    },
    /// Adds a manual checkpoint that the proposer has replicated, because the sandbox is archived or its node is lost.
    Add { id: CheckpointId, name: Option<String>, disk: Box<SavedDisk>, layers: Vec<RetainedLayer> },
    /// Records the layers of a pending manual checkpoint before it is replicated. Rejected if they do not fit.
    Admit { id: CheckpointId, layers: Vec<RetainedLayer> },
    /// Retains `image` if it is the latest periodic checkpoint, unless the history has it already.
    Keep {
        id: CheckpointId,
        image: ImageRef,
        layers: Vec<RetainedLayer>,
        /// An image with the same files to retain instead.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pruned: Option<Box<SavedDisk>>,
    },
    /// Makes an automatic checkpoint a manual one.
    Pin { id: CheckpointId },
    /// Succeeds if the checkpoint is already gone.
    Delete { id: CheckpointId },
    /// Restarts the sandbox from a checkpoint. Requires the next generation, on the same node unless
    /// [`RegionState::may_roll_back_elsewhere`]. `holders` are the nodes that have just confirmed a replica of the checkpoint's disk.
    RollBack {
        id: CheckpointId,
        placement: Placement,
        with_memory: bool,
        holders: BTreeSet<NodeId>,
        /// Whether to add it to [`History::rollbacks`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_listed: bool,
    },
}

impl HistoryEntry {
    /// The images that the cluster must retain for this checkpoint.
    pub fn images(&self) -> impl Iterator<Item = &ImageRef> {
        self.memory.iter().chain([&self.disk.image])
    }
}

impl History {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.failure.is_none() && self.rollbacks.is_empty()
    }

    pub fn get(&self, id: CheckpointId) -> Option<&HistoryEntry> {
        self.entries.iter().find(|entry| entry.id == id)
    }

    pub fn images(&self) -> impl Iterator<Item = &ImageRef> {
        self.entries.iter().flat_map(HistoryEntry::images)
    }

    /// Returns the checkpoint that the live disk is compared with by default: the last one that a user has created or
    /// restored. Automatic checkpoints come last, because they follow the disk within seconds.
    pub fn baseline(&self) -> Option<&HistoryEntry> {
        let manual = self.entries.iter().rfind(|entry| !entry.is_automatic && entry.expires_at_ms.is_none());
        let is_newer =
            |rollback: &&Rollback| manual.is_none_or(|entry| entry.disk.taken_at_ms <= rollback.at_ms);
        let restored =
            self.rollbacks.last().filter(is_newer).and_then(|rollback| self.get(rollback.checkpoint_id));
        restored.or(manual).or(self.entries.last())
    }

    fn push(&mut self, entry: HistoryEntry) {
        // The mark and the bucket's copy belong to the sandbox's latest checkpoint.
        let disk = SavedDisk { mark: None, in_bucket: None, ..entry.disk };
        // A checkpoint that replicates slowly is reported after newer ones.
        let index = self.entries.partition_point(|other| other.disk.taken_at_ms <= disk.taken_at_ms);
        self.entries.insert(index, HistoryEntry { disk, ..entry });
    }

    /// Keeps the checkpoints whose images a backup has restored on a node.
    pub(crate) fn restore_on(&mut self, node_id: NodeId, images: &BTreeSet<ImageRef>) {
        self.entries.retain(|entry| images.contains(&entry.disk.image));
        for entry in &mut self.entries {
            entry.disk.holders = BTreeSet::from([node_id]);
            entry.memory.take_if(|image| !images.contains(image));
        }
    }
}

/// Checks the name and the number of manual checkpoints. Returns `false` for a repeated request.
fn is_new_checkpoint(
    record: &SandboxRecord,
    id: CheckpointId,
    name: &Option<String>,
) -> Result<bool, RegionRejection> {
    let manual = record.storage.history.entries.iter().filter(|entry| !entry.is_automatic);
    let manual: Vec<_> =
        manual.map(|entry| (entry.id, &entry.name)).chain(record.pending_checkpoints()).collect();
    if manual.iter().any(|(other, _)| *other == id) {
        return Ok(false);
    }
    if let Some(taken) = name.as_ref().filter(|_| manual.iter().any(|(_, other)| *other == name)) {
        return Err(RegionRejection::CheckpointNameTaken(taken.clone()));
    }
    if manual.len() >= HISTORY_MAX {
        return Err(RegionRejection::TooManyCheckpoints(HISTORY_MAX));
    }
    Ok(true)
}

fn captured_images(
    id: CheckpointId,
    policy: MemoryPolicy,
    report: &CaptureReport,
) -> Result<(SavedDisk, Option<ImageRef>), String> {
    let disk = match (&report.outcome, report.refused.get(&id.0)) {
        (CaptureOutcome::Failed { reason }, _) | (_, Some(reason)) => return Err(reason.clone()),
        (CaptureOutcome::Taken(disk), None) => disk.clone(),
    };
    let memory = match &report.memory {
        Some(MemoryOutcome::Taken { image }) => Ok(image.clone()),
        Some(MemoryOutcome::Failed { reason }) => Err(reason.as_str()),
        None => Err(SHARES_KERNEL),
    };
    match (policy, memory) {
        (MemoryPolicy::Nothing, _) => Ok((disk, None)),
        (MemoryPolicy::Required, Err(reason)) => {
            Err(format!("the sandbox's memory was not copied: {reason}"))
        }
        (_, memory) => Ok((disk, memory.ok())),
    }
}

impl SandboxRecord {
    /// The number of periodic checkpoints to retain.
    pub fn history_length(&self) -> usize {
        history_length(&self.labels).unwrap_or_default()
    }

    /// Returns whether the sandbox has the configured number of automatic checkpoints.
    pub(crate) fn is_history_full(&self) -> bool {
        self.storage.history.entries.iter().filter(|entry| entry.is_automatic).count()
            >= self.history_length()
    }

    /// Returns whether the sandbox takes periodic checkpoints, and its history has none from the last interval.
    pub fn is_history_due(&self, now_ms: u64) -> bool {
        let interval_ms = u64::from(self.durability().checkpoint_interval_s) * 1000;
        let newest = self.storage.history.entries.iter().rfind(|entry| entry.is_automatic);
        interval_ms > 0
            && newest.is_none_or(|entry| now_ms.saturating_sub(entry.disk.taken_at_ms) >= interval_ms)
    }

    /// Returns whether the history may keep a restore point that was taken for a reply. While a sandbox stays busy, the
    /// gaps between its automatic checkpoints double up to the interval.
    pub fn is_history_spaced(&self, now_ms: u64) -> bool {
        let interval_ms = u64::from(self.durability().checkpoint_interval_s) * 1000;
        let automatic = self.storage.history.entries.iter().rev().filter(|entry| entry.is_automatic);
        let mut times_ms = automatic.map(|entry| entry.disk.taken_at_ms);
        let Some(newest_ms) = times_ms.next() else { return true };
        let gap_ms = times_ms.next().map(|earlier_ms| newest_ms.saturating_sub(earlier_ms));
        let doubled_ms = gap_ms.filter(|gap_ms| *gap_ms <= 2 * interval_ms).map_or(0, |gap_ms| 2 * gap_ms);
        now_ms.saturating_sub(newest_ms) >= doubled_ms.max(HISTORY_GAP_MS_MIN).min(interval_ms)
    }

    /// The ID and name of each manual checkpoint that the owner has not reported yet.
    pub fn pending_checkpoints(&self) -> impl Iterator<Item = (CheckpointId, &Option<String>)> {
        self.storage.captures.values().filter_map(|purpose| match purpose {
            CapturePurpose::Checkpoint { id, name, .. } => Some((*id, name)),
            _ => None,
        })
    }

    /// Evicts the oldest automatic checkpoints beyond the configured number.
    pub(super) fn trim_history(&mut self) {
        let (length, entries) = (self.history_length(), &mut self.storage.history.entries);
        let mut remaining = entries.iter().filter(|entry| entry.is_automatic).count();
        entries.retain(|entry| {
            let is_evicted = entry.is_automatic && remaining > length;
            remaining -= usize::from(is_evicted);
            !is_evicted
        });
    }

    /// Adds a checkpoint that has passed [`RegionState::check_history_size`].
    fn add_to_history(&mut self, entry: HistoryEntry, budget: &HistoryBudget) {
        self.storage.history.push(entry);
        self.trim_history();
        budget.trim(&mut self.storage.history);
    }

    fn set_pending_layers(&mut self, checkpoint_id: CheckpointId, measured: Vec<RetainedLayer>) {
        for purpose in self.storage.captures.values_mut() {
            if let CapturePurpose::Checkpoint { id, layers, .. } = purpose
                && *id == checkpoint_id
            {
                *layers = measured;
                return;
            }
        }
    }

    /// Records the result of a manual checkpoint.
    pub(super) fn finish_checkpoint(
        &mut self,
        id: CheckpointId,
        name: Option<String>,
        policy: MemoryPolicy,
        layers: Vec<RetainedLayer>,
        report: &CaptureReport,
        budget: Result<HistoryBudget, RegionRejection>,
    ) {
        let budget = budget.map_err(|rejection| rejection.to_string());
        match captured_images(id, policy, report).and_then(|images| budget.map(|budget| (images, budget))) {
            Ok(((disk, memory), budget)) => {
                let entry =
                    HistoryEntry { id, name, is_automatic: false, disk, memory, layers, expires_at_ms: None };
                self.add_to_history(entry, &budget);
            }
            Err(reason) => self.storage.history.failure = Some((id, reason)),
        }
    }

    fn keep_last_checkpoint(
        &mut self,
        id: CheckpointId,
        image: &ImageRef,
        pruned: Option<SavedDisk>,
        layers: Vec<RetainedLayer>,
        budget: &HistoryBudget,
    ) {
        let Some(last) = self.storage.last_restore_point.as_ref().filter(|last| last.image == *image) else {
            return;
        };
        let disk = pruned.unwrap_or_else(|| last.clone());
        if !self.storage.history.entries.iter().any(|entry| entry.id == id || entry.disk.image == disk.image)
        {
            let entry = HistoryEntry {
                id,
                name: None,
                is_automatic: true,
                disk,
                memory: None,
                layers,
                expires_at_ms: None,
            };
            self.add_to_history(entry, budget);
        }
    }

    /// Lists the rollback that [`Self::restart_from`] has just applied.
    fn list_rollback(&mut self, checkpoint_id: CheckpointId) {
        let at_ms = self.restore_point().map_or(0, |restored| restored.taken_at_ms);
        let history = &mut self.storage.history;
        let checkpoint_name = history.get(checkpoint_id).and_then(|entry| entry.name.clone());
        if history.rollbacks.len() >= ROLLBACKS_MAX {
            history.rollbacks.remove(0);
        }
        history.rollbacks.push(Rollback { checkpoint_id, checkpoint_name, at_ms });
    }

    fn restart_from(
        &mut self,
        mut disk: SavedDisk,
        memory: Option<ImageRef>,
        placement: Placement,
        now_ms: u64,
    ) {
        // The restored disk is now the newest state, also for failovers and the bucket.
        let last = self.restore_point();
        disk.taken_at_ms = last.map_or(0, |last| last.taken_at_ms.saturating_add(1)).max(now_ms);
        let in_bucket = last
            .and_then(|last| last.in_bucket.clone())
            .map(|copy| BucketCopy { is_discarded: copy.image != disk.image, ..copy });
        self.storage.last_restore_point = Some(SavedDisk { in_bucket, ..disk.clone() });
        self.storage.disk = Disk::Saved(disk);
        // A pending sandbox is rescheduled without fencing, which is unsafe while its old incarnation may run.
        let has_moved = self.is_archived() || placement.node_id != self.placement.node_id;
        self.phase = if has_moved { Phase::Pending } else { Phase::Starting };
        self.pass_to(Successor::Rollback { to: placement, memory_image: memory });
        self.desired = Desired::Running;
        self.desired_version = self.desired_version.saturating_add(1);
        self.storage.restored_version = Some(self.desired_version);
        self.touch(now_ms);
    }
}

impl RegionState {
    pub(crate) fn apply_history(
        &mut self,
        sandbox_id: SandboxId,
        command: HistoryCommand,
        now_ms: u64,
    ) -> ApplyResult {
        if self.live_record(sandbox_id)?.warm_pool().is_some() {
            return Err(RegionRejection::Unclaimed);
        }
        match command {
            HistoryCommand::Create { id, name, memory, archive_layers } => {
                self.create_checkpoint(sandbox_id, id, name, memory, archive_layers, now_ms)?
            }
            HistoryCommand::Add { id, name, disk, layers } => {
                let record = self.live_record(sandbox_id)?;
                if !record.is_archived() && record.phase != Phase::Lost {
                    return Err(RegionRejection::InTransition);
                }
                if is_new_checkpoint(record, id, &name)? {
                    self.add_checkpoint(sandbox_id, id, name, *disk, layers, now_ms)?;
                }
            }
            HistoryCommand::Admit { id, layers } => {
                self.check_history_size(sandbox_id, &layers)?;
                self.update_record(sandbox_id, |record| record.set_pending_layers(id, layers));
            }
            HistoryCommand::Keep { id, image, layers, pruned } => {
                let budget = self.check_history_size(sandbox_id, &layers)?;
                self.update_record(sandbox_id, |record| {
                    record.keep_last_checkpoint(id, &image, pruned.map(|disk| *disk), layers, &budget)
                });
            }
            HistoryCommand::Pin { id } => self.pin_checkpoint(sandbox_id, id)?,
            HistoryCommand::Delete { id } => {
                self.update_record(sandbox_id, |record| {
                    record.storage.history.entries.retain(|entry| entry.id != id)
                });
            }
            HistoryCommand::RollBack { id, placement, with_memory, holders, is_listed } => {
                let is_repeated = self.live_record(sandbox_id)?.placement == placement;
                self.roll_back(sandbox_id, id, placement, with_memory, holders, now_ms)?;
                if is_listed && !is_repeated {
                    self.update_record(sandbox_id, |record| record.list_rollback(id));
                }
            }
        }
        Ok(())
    }

    fn create_checkpoint(
        &mut self,
        sandbox_id: SandboxId,
        id: CheckpointId,
        name: Option<String>,
        memory: MemoryPolicy,
        archive_layers: Vec<RetainedLayer>,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        if !is_new_checkpoint(record, id, &name)? {
            return Ok(());
        }
        if let (Phase::Archived, Disk::Saved(archive)) = (&record.phase, &record.storage.disk) {
            return self.add_checkpoint(sandbox_id, id, name, archive.clone(), archive_layers, now_ms);
        }
        check_capture(record)?;
        self.set_setting(sandbox_id, now_ms, |record| {
            record.request_capture(CapturePurpose::Checkpoint { id, name, memory, layers: Vec::new() });
        })
    }

    fn pin_checkpoint(&mut self, sandbox_id: SandboxId, id: CheckpointId) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        let entry = record.storage.history.get(id).ok_or(RegionRejection::CheckpointUnknown)?;
        if is_new_checkpoint(record, id, &None)? {
            self.check_history_size(sandbox_id, &entry.layers)?;
            self.update_record(sandbox_id, |record| {
                for entry in record.storage.history.entries.iter_mut().filter(|entry| entry.id == id) {
                    entry.is_automatic = false;
                }
            });
        }
        Ok(())
    }

    pub(super) fn add_expiring_checkpoint(
        &mut self,
        sandbox_id: SandboxId,
        id: CheckpointId,
        name: String,
        disk: SavedDisk,
        layers: Vec<RetainedLayer>,
        expires_at_ms: u64,
    ) -> ApplyResult {
        let (name, expires_at_ms) = (Some(name), Some(expires_at_ms));
        if is_new_checkpoint(self.live_record(sandbox_id)?, id, &name)? {
            let budget = self.check_history_size(sandbox_id, &layers)?;
            let entry =
                HistoryEntry { id, name, is_automatic: false, disk, memory: None, layers, expires_at_ms };
            self.update_record(sandbox_id, |record| record.add_to_history(entry, &budget));
        }
        Ok(())
    }

    /// Returns the checkpoints whose retention has ended.
    pub fn expired_checkpoints(&self, now_ms: u64) -> impl Iterator<Item = (SandboxId, CheckpointId)> {
        let live = self.sandboxes.iter().filter(|(_, record)| record.desired != Desired::Deleted);
        live.flat_map(move |(sandbox_id, record)| {
            let entries = record.storage.history.entries.iter();
            let expired =
                entries.filter(move |entry| entry.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms));
            expired.map(|entry| (*sandbox_id, entry.id))
        })
    }

    /// Adds a manual checkpoint from an existing image.
    fn add_checkpoint(
        &mut self,
        sandbox_id: SandboxId,
        id: CheckpointId,
        name: Option<String>,
        disk: SavedDisk,
        layers: Vec<RetainedLayer>,
        now_ms: u64,
    ) -> ApplyResult {
        let budget = self.check_history_size(sandbox_id, &layers)?;
        let disk = SavedDisk { taken_at_ms: now_ms, ..disk };
        let entry =
            HistoryEntry { id, name, is_automatic: false, disk, memory: None, layers, expires_at_ms: None };
        self.update_record(sandbox_id, |record| record.add_to_history(entry, &budget));
        Ok(())
    }

    fn roll_back(
        &mut self,
        sandbox_id: SandboxId,
        id: CheckpointId,
        placement: Placement,
        with_memory: bool,
        holders: BTreeSet<NodeId>,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        let HistoryEntry { disk, memory, .. } =
            record.storage.history.get(id).cloned().ok_or(RegionRejection::CheckpointUnknown)?;
        if record.placement == placement && record.image() == Some(&disk.image) && !record.is_evicted() {
            return Ok(());
        }
        if record.spec.link.is_some() || self.linked_to(sandbox_id).next().is_some() {
            return Err(RegionRejection::RollbackOfLinked);
        }
        let is_next = placement.generation.0.checked_sub(1) == Some(record.placement.generation.0);
        if !is_next || !record.storage.captures.is_empty() || record.resize.previous.is_some() {
            return Err(RegionRejection::InTransition);
        }
        self.check_affinity(sandbox_id, record, placement.node_id)?;
        self.check_restart(record, placement.node_id)?;
        let disk = SavedDisk { holders, ..disk };
        let memory = memory.filter(|_| with_memory);
        self.update_record(sandbox_id, |record| record.restart_from(disk, memory, placement, now_ms));
        Ok(())
    }

    /// Checks that the sandbox may run on the node after a rollback.
    fn check_restart(&self, record: &SandboxRecord, node_id: NodeId) -> ApplyResult {
        let share = NodeUsage::of(record.spec.resources, Desired::Running);
        let reserved = NodeUsage::for_record(record);
        let is_elsewhere = record.is_archived() || node_id != record.placement.node_id;
        if is_elsewhere && self.may_roll_back_elsewhere(record) {
            self.check_quota(record.organization_id, share.saturating_sub(reserved))?;
            return self.check_capacity(node_id, share);
        }
        if record.desired == Desired::Archived || is_elsewhere {
            return Err(RegionRejection::InTransition);
        }
        if record.phase == Phase::Lost || !self.is_up(&node_id) {
            return Err(RegionRejection::NodeNotReady);
        }
        self.check_quota(record.organization_id, share.saturating_sub(reserved))?;
        self.check_resume_capacity(record)
    }
}
