//! Garbage collection for the region's prefix in the bucket. Runs only on the region leader, and each round
//! does bounded work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::ids::ImageRef;
use atoll_common::clock::now_ms;
use atoll_consensus::RegionGroup;
use atoll_runtime::Digest;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::upload::{SWEEP_BATCH_TIMEOUT, digest_of, parts};
use super::{Bucket, BucketError};

const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// The maximum that S3 deletes in one request.
const DELETE_BATCH_SIZE: usize = 1000;
const BATCHES_PER_ROUND: usize = 20;
/// Age at which an upload marker is considered abandoned. Much longer than the upload timeout, to allow for
/// clock skew with the service.
const ABANDONED_AFTER_MS: u64 = 24 * 3600 * 1000;

/// Returns the images that the region state currently records as being in the bucket.
type ListReplicas = dyn Fn() -> BoxFuture<'static, Result<BTreeSet<ImageRef>, BucketError>> + Send + Sync;

pub struct Sweep {
    bucket: Bucket,
    replicas: Box<ListReplicas>,
    /// Cache of the blobs referenced by each manifest that was live in the last round.
    manifests: BTreeMap<Digest, BTreeSet<Digest>>,
}

/// The objects that must not be deleted.
#[derive(Default)]
struct LiveSet {
    /// The images recorded in the region state, with their blobs.
    images: BTreeMap<Digest, BTreeSet<Digest>>,
    blobs: BTreeSet<Digest>,
}

impl Sweep {
    pub(super) fn new(bucket: Bucket, replicas: Box<ListReplicas>) -> Sweep {
        Sweep { bucket, replicas, manifests: BTreeMap::new() }
    }

    pub fn run(bucket: Bucket, region: RegionGroup, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let group = region.clone();
            let replicas = move || recorded_replicas(group.clone()).boxed();
            let mut sweep = Sweep::new(bucket, Box::new(replicas));
            let mut tick = tokio::time::interval(SWEEP_INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            while cancel.run_until_cancelled(tick.tick()).await.is_some() {
                if !region.is_leader() {
                    sweep.manifests.clear();
                    continue;
                }
                match cancel.run_until_cancelled(sweep.round()).await {
                    Some(Ok(0)) | None => {}
                    Some(Ok(blobs)) => info!(blobs, "removed unreferenced objects from the bucket"),
                    Some(Err(error)) => warn!(%error, "cannot clean up the bucket"),
                }
            }
        })
    }

    pub(super) async fn round(&mut self) -> Result<usize, BucketError> {
        // Warm the manifest cache, so that the time-limited batches below have little to read.
        let before = self.live_set().await?;
        let stored = self.bucket.blobs().await?;
        for (manifest, parts) in &before.images {
            if stored.contains_key(manifest) && !parts.iter().all(|part| stored.contains_key(part)) {
                warn!(%manifest, "parts of an image are gone from the bucket, so it will be uploaded again");
                self.bucket.delete(&self.bucket.blob_path(manifest)).await?;
            }
        }
        let mut candidates: Vec<(Digest, Path)> = stored.into_iter().collect();
        let mut removed = 0;
        for _ in 0..BATCHES_PER_ROUND {
            let batch = async {
                let live = self.live_set().await?;
                candidates.retain(|(digest, _)| !live.blobs.contains(digest));
                let batch = candidates.split_off(candidates.len().saturating_sub(DELETE_BATCH_SIZE));
                let count = batch.len();
                if count > 0 {
                    self.bucket.delete_blobs(batch.into_iter().map(|(_, path)| path).collect()).await?;
                }
                Ok::<_, BucketError>(count)
            };
            match tokio::time::timeout(SWEEP_BATCH_TIMEOUT, batch).await {
                Ok(Ok(0)) => break,
                Ok(count) => removed += count?,
                Err(_) => {
                    return Err(BucketError::Unreachable("a delete batch timed out".to_owned()));
                }
            }
        }
        Ok(removed)
    }

    /// Computes the live set. Reads upload markers first, so that an upload that finishes concurrently is
    /// found in the region state.
    async fn live_set(&mut self) -> Result<LiveSet, BucketError> {
        let mut live = LiveSet::default();
        let mut manifests = BTreeMap::new();
        for (digest, path) in self.uploads().await? {
            let parts = match self.manifests.get(&digest) {
                Some(parts) => parts.clone(),
                None => match self.bucket.get_small(&path).await {
                    Ok(json) if Digest::of(&json) == digest => parts(&json)?,
                    Ok(_) => continue,
                    Err(BucketError::Missing(_)) => continue,
                    Err(error) => return Err(error),
                },
            };
            manifests.insert(digest, parts);
        }
        let mut images = (self.replicas)().await?;
        // The index lags behind the region's state, and a restore needs the images that it names.
        images.extend(self.bucket.read_index().await?.into_values().map(|entry| entry.copy.image));
        for image in images {
            let digest = digest_of(&image)?;
            let cached = self.manifests.get(&digest).cloned();
            let parts = match cached {
                Some(parts) => parts,
                None => match self.bucket.parts_of(&digest).await? {
                    Some(parts) => parts,
                    // The owner's periodic verification detects this.
                    None => {
                        debug!(%image, "not in the bucket any more");
                        continue;
                    }
                },
            };
            live.images.insert(digest, parts.clone());
            manifests.insert(digest, parts);
        }
        live.blobs =
            manifests.iter().flat_map(|(digest, parts)| parts.iter().chain([digest])).copied().collect();
        self.manifests = manifests;
        Ok(live)
    }

    async fn uploads(&self) -> Result<Vec<(Digest, Path)>, BucketError> {
        let dir = self.bucket.0.root.clone().join("uploads");
        let listed: Vec<ObjectMeta> = self.bucket.0.service.list(Some(&dir)).try_collect().await?;
        let mut uploads = Vec::new();
        for object in listed {
            let Some(digest) =
                object.location.filename().and_then(|hex| format!("sha256:{hex}").parse().ok())
            else {
                continue;
            };
            let started_at_ms = u64::try_from(object.last_modified.timestamp_millis()).unwrap_or_default();
            if started_at_ms.saturating_add(ABANDONED_AFTER_MS) < now_ms() {
                self.bucket.delete(&object.location).await?;
            } else {
                uploads.push((digest, object.location));
            }
        }
        Ok(uploads)
    }
}

async fn recorded_replicas(region: RegionGroup) -> Result<BTreeSet<ImageRef>, BucketError> {
    region.linearize().await.map_err(|error| BucketError::Transient(error.to_string()))?;
    Ok(region.read(|state| {
        let replicas = state.sandboxes.values().flat_map(|record| record.bucket_copies());
        replicas.map(|copy| copy.image.clone()).collect()
    }))
}
