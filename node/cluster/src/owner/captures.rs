//! Replicates and records the images that the runner takes of its disks. [`atoll_consensus::capture`] makes the
//! decisions, and this module performs their I/O.

mod requested;
mod restore_point;
mod snapshots;
mod superseded;
mod suspensions;

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_api::ids::{ImageRef, NodeId, SandboxId};
use atoll_api::sandbox::Placement;
use atoll_consensus::capture::{Replicas, Retention};
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::region::{SandboxRecord, SavedDisk};
use atoll_images::store::{Origin, Reference, Store};
use atoll_runtime::{CommittedImage, Incarnation};
use atoll_store::bucket::Bucket;
use atoll_store::replicator::Replicator;
use atoll_store::retention::fetch_base;
use parking_lot::Mutex;
use tracing::warn;

use super::checkpoint_size::HistoryMeter;
use super::diff_marks::DiffMarks;

pub use snapshots::{flatten_disk, register_snapshot, snapshot_named};

/// Histories are never evicted, so they stop growing before the runner has to freeze sandboxes that write.
const HISTORY_FREE_BYTES_MIN: u64 = 2 << 30;
const LOW_DISK: &str = "the node's disk is nearly full; delete checkpoints or sandboxes, or add disk space";

pub struct Captures {
    me: NodeId,
    cluster: ClusterGroup,
    region: RegionGroup,
    replicator: Replicator,
    pub(super) store: Store,
    /// Whether a bucket receives each restore point that is recorded.
    has_bucket: bool,
    diff_marks: Arc<DiffMarks>,
    /// Captures being completed. Used to deduplicate the runner's repeated reports.
    in_progress: Mutex<BTreeSet<(SandboxId, u64)>>,
}

impl Captures {
    pub fn new(
        cluster: ClusterGroup,
        replicator: Replicator,
        store: Store,
        bucket: Option<&Bucket>,
        diff_marks: Arc<DiffMarks>,
    ) -> Captures {
        let (me, region) = (replicator.me, replicator.region.clone());
        Captures {
            me,
            cluster,
            region,
            replicator,
            store,
            has_bucket: bucket.is_some(),
            diff_marks,
            in_progress: Mutex::default(),
        }
    }

    fn placement(&self, incarnation: Incarnation) -> Placement {
        Placement { node_id: self.me, generation: incarnation.generation }
    }

    /// Returns the sandbox's record, unless the incarnation has been replaced.
    fn record(&self, incarnation: Incarnation) -> Option<SandboxRecord> {
        let placement = self.placement(incarnation);
        self.region.read(|state| {
            state
                .sandboxes
                .get(&incarnation.sandbox_id)
                .filter(|record| record.placement == placement)
                .cloned()
        })
    }

    fn meter<'a>(&'a self, sandbox_id: SandboxId, record: &'a SandboxRecord) -> HistoryMeter<'a> {
        HistoryMeter { store: &self.store, region: &self.region, sandbox_id, record }
    }

    /// Describes an image that only this node has.
    fn local_saved_disk(&self, image: CommittedImage, mark: Option<u64>, taken_at_ms: u64) -> SavedDisk {
        let CommittedImage { reference: image, bytes } = image;
        SavedDisk { image, bytes, taken_at_ms, holders: [self.me].into(), mark, in_bucket: None }
    }

    /// Replicates an image, and returns all nodes that have it.
    async fn replicate(&self, image: &ImageRef, replicas: Option<Replicas>) -> BTreeSet<NodeId> {
        let mut holders = BTreeSet::from([self.me]);
        if let Some(replicas) = replicas {
            if replicas.retention == Retention::Named {
                self.tag_locally(image);
            }
            fetch_base(&self.store, image).await;
            holders.extend(self.replicator.copy_saved(&self.store, image, &replicas).await);
        }
        holders
    }

    /// Tags the image so that it survives until its snapshot is registered, even if the sandbox is deleted
    /// first.
    fn tag_locally(&self, image: &ImageRef) {
        // Docker Engine stores its own images.
        let Some(name) = image.parse().ok().filter(Reference::is_local) else { return };
        let tagged =
            name.digest().map(|digest| self.store.set_name(&name, digest, Origin::Given)).transpose();
        if let Err(error) = tagged {
            warn!(%image, %error, "cannot tag a captured image");
        }
    }

    fn is_low_on_disk(&self) -> bool {
        self.store.free_bytes().is_ok_and(|free| free < HISTORY_FREE_BYTES_MIN)
    }
}
