//! Keeps this node's store within its budget and its name records up to date. Each round does bounded work; the next
//! one covers what it missed.

mod cached_builds;
mod eviction;
pub(crate) mod other_regions;
mod pressure;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::{ImageRef, OrganizationId, RegionName};
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::cluster::SnapshotRecord;
use atoll_images::store::{LOCAL_HOST, Reference, Store, StoreError};
use atoll_reconciler::build_host::SandboxBuildHost;
use atoll_runtime::Digest;
use futures_util::future::BoxFuture;
use tokio::time::Interval;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

pub use self::pressure::Pressure;
use crate::blobs::{PeerStores, name_prefix};
use crate::layers::LayerCache;
use crate::names::sandbox_of;
use crate::registry::Registry;

const GC_INTERVAL: Duration = Duration::from_secs(600);
/// How often to check for checkpoints of deleted sandboxes, which trigger an early collection.
const EARLY_GC_INTERVAL: Duration = Duration::from_secs(20);
/// Each collection scans the whole store, so the next early one waits this multiple of its duration.
const COOLDOWN_FACTOR: u32 = 100;
/// This many newly superseded restore points trigger an early collection. A busy sandbox makes several per second,
/// which could fill the disk within one [`GC_INTERVAL`].
const SUPERSEDED_MAX: usize = 100;
/// [`COOLDOWN_FACTOR`] after such a collection.
const BUSY_COOLDOWN_FACTOR: u32 = 10;
/// Number of collections between name record syncs with the other nodes.
const ROUNDS_PER_RECONCILE: u32 = 6;

pub struct GarbageCollector {
    pub home: RegionName,
    pub store: Store,
    pub layers: Arc<LayerCache>,
    pub peers: PeerStores,
    pub registry: Arc<Registry>,
    pub cluster: ClusterGroup,
    pub region: RegionGroup,
    /// Cached build layers are retained while there is free space.
    pub builds: Option<SandboxBuildHost>,
    pub pressure: Pressure,
    /// The images in use at the last collection for which both Raft replicas were current.
    pub last_known_in_use: BTreeSet<ImageRef>,
}

impl GarbageCollector {
    pub fn run(mut self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut tick = tokio::time::interval_at(tokio::time::Instant::now() + GC_INTERVAL, GC_INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            for round in 0u32.. {
                if cancel.run_until_cancelled(self.collect_early_until(&mut tick)).await.is_none() {
                    return;
                }
                self.registry.uploads.expire(Instant::now());
                self.purge_deleted_organizations().await;
                if round % ROUNDS_PER_RECONCILE == 0 {
                    tokio::select! {
                        _ = cancel.cancelled() => return,
                        () = self.reconcile() => {}
                    }
                }
                self.collect(self.pressure.budget_bytes).await;
                cancel.run_until_cancelled(self.discard_layers()).await;
            }
        })
    }

    async fn collect_early_until(&mut self, tick: &mut Interval) {
        let (mut due, mut superseded) = (Instant::now() + EARLY_GC_INTERVAL, self.store.superseded_count());
        while tokio::time::timeout(self.pressure.poll_interval(), tick.tick()).await.is_err() {
            self.poll_eviction().await;
            let started = Instant::now();
            if started < due {
                continue;
            }
            let is_busy = self.store.superseded_count() >= superseded + SUPERSEDED_MAX;
            if is_busy || self.store.unnamed_repositories().iter().any(|it| is_abandoned(&self.region, it)) {
                self.collect(self.pressure.budget_bytes).await;
                superseded = self.store.superseded_count();
            }
            let factor = if is_busy { BUSY_COOLDOWN_FACTOR } else { COOLDOWN_FACTOR };
            due = Instant::now() + EARLY_GC_INTERVAL.max(started.elapsed() * factor);
            self.discard_layers().await;
        }
    }

    async fn discard_layers(&self) {
        if let Err(error) = self.layers.discard_collected().await {
            debug!(%error, "cannot remove the layers of collected blobs; will retry");
        }
    }

    /// Adopts newer name records that this node may have missed while it was offline.
    async fn reconcile(&self) {
        let (records, _) = self.peers.records_with_prefix(&format!("{LOCAL_HOST}/")).await;
        let store = self.store.clone();
        let adopt = move || -> Result<usize, StoreError> {
            let mut adopted = 0;
            for record in &records {
                adopted += usize::from(store.adopt_name(record)?);
            }
            Ok(adopted)
        };
        match tokio::task::spawn_blocking(adopt).await {
            Ok(Ok(0)) => {}
            Ok(Ok(names)) => info!(names, "updated image tags from other nodes"),
            Ok(Err(error)) => warn!(%error, "cannot store image tags from other nodes"),
            Err(error) => warn!(%error, "the tag synchronization task failed"),
        }
    }

    /// Removes the image names of deleted organizations, which no user can remove any more.
    async fn purge_deleted_organizations(&self) {
        let deleted: Vec<OrganizationId> =
            self.cluster.read(|state| state.deleted_organizations.keys().copied().collect());
        if deleted.is_empty() {
            return;
        }
        let store = self.store.clone();
        match tokio::task::spawn_blocking(move || remove_names_of(&store, &deleted)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => warn!(%error, "cannot remove the images of deleted organizations"),
            Err(error) => warn!(%error, "the cleanup task for deleted organizations failed"),
        }
    }

    /// The repositories of deleted sandboxes.
    async fn abandoned(&self) -> BTreeSet<String> {
        let store = self.store.clone();
        let listed = tokio::task::spawn_blocking(move || store.retirable_repositories()).await;
        // The collection reads the same names and logs any error.
        let Ok(Ok(mut repositories)) = listed else { return BTreeSet::new() };
        repositories.retain(|repository| is_abandoned(&self.region, repository));
        repositories
    }

    fn images_in_use(&self) -> BTreeSet<ImageRef> {
        let mut images = self.cluster.read(|state| {
            let memory = |snapshot: &SnapshotRecord| Some(snapshot.memory.as_ref()?.image.clone());
            let images = state
                .all_snapshots()
                .flat_map(|(_, snapshot)| [snapshot.image.clone()].into_iter().chain(memory(snapshot)));
            images.filter(|image| !image.is_empty()).collect::<BTreeSet<_>>()
        });
        self.region.read(|state| {
            images.extend(state.sandboxes.values().map(|sandbox| sandbox.spec.image.clone()));
            // Includes archived sandboxes, which exist only as an image.
            images.extend(state.sandboxes.values().filter_map(|sandbox| sandbox.image().cloned()));
            let restore_points =
                state.sandboxes.values().filter_map(|sandbox| sandbox.storage.last_restore_point.as_ref());
            images.extend(restore_points.map(|saved| saved.image.clone()));
            images.extend(state.sandboxes.values().filter_map(|sandbox| sandbox.storage.memory.clone()));
            images
                .extend(state.sandboxes.values().filter_map(|sandbox| sandbox.replicated_memory().cloned()));
            let histories = state.sandboxes.values().flat_map(|sandbox| sandbox.storage.history.images());
            images.extend(histories.cloned());
            images.extend(state.mounted_versions().into_keys().cloned());
        });
        images
    }

    /// Evicts unreferenced data above `target_bytes`. Returns the size of the store afterwards, or `None` if the
    /// collection failed.
    async fn collect(&mut self, target_bytes: u64) -> Option<u64> {
        // List these first, so that the state read below includes every snapshot and fork created from them.
        let abandoned = self.abandoned().await;
        // A stale Raft replica could be missing references to local images.
        let (region_synced, cluster_synced) = tokio::join!(self.region.linearize(), self.cluster.linearize());
        if let Err(error) = region_synced {
            info!(%error, "skipping blob garbage collection");
            return None;
        }
        let mut images = self.images_in_use();
        // A partitioned region may have missed a new snapshot of an image that was in use before the
        // partition.
        match cluster_synced {
            Ok(()) => self.last_known_in_use.clone_from(&images),
            Err(_) => images.extend(self.last_known_in_use.iter().cloned()),
        }
        // This follows the read above, so that an image is in at least one of the two.
        self.watch_catalogue();
        images.extend(self.pressure.delayed(Instant::now()).cloned());
        let (store, budget_bytes) = (self.store.clone(), self.pressure.budget_bytes);
        let (builds, added_bytes) = (self.builds.clone(), self.store.added_bytes());
        let collect = move || {
            let cached = builds.iter().flat_map(SandboxBuildHost::cached_blobs).collect();
            let roots = root_digests(&store, &images);
            store.retire_repositories(&abandoned, &roots)?;
            store.collect(&roots, &cached, target_bytes)
        };
        let atoll_images::store::GcStats { blobs, bytes, remaining_bytes: left_bytes } =
            tokio::task::spawn_blocking(collect)
                .await
                .inspect_err(|error| warn!(%error, "the blob garbage collection task failed"))
                .ok()?
                .inspect_err(|error| warn!(%error, "cannot collect image blobs"))
                .ok()?;
        if blobs > 0 {
            info!(blobs, bytes, left_bytes, "removed unreferenced image blobs");
        } else if left_bytes > budget_bytes && target_bytes == budget_bytes {
            warn!(left_bytes, budget_bytes, "the images in use take more than runtime.store_budget_gib");
        }
        self.pressure.measured = Some((left_bytes, added_bytes));
        Some(left_bytes)
    }
}

fn is_abandoned(region: &RegionGroup, repository: &str) -> bool {
    sandbox_of(repository).is_some_and(|sandbox_id| region.read(|state| state.is_gone(sandbox_id)))
}

fn remove_names_of(store: &Store, organizations: &[OrganizationId]) -> Result<(), StoreError> {
    let prefixes: Vec<String> = organizations.iter().copied().map(name_prefix).collect();
    for named in store.records_with_prefix(&format!("{LOCAL_HOST}/"))? {
        if prefixes.iter().any(|prefix| named.name.starts_with(prefix)) {
            store.remove_name(&named.name.parse()?)?;
        }
    }
    Ok(())
}

/// Resolves images to manifest digests. Unknown names are skipped, because this node has no blobs for them.
fn root_digests(store: &Store, images: &BTreeSet<ImageRef>) -> BTreeSet<Digest> {
    let digest = |image: &ImageRef| {
        if let Ok(digest) = image.parse::<Digest>() {
            return Some(digest);
        }
        let name: Reference = image.parse().ok()?;
        name.digest().or_else(|| store.local_name(&name).map(|named| named.digest))
    };
    images.iter().filter_map(digest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_images::store::{Origin, Registries, StoreConfig, Version};

    #[test]
    fn roots_resolve_digests_and_tags() {
        let dir = tempfile::tempdir().unwrap();
        let (path, seeds, registries) = (dir.path().to_owned(), vec![], Registries::default());
        let store = Store::open(StoreConfig { dir: path, seeds, registries }).unwrap();
        let [plain, pinned, tagged] = [b"1", b"2", b"3"].map(|bytes| Digest::of(bytes));
        let name = Reference::local("org", "app", Version::Tag("v1".to_owned())).unwrap();
        store.set_name(&name, tagged, Origin::Given).unwrap();
        let images = [
            plain.to_string(),
            format!("x.y/app@{pinned}"),
            name.to_string(),
            "x.y/unknown:1".to_owned(),
            "no name at all".to_owned(),
        ];

        assert_eq!(root_digests(&store, &images.map(ImageRef::from).into()), [plain, pinned, tagged].into());
    }

    #[test]
    fn only_deleted_organization_names_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (path, seeds, registries) = (dir.path().to_owned(), vec![], Registries::default());
        let store = Store::open(StoreConfig { dir: path, seeds, registries }).unwrap();
        let [deleted, live] = [1, 2].map(|n| OrganizationId(uuid::Uuid::from_u128(n)));
        let [old, kept] = [deleted, live].map(|organization| {
            let name =
                Reference::local(&organization.to_string(), "app", Version::Tag("v1".to_owned())).unwrap();
            store.set_name(&name, Digest::of(b"1"), Origin::Given).unwrap();
            name
        });

        remove_names_of(&store, &[deleted]).unwrap();

        assert!(store.local_record(&old).is_none() && store.local_name(&kept).is_some());
    }
}
