//! Tracks the disk copies in a region's bucket. The bucket is a fallback for when no other node has a
//! replica.

use std::collections::BTreeMap;

use atoll_api::ids::{ImageRef, NodeId, SandboxId};
use atoll_api::sandbox::Placement;
use serde::{Deserialize, Serialize};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{Disk, RegionState, SandboxRecord, SavedDisk};

/// Maximum data loss accepted when failing over from the bucket while a node with newer data may still
/// return.
pub const BUCKET_LAG_MS_MAX: u64 = 5 * 60_000;

/// A disk image that is fully uploaded to the bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketCopy {
    /// Pinned by digest.
    pub image: ImageRef,
    pub bytes: u64,
    pub taken_at_ms: u64,
    /// Whether a rollback has discarded this disk. The copy remains as a last resort until the next upload.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_discarded: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketUpdate {
    /// The upload is complete.
    Has(BucketCopy),
    /// The image is no longer in the bucket.
    Lost { image: ImageRef },
}

/// The newest restore point of each sandbox and volume in the bucket.
pub type BucketIndex = BTreeMap<SandboxId, BucketIndexEntry>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketIndexEntry {
    pub copy: BucketCopy,
    /// The disk may have grown since a backup, and its files may not fit the earlier size.
    pub disk_gib: u32,
}

impl SavedDisk {
    pub fn is_in_bucket(&self) -> bool {
        self.in_bucket.as_ref().is_some_and(|copy| copy.image == self.image)
    }

    pub fn to_bucket_copy(&self) -> BucketCopy {
        BucketCopy {
            image: self.image.clone(),
            bytes: self.bytes,
            taken_at_ms: self.taken_at_ms,
            is_discarded: false,
        }
    }
}

impl SandboxRecord {
    /// Returns the image from which another node would restore the disk: the archive or the last restore point.
    pub fn last_disk(&self) -> Option<&SavedDisk> {
        match &self.storage.disk {
            Disk::Saved(archive) if self.is_archived() => Some(archive),
            Disk::Saved(_) | Disk::Image | Disk::Awaited => self.storage.last_restore_point.as_ref(),
        }
    }

    /// Returns the copies that the bucket must retain.
    pub fn bucket_copies(&self) -> impl Iterator<Item = &BucketCopy> {
        let source = match &self.storage.disk {
            Disk::Saved(saved) => Some(saved),
            Disk::Image | Disk::Awaited => None,
        };
        self.storage.last_restore_point.iter().chain(source).filter_map(|saved| saved.in_bucket.as_ref())
    }
}

impl RegionState {
    pub fn bucket_index(&self) -> BucketIndex {
        let entries = self.sandboxes.iter().filter_map(|(sandbox_id, record)| {
            let copy = record.restore_point()?.in_bucket.clone()?;
            Some((*sandbox_id, BucketIndexEntry { copy, disk_gib: record.spec.resources.disk_gib }))
        });
        entries.collect()
    }

    /// Returns the sandboxes whose disks this node must upload. An archived sandbox has no owner, so the
    /// first live holder uploads it.
    pub fn uploads_for(&self, node_id: NodeId) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let archived = self.sandboxes.iter().filter(move |(_, record)| {
            let holders = record.last_disk().map(|archive| &archive.holders);
            record.is_archived()
                && holders.and_then(|all| all.iter().find(|id| self.is_up(id))) == Some(&node_id)
        });
        self.assignments(node_id).chain(archived.map(|(sandbox_id, record)| (*sandbox_id, record)))
    }

    pub(crate) fn record_bucket_copy(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        update: BucketUpdate,
    ) -> ApplyResult {
        self.reported_record(sandbox_id, placement)?;
        self.track_change(sandbox_id);
        if let Some(record) = self.sandboxes.get_mut(&sandbox_id) {
            let archive = match &mut record.storage.disk {
                Disk::Saved(archive) if record.storage.last_restore_point.is_none() => Some(archive),
                Disk::Saved(_) | Disk::Image | Disk::Awaited => None,
            };
            if let Some(saved) = record.storage.last_restore_point.as_mut().or(archive) {
                let current = saved.in_bucket.as_ref();
                match update {
                    // Uploads may complete out of order.
                    BucketUpdate::Has(copy)
                        if current.is_none_or(|current| current.taken_at_ms <= copy.taken_at_ms) =>
                    {
                        saved.in_bucket = Some(copy);
                    }
                    BucketUpdate::Lost { image } if current.is_some_and(|current| current.image == image) => {
                        saved.in_bucket = None;
                    }
                    BucketUpdate::Has(_) | BucketUpdate::Lost { .. } => {}
                }
            }
        }
        Ok(())
    }
}
