//! Applies the commands that change a sandbox's failover settings, or archive it without its node.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::durability::{Durability, OnPartition};
use atoll_api::ids::SandboxId;
use atoll_api::labels::{LABELS_MAX, LabelUpdate, keep_pinned};
use atoll_api::sandbox::{Desired, Phase, Placement};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{CapturePurpose, Disk, Failover, RegionRejection, RegionState, SavedDisk};

impl RegionState {
    pub(crate) fn set_labels(
        &mut self,
        sandbox_id: SandboxId,
        labels: BTreeMap<String, String>,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        let labels = keep_pinned(labels, &record.labels, &record.pinned_labels);
        let pinned = record.pinned_labels.clone();
        self.store_labels(sandbox_id, labels, pinned, now_ms)
    }

    pub(crate) fn update_labels(
        &mut self,
        sandbox_id: SandboxId,
        update: &LabelUpdate,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        let (labels, pinned) =
            (update.apply_to(&record.labels), update.apply_to_pinned(&record.pinned_labels));
        // The proposer has checked the limit, so another update has added labels since.
        if labels.len() > LABELS_MAX.max(record.labels.len()) {
            return Err(RegionRejection::StaleSetting);
        }
        self.store_labels(sandbox_id, labels, pinned, now_ms)
    }

    fn store_labels(
        &mut self,
        sandbox_id: SandboxId,
        labels: BTreeMap<String, String>,
        pinned: BTreeSet<String>,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        let on_partition = Durability::from_labels(&labels).unwrap_or_default().on_partition;
        let is_unfenced = record.durability().on_partition == OnPartition::KeepRunning;
        if is_unfenced && on_partition == OnPartition::Fence && record.phase != Phase::Stopped {
            return Err(RegionRejection::RunningUnfenced);
        }
        self.set_setting(sandbox_id, now_ms, |record| {
            record.labels = labels;
            record.pinned_labels = pinned;
            record.trim_history();
        })
    }

    pub(crate) fn report_ahead(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        is_ahead: bool,
    ) -> ApplyResult {
        self.reported_record(sandbox_id, placement)?;
        self.update_record(sandbox_id, |record| record.storage.ahead_at = is_ahead.then_some(placement));
        Ok(())
    }

    pub(crate) fn archive_lost(&mut self, sandbox_id: SandboxId, now_ms: u64) -> ApplyResult {
        let record = self.sandboxes.get(&sandbox_id).ok_or(RegionRejection::NotFound)?;
        let is_allowed = record.desired == Desired::Stopped && self.may_restart(record);
        let last = record
            .storage
            .last_restore_point
            .as_ref()
            .filter(|_| is_allowed)
            .ok_or(RegionRejection::NotStopped)?;
        self.archive_from(sandbox_id, self.failover_restore_point(record.placement.node_id, last), now_ms);
        Ok(())
    }

    /// Returns the sandboxes for which [`RegionCommand::CompleteArchive`](crate::state::region::RegionCommand::CompleteArchive) is due.
    pub fn interrupted_archives(&self) -> impl Iterator<Item = SandboxId> {
        let down = self.nodes.keys().filter(|node_id| !self.is_up(node_id));
        down.flat_map(|node_id| self.assignments(*node_id))
            .filter_map(|(sandbox_id, record)| self.archive_source(record).map(|_| sandbox_id))
    }

    pub(crate) fn complete_archive(&mut self, sandbox_id: SandboxId, now_ms: u64) -> ApplyResult {
        let record = self.sandboxes.get(&sandbox_id).ok_or(RegionRejection::NotFound)?;
        let last = self.archive_source(record).ok_or(RegionRejection::InTransition)?;
        self.archive_from(sandbox_id, self.failover_restore_point(record.placement.node_id, last), now_ms);
        Ok(())
    }

    fn archive_from(&mut self, sandbox_id: SandboxId, last: SavedDisk, now_ms: u64) {
        self.update_record(sandbox_id, |record| {
            (record.desired, record.phase) = (Desired::Archived, Phase::Archived);
            record.desired_version = record.desired_version.saturating_add(1);
            record.storage.failover = Some(Failover::from_saved_disk(&last, now_ms));
            (record.storage.disk, record.storage.last_restore_point) = (Disk::Saved(last), None);
            (record.storage.memory, record.resize.previous, record.storage.archive_failure) =
                (None, None, None);
            record.storage.is_unsaved = false;
            record.storage.captures.retain(|_, purpose| *purpose != CapturePurpose::Archive);
            record.touch(now_ms);
        });
    }
}
