//! Keeps this node's store within its budget and its name records up to date. Each round does bounded work; the next
//! one covers what it missed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::OrganizationId;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::cluster::SnapshotRecord;
use atoll_images::store::{LOCAL_HOST, Reference, Store, StoreError};
use atoll_reconciler::build_host::SandboxBuildHost;
use atoll_runtime::Digest;
use futures_util::future::BoxFuture;
use tokio::time::Interval;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::blobs::{PeerStores, names_of};
use crate::names::sandbox_of;
use crate::registry::Registry;

const COLLECT_EVERY: Duration = Duration::from_secs(600);
/// How often to check for checkpoints of deleted sandboxes, which trigger an early collection.
const LOOK_EVERY: Duration = Duration::from_secs(20);
/// Each collection scans the whole store, so the next early one waits this multiple of its duration.
const REST_TIMES: u32 = 100;
/// Number of collections between name record syncs with the other nodes.
const RECONCILE_EVERY: u32 = 6;

pub struct GarbageCollector {
    pub store: Store,
    pub peers: PeerStores,
    pub registry: Arc<Registry>,
    pub cluster: ClusterGroup,
    pub region: RegionGroup,
    /// Cached build layers are retained while there is free space.
    pub builds: Option<SandboxBuildHost>,
    pub budget_bytes: u64,
    /// The images in use at the last collection for which both Raft replicas were current.
    pub surely_in_use: BTreeSet<String>,
}

impl GarbageCollector {
    pub fn run(mut self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut tick =
                tokio::time::interval_at(tokio::time::Instant::now() + COLLECT_EVERY, COLLECT_EVERY);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            for round in 0u32.. {
                if cancel.run_until_cancelled(self.collect_early_until(&mut tick)).await.is_none() {
                    return;
                }
                self.registry.uploads.expire(Instant::now());
                self.forget_deleted_organizations().await;
                if round % RECONCILE_EVERY == 0 {
                    tokio::select! {
                        _ = cancel.cancelled() => return,
                        () = self.reconcile() => {}
                    }
                }
                self.collect().await;
            }
        })
    }

    async fn collect_early_until(&mut self, tick: &mut Interval) {
        let mut rest = LOOK_EVERY;
        while tokio::time::timeout(rest, tick.tick()).await.is_err() {
            let began = Instant::now();
            if self.store.unnamed_repositories().iter().any(|it| is_abandoned(&self.region, it)) {
                self.collect().await;
            }
            rest = LOOK_EVERY.max(began.elapsed() * REST_TIMES);
        }
    }

    /// Adopts newer name records that this node may have missed while it was offline.
    async fn reconcile(&self) {
        let (words, _) = self.peers.words_below(&format!("{LOCAL_HOST}/")).await;
        let store = self.store.clone();
        let adopt = move || -> Result<usize, StoreError> {
            let mut adopted = 0;
            for word in &words {
                adopted += usize::from(store.adopt_name(word)?);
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
    async fn forget_deleted_organizations(&self) {
        let deleted: Vec<OrganizationId> =
            self.cluster.read(|state| state.deleted_organizations.keys().copied().collect());
        if deleted.is_empty() {
            return;
        }
        let store = self.store.clone();
        match tokio::task::spawn_blocking(move || forget_names_of(&store, &deleted)).await {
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

    fn images_in_use(&self) -> BTreeSet<String> {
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
            images.extend(state.sandboxes.values().filter_map(|sandbox| sandbox.image().map(str::to_owned)));
            let checkpoints =
                state.sandboxes.values().filter_map(|sandbox| sandbox.storage.checkpoint.as_ref());
            images.extend(checkpoints.map(|checkpoint| checkpoint.image.clone()));
            images.extend(state.sandboxes.values().filter_map(|sandbox| sandbox.storage.memory.clone()));
        });
        images
    }

    async fn collect(&mut self) {
        // List these first, so that the state read below includes every snapshot and fork created from them.
        let abandoned = self.abandoned().await;
        // A stale Raft replica could be missing references to local images.
        let (of_region, of_cluster) = tokio::join!(self.region.linearize(), self.cluster.linearize());
        if let Err(error) = of_region {
            return info!(%error, "skipping blob garbage collection");
        }
        let mut images = self.images_in_use();
        // A partitioned region may have missed a new snapshot of an image that was in use before the
        // partition.
        match of_cluster {
            Ok(()) => self.surely_in_use.clone_from(&images),
            Err(_) => images.extend(self.surely_in_use.iter().cloned()),
        }
        let (store, budget_bytes) = (self.store.clone(), self.budget_bytes);
        let builds = self.builds.clone();
        let collect = move || {
            let cached = builds.iter().flat_map(SandboxBuildHost::cached_blobs).collect();
            let needed = needed(&store, &images);
            store.retire_all_of(&abandoned, &needed)?;
            store.collect(&needed, &cached, budget_bytes)
        };
        match tokio::task::spawn_blocking(collect).await {
            Ok(Ok(collected)) if collected.blobs > 0 => {
                let atoll_images::store::Collected { blobs, bytes, left_bytes } = collected;
                info!(blobs, bytes, left_bytes, "removed unreferenced image blobs");
            }
            Ok(Ok(collected)) if collected.left_bytes > budget_bytes => {
                warn!(
                    left_bytes = collected.left_bytes,
                    budget_bytes, "the images in use take more than runtime.store_budget_gib"
                );
            }
            Ok(Ok(_)) => {}
            Ok(Err(error)) => warn!(%error, "cannot collect image blobs"),
            Err(error) => warn!(%error, "the blob garbage collection task failed"),
        }
    }
}

fn is_abandoned(region: &RegionGroup, repository: &str) -> bool {
    sandbox_of(repository).is_some_and(|sandbox_id| region.read(|state| state.is_gone(sandbox_id)))
}

fn forget_names_of(store: &Store, organizations: &[OrganizationId]) -> Result<(), StoreError> {
    let prefixes: Vec<String> = organizations.iter().copied().map(names_of).collect();
    for named in store.words_below(&format!("{LOCAL_HOST}/"))? {
        if prefixes.iter().any(|prefix| named.name.starts_with(prefix)) {
            store.remove_name(&named.name.parse()?)?;
        }
    }
    Ok(())
}

/// Resolves images to manifest digests. Unknown names are skipped, because this node has no blobs for them.
fn needed(store: &Store, images: &BTreeSet<String>) -> BTreeSet<Digest> {
    let digest = |image: &String| {
        if let Ok(digest) = image.parse::<Digest>() {
            return Some(digest);
        }
        let name: Reference = image.parse().ok()?;
        name.digest().or_else(|| store.name_here(&name).map(|named| named.digest))
    };
    images.iter().filter_map(digest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_images::store::{Origin, Registries, StoreConfig, Version};

    #[test]
    fn an_image_is_needed_by_whatever_way_it_is_named() {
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

        assert_eq!(needed(&store, &images.into()), [plain, pinned, tagged].into());
    }

    #[test]
    fn a_deleted_organizations_images_are_forgotten_and_no_others() {
        let dir = tempfile::tempdir().unwrap();
        let (path, seeds, registries) = (dir.path().to_owned(), vec![], Registries::default());
        let store = Store::open(StoreConfig { dir: path, seeds, registries }).unwrap();
        let [gone, there] = [1, 2].map(|n| OrganizationId(uuid::Uuid::from_u128(n)));
        let [old, kept] = [gone, there].map(|of| {
            let name = Reference::local(&of.to_string(), "app", Version::Tag("v1".to_owned())).unwrap();
            store.set_name(&name, Digest::of(b"1"), Origin::Given).unwrap();
            name
        });

        forget_names_of(&store, &[gone]).unwrap();

        assert!(store.word_here(&old).is_none() && store.name_here(&kept).is_some());
    }
}
