//! Uploads images to the bucket.
//!
//! An upload writes a marker to `uploads/`, uploads the missing blobs, rechecks the blobs that already
//! existed, and writes the manifest. The marker is removed once the region has recorded the replica.
//!
//! The recheck closes a race with [`super::Sweep`], which may be deleting an unreferenced blob just as the
//! upload finds it. A sweep deletes at most [`SWEEP_BATCH_TIMEOUT`] after reading `uploads/`, so a blob that
//! still exists after [`RECHECK_DELAY`] is safe.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_api::ids::ImageRef;
use atoll_images::store::{MANIFEST_BYTES_MAX, ManifestOrIndex, Reference, Store};
use atoll_runtime::Digest;
use bytes::Bytes;
use tokio::io::AsyncReadExt;
use tokio::time::Instant;

use super::{Bucket, BucketError};

/// Time limit from listing `uploads/` until the last blob of a batch is deleted.
pub(super) const SWEEP_BATCH_TIMEOUT: Duration = Duration::from_secs(10);
const RECHECK_DELAY: Duration = Duration::from_secs(20);

impl Bucket {
    /// Uploads a complete image. `earlier` is an image that is in the bucket and stays there during the
    /// upload. Call [`Bucket::remove_upload_marker`] once the region has recorded the replica.
    pub async fn upload_image(
        &self,
        store: &Store,
        image: &ImageRef,
        earlier: Option<&ImageRef>,
    ) -> Result<(), BucketError> {
        let manifest = digest_of(image)?;
        let _in_use = store.mark_in_use(manifest);
        let json = read_manifest(store, manifest).await?;
        self.put_small(&self.upload_path(&manifest), json.clone()).await?;
        let announced_at = Instant::now();
        let known = match earlier {
            Some(earlier) => self.parts_of(&digest_of(earlier)?).await?.unwrap_or_default(),
            None => BTreeSet::new(),
        };
        let (all, mut existing) = (parts(&json)?, Vec::new());
        for part in all.difference(&known) {
            // Many sandboxes share base layers. The lock ensures that only the first uploads them.
            let stripe = usize::from(part.hex().as_bytes()[0]) % self.0.upload_locks.len();
            let _guard = self.0.upload_locks[stripe].lock().await;
            if self.has(part).await? {
                existing.push(part);
                continue;
            }
            let (file, bytes) = store
                .fetch_by_digest(*part)
                .await
                .map_err(|error| BucketError::Transient(format!("a part of {image} is not here: {error}")))?;
            self.put(part, file, bytes).await?;
        }
        if !existing.is_empty() || self.has(&manifest).await? {
            tokio::time::sleep_until(announced_at + RECHECK_DELAY).await;
            for part in existing {
                if !self.has(part).await? {
                    return Err(BucketError::Transient(format!("{part} was just removed from the bucket")));
                }
            }
        }
        self.put_small(&self.blob_path(&manifest), json).await
    }

    /// Removes the marker that protects an image's blobs during its upload.
    pub async fn remove_upload_marker(&self, image: &ImageRef) -> Result<(), BucketError> {
        self.delete(&self.upload_path(&digest_of(image)?)).await
    }

    /// Returns whether the bucket has the image's manifest. Only `NoSuchKey` proves absence, because a proxy
    /// or a missing bucket can also return 404.
    pub async fn has_image(&self, image: &ImageRef) -> Result<bool, BucketError> {
        let manifest = digest_of(image)?;
        match self.get_small(&self.blob_path(&manifest)).await {
            Ok(json) => Ok(Digest::of(&json) == manifest),
            Err(BucketError::Missing(message)) if message.contains("NoSuchKey") => Ok(false),
            Err(BucketError::Missing(message)) => Err(BucketError::Unreachable(message)),
            Err(error) => Err(error),
        }
    }

    /// Returns the blobs that a manifest in the bucket references, or `None` if the manifest is missing.
    pub(super) async fn parts_of(&self, manifest: &Digest) -> Result<Option<BTreeSet<Digest>>, BucketError> {
        match self.get_small(&self.blob_path(manifest)).await {
            // Treat a corrupt manifest as missing.
            Ok(json) if Digest::of(&json) != *manifest => Ok(None),
            Ok(json) => Ok(Some(parts(&json)?)),
            Err(BucketError::Missing(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

pub(super) fn digest_of(image: &ImageRef) -> Result<Digest, BucketError> {
    let digest = image.parse::<Reference>().ok().and_then(|name| name.digest());
    digest.ok_or_else(|| BucketError::Transient(format!("{image} is not pinned by a digest")))
}

pub(super) fn parts(json: &[u8]) -> Result<BTreeSet<Digest>, BucketError> {
    match ManifestOrIndex::read(json) {
        Ok(parsed) => Ok(parsed.references().into_iter().collect()),
        Err(error) => Err(BucketError::Transient(error.to_string())),
    }
}

async fn read_manifest(store: &Store, digest: Digest) -> Result<Bytes, BucketError> {
    let unreadable = |error: String| BucketError::Transient(format!("read the manifest {digest}: {error}"));
    let (file, _) = store.fetch_by_digest(digest).await.map_err(|error| unreadable(error.to_string()))?;
    let mut json = Vec::new();
    let mut file = tokio::fs::File::from_std(file).take(MANIFEST_BYTES_MAX);
    file.read_to_end(&mut json).await.map_err(|error| unreadable(error.to_string()))?;
    Ok(json.into())
}
