//! Converts a region's state from a backup for the node that restores it.

use std::collections::BTreeSet;

use atoll_api::ids::{ImageRef, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};

use super::{
    BucketCopy, BucketIndexEntry, Disk, Failover, HistoryEntry, NodeHealth, RegionCommand, RegionState,
    SandboxRecord, SavedDisk, Storage,
};

impl SandboxRecord {
    /// Returns whether a restore takes `copy` instead of the backup's disk. `images` are intact in the backup.
    pub fn prefers_bucket_copy(&self, copy: &BucketCopy, images: &BTreeSet<ImageRef>) -> bool {
        let had_disk = self.waiting.is_none() && self.storage.disk != Disk::Awaited;
        let is_wanted = self.desired != Desired::Deleted && self.warm_pool().is_none();
        let history = self.storage.history.entries.iter().rev().map(|entry| &entry.disk);
        let in_backup =
            self.restore_point().into_iter().chain(history).find(|disk| images.contains(&disk.image));
        had_disk
            && is_wanted
            && in_backup.is_none_or(|disk| !copy.is_discarded && disk.taken_at_ms < copy.taken_at_ms)
    }
}

impl RegionState {
    /// Makes an image from the bucket the sandbox's restore point. Call this before [`RegionState::restored_on`].
    pub fn adopt_bucket_copy(&mut self, sandbox_id: SandboxId, entry: BucketIndexEntry) {
        let BucketIndexEntry { copy: BucketCopy { image, bytes, taken_at_ms, .. }, disk_gib } = entry;
        self.update_record(sandbox_id, |record| {
            let holders = BTreeSet::from([record.placement.node_id]);
            let saved = SavedDisk { image, bytes, taken_at_ms, holders, mark: None, in_bucket: None };
            if record.is_archived() {
                record.storage.disk = Disk::Saved(saved);
            } else {
                record.storage.last_restore_point = Some(saved);
            }
            record.storage.memory = None;
            record.spec.resources.disk_gib = record.spec.resources.disk_gib.max(disk_gib);
        });
    }

    /// Gives each sandbox whose disk is not among `images` the newest checkpoint of its history that is. Returns
    /// those sandboxes with their checkpoints. Call this before [`RegionState::restored_on`].
    pub fn fall_back_to_history(
        &mut self,
        images: &BTreeSet<ImageRef>,
        now_ms: u64,
    ) -> Vec<(SandboxId, HistoryEntry)> {
        let fallback = |record: &SandboxRecord| {
            let has_disk = record.restore_point().is_some_and(|disk| images.contains(&disk.image));
            if has_disk || record.desired == Desired::Deleted {
                return None;
            }
            record.storage.history.entries.iter().rfind(|entry| images.contains(&entry.disk.image)).cloned()
        };
        let fallbacks: Vec<(SandboxId, HistoryEntry)> =
            self.sandboxes.iter().filter_map(|(id, record)| Some((*id, fallback(record)?))).collect();
        for (sandbox_id, HistoryEntry { disk, .. }) in &fallbacks {
            self.update_record(*sandbox_id, |record| {
                record.storage.last_restore_point = (!record.is_archived()).then(|| disk.clone());
                record.storage.disk = Disk::Saved(disk.clone());
                record.storage.failover = Some(Failover::from_saved_disk(disk, now_ms));
                record.storage.memory = None;
            });
        }
        fallbacks
    }

    /// Restores the state on a node that has `images`. Sandboxes whose disks are missing are deleted. The
    /// others start on that node once it leads, or on request.
    pub fn restored_on(
        mut self,
        node_id: NodeId,
        images: &BTreeSet<ImageRef>,
        saved_at_ms: u64,
        now_ms: u64,
    ) -> RegionState {
        self.pause_meters(saved_at_ms, now_ms);
        let has_image = |saved: &SavedDisk| images.contains(&saved.image);
        let is_restorable = |record: &SandboxRecord| record.restore_point().is_some_and(has_image);
        let lost = self.sandboxes.iter().filter(|(_, record)| !is_restorable(record));
        let mut lost: Vec<SandboxId> = lost.map(|(sandbox_id, _)| *sandbox_id).collect();
        // Delete volumes after the sandboxes that mount them.
        lost.sort_by_key(|sandbox_id| self.sandboxes[sandbox_id].is_volume());
        for sandbox_id in &lost {
            let sandbox_id = *sandbox_id;
            self.apply(RegionCommand::SetDesired {
                sandbox_id,
                desired: Desired::Deleted,
                now_ms,
                reason: None,
            });
        }
        lost.retain(|sandbox_id| {
            self.sandboxes.get(sandbox_id).is_some_and(|it| it.desired != Desired::Deleted)
        });
        for sandbox_id in lost {
            // A missing volume that is still mounted is restored empty. The leader places it like a new volume.
            self.update_record(sandbox_id, |volume| {
                (volume.storage, volume.phase) = (Storage::default(), Phase::Pending);
            });
        }
        for (sandbox_id, record) in &mut self.sandboxes {
            self.index.changes.push(*sandbox_id);
            // A backup does not include the memory of paused sandboxes.
            if let Some(suspension) = &mut record.storage.suspension {
                suspension.memory = None;
            }
            let in_disk = match &mut record.storage.disk {
                Disk::Saved(saved) => Some(saved),
                Disk::Image | Disk::Awaited => None,
            };
            for saved in record.storage.last_restore_point.iter_mut().chain(in_disk) {
                saved.holders = BTreeSet::from([node_id]);
                // The bucket's copy may have been deleted since the backup.
                saved.in_bucket = None;
            }
        }
        let with_history = self.sandboxes.iter().filter(|(_, record)| !record.storage.history.is_empty());
        for sandbox_id in with_history.map(|(sandbox_id, _)| *sandbox_id).collect::<Vec<_>>() {
            self.update_record(sandbox_id, |record| record.storage.history.restore_on(node_id, images));
        }
        for node_id in self.nodes.keys().copied().collect::<Vec<NodeId>>() {
            self.apply(RegionCommand::SetNodeHealth { node_id, health: NodeHealth::Down, now_ms });
            self.apply(RegionCommand::GiveUpNode { node_id });
            // Rejected while the node still has restored sandboxes.
            self.apply(RegionCommand::WithdrawNode { node_id });
        }
        self
    }
}
