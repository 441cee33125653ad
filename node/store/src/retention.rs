//! Decides which nodes store the layer blobs of pulled images. See `docs/internals/image-store.md`.
//!
//! A node stores the blobs of its sandboxes' images, because they are the base of its checkpoints. It prunes the
//! blobs of other pulled images if enough nodes of its region have them.

mod surplus;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::ids::ImageRef;
use atoll_api::sandbox::Desired;
use atoll_images::store::{Reference, Store};
use atoll_runtime::Digest;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::replicator::Replicator;

/// Keeps a fetch from competing with the start of its sandbox, and batches changes of the region's state.
const FETCH_DELAY: Duration = Duration::from_secs(5);
/// Time limit of one attempt. The next attempt resumes the download.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(15);
const CONCURRENT_FETCHES: usize = 2;

/// The manifests of this node's sandboxes, each with the time of its next fetch, or `None` once it is complete.
type Fetches = BTreeMap<Digest, Option<Instant>>;

pub struct BlobRetention {
    pub store: Store,
    pub replicator: Replicator,
    /// The time between prunes, and the time for which a blob must have been unused.
    pub interval: Duration,
}

impl BlobRetention {
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            cancel.run_until_cancelled(self.fetch_and_prune()).await;
        })
    }

    /// One task does both, so a sandbox that arrives during a prune gets its blobs back afterwards.
    async fn fetch_and_prune(&self) {
        let mut changes = self.replicator.region.changes();
        let mut fetches = Fetches::new();
        let mut recently_used: BTreeSet<Digest> = BTreeSet::new();
        let mut next_prune = Instant::now() + self.interval;
        loop {
            changes.mark_unchanged();
            self.track_sandboxes(&mut fetches);
            recently_used.extend(fetches.keys().copied());
            if Instant::now() >= next_prune {
                if let Err(error) = self.prune(&recently_used).await {
                    warn!(%error, "cannot prune the blobs of pulled images");
                }
                recently_used = fetches.keys().copied().collect();
                next_prune = Instant::now() + self.interval;
            }
            self.fetch_due(&mut fetches).await;
            sleep(FETCH_DELAY).await;
            let deadline = fetches.values().flatten().copied().fold(next_prune, Instant::min);
            let _ = timeout_at(deadline, changes.changed()).await;
        }
    }

    fn track_sandboxes(&self, fetches: &mut Fetches) {
        let manifests: BTreeSet<Digest> = self.replicator.region.read(|state| {
            let records = state.assignments(self.replicator.me).map(|(_, record)| record);
            let live = records.filter(|record| record.desired != Desired::Deleted);
            let images: BTreeSet<&ImageRef> = live.filter_map(|record| record.image()).collect();
            images.into_iter().filter_map(manifest_of).collect()
        });
        fetches.retain(|manifest, _| manifests.contains(manifest));
        let due = Instant::now() + FETCH_DELAY;
        for manifest in manifests {
            fetches.entry(manifest).or_insert(Some(due));
        }
    }

    async fn fetch_due(&self, fetches: &mut Fetches) {
        let now = Instant::now();
        let due: Vec<Digest> = fetches
            .iter()
            .filter(|(_, at)| at.is_some_and(|at| at <= now))
            .map(|(manifest, _)| *manifest)
            .collect();
        let attempts = stream::iter(due).map(|manifest| async move {
            let is_complete = try_fetch(&self.store, manifest).await;
            (manifest, (!is_complete).then(|| Instant::now() + RETRY_DELAY))
        });
        let results: Fetches = attempts.buffer_unordered(CONCURRENT_FETCHES).collect().await;
        fetches.extend(results);
    }

    async fn prune(&self, recently_used: &BTreeSet<Digest>) -> anyhow::Result<()> {
        let surplus = surplus::find(&self.store, &self.replicator, recently_used).await?;
        if surplus.is_empty() {
            return Ok(());
        }
        let (store, idle) = (self.store.clone(), self.interval);
        let bytes = tokio::task::spawn_blocking(move || store.prune(&surplus, idle)).await??;
        if bytes > 0 {
            info!(bytes, "pruned blobs of pulled images that other nodes store");
        }
        Ok(())
    }
}

/// Fetches the pruned base layers of a captured image, so that this node has a complete replica. A failure is only
/// logged, because other nodes can still assemble their replicas from this node and from those with the base.
pub fn fetch_base<'a>(store: &'a Store, image: &'a ImageRef) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        if let Some(manifest) = manifest_of(image) {
            try_fetch(store, manifest).await;
        }
    })
}

/// Returns whether the image has no pruned blobs left.
async fn try_fetch(store: &Store, manifest: Digest) -> bool {
    match timeout(FETCH_TIMEOUT, store.fetch_pruned(manifest)).await {
        Ok(Ok(())) => return true,
        Ok(Err(error)) => warn!(%manifest, %error, "cannot fetch the blobs of a sandbox's image"),
        Err(_) => info!(%manifest, "the blobs of a sandbox's image have not arrived yet"),
    }
    false
}

pub(crate) fn manifest_of(image: &ImageRef) -> Option<Digest> {
    image.parse::<Reference>().ok()?.digest()
}
