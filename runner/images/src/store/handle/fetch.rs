//! Fetches one blob from other nodes, the replica bucket or a registry, and deduplicates concurrent fetches.

use std::fs::File;
use std::time::{Duration, Instant};

use atoll_runtime::Digest;
use tokio::io::AsyncReadExt;

use super::Store;
use crate::store::registry::RemoteRepository;
use crate::store::{BLOB_BYTES_MAX, PeerBlob, Progress, StoreError};

/// Must exceed the timeout after which the `Peers` implementation tries the next node.
const PEER_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// A node deletes a corrupt blob after sending it, so each retry reaches a different replica.
const MAX_CORRUPT_RETRIES: u32 = 3;
/// How long a fetch retries `Peers::bucket_blob`. Shorter than the timeout for fetching a sandbox's image.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(600);
const BUCKET_RETRY_DELAY: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlobSource {
    Nodes,
    /// See `Peers::bucket_blob`.
    Bucket,
}

impl Store {
    /// Opens a blob or manifest, fetching it from another node if needed. Registries and the replica bucket are
    /// not queried.
    pub async fn fetch_by_digest(&self, digest: Digest) -> Result<(File, u64), StoreError> {
        self.fetch_from(&[BlobSource::Nodes], digest, None, None, &Progress::default()).await
    }

    /// Fetches a blob from any source. The registry is queried only if both `bytes` and `remote` are given.
    pub(in crate::store) async fn fetch(
        &self,
        digest: Digest,
        bytes: Option<u64>,
        remote: Option<RemoteRepository>,
        progress: &Progress,
    ) -> Result<(File, u64), StoreError> {
        let sources: &[BlobSource] =
            if remote.is_some() { &[BlobSource::Nodes] } else { &[BlobSource::Nodes, BlobSource::Bucket] };
        self.fetch_from(sources, digest, bytes, remote, progress).await
    }

    async fn fetch_from(
        &self,
        sources: &[BlobSource],
        digest: Digest,
        bytes: Option<u64>,
        remote: Option<RemoteRepository>,
        progress: &Progress,
    ) -> Result<(File, u64), StoreError> {
        if let Some(local) = self.open_local(&digest) {
            return Ok(local);
        }
        let _guard = self.0.fetch_locks.lock(digest).await;
        let start = Instant::now();
        loop {
            if let Some(local) = self.open_local(&digest) {
                break Ok(local);
            }
            match self.fetch_locked(sources, digest, bytes, remote.clone(), progress).await {
                // Keep retrying: unless a lost node comes back, the bucket is the only way to recover the
                // sandbox.
                Err(StoreError::Unreachable(reason))
                    if sources.contains(&BlobSource::Bucket) && start.elapsed() < BUCKET_TIMEOUT =>
                {
                    tracing::warn!(%digest, reason, "waiting for the only copy");
                    tokio::time::sleep(BUCKET_RETRY_DELAY).await;
                }
                fetched => break fetched,
            }
        }
    }

    async fn fetch_locked(
        &self,
        sources: &[BlobSource],
        digest: Digest,
        bytes: Option<u64>,
        remote: Option<RemoteRepository>,
        progress: &Progress,
    ) -> Result<(File, u64), StoreError> {
        let _permit = self.0.downloads.acquire().await;
        for source in sources {
            let mut fetched = self.fetch_from_peers(digest, *source, progress).await;
            for _ in 0..MAX_CORRUPT_RETRIES {
                if *source == BlobSource::Nodes && matches!(fetched, Err(StoreError::Invalid(_))) {
                    fetched = self.fetch_from_peers(digest, *source, progress).await;
                }
            }
            match fetched {
                Err(StoreError::Invalid(text)) if *source == BlobSource::Bucket => {
                    return Err(StoreError::Invalid(format!("the only remaining copy is damaged: {text}")));
                }
                Err(error) if *source == BlobSource::Bucket || error.is_disk_full() => return Err(error),
                Err(error) => tracing::info!(%digest, %error, "cannot fetch blob from peers"),
                Ok(()) => {}
            }
            if let Some(local) = self.open_local(&digest) {
                return Ok(local);
            }
        }
        let (Some(remote), Some(bytes)) = (remote, bytes) else {
            return Err(StoreError::NotFound(format!(
                "no node has {digest}: pull or push the image again, or use another checkpoint or a backup if \
                 it is part of a saved disk"
            )));
        };
        self.download(&remote, digest, bytes, progress).await?;
        self.open_local(&digest).ok_or_else(|| {
            StoreError::NotFound(format!("{digest} was removed right after its download; try again"))
        })
    }

    /// Downloads a blob even if it is stored locally. Skips the download if the host has already served the
    /// blob and confirms that this repository contains it.
    pub(in crate::store) async fn download_unless_proven(
        &self,
        remote: &RemoteRepository,
        digest: Digest,
        bytes: u64,
        already_served: bool,
        progress: &Progress,
    ) -> Result<(), StoreError> {
        let _guard = self.0.fetch_locks.lock(digest).await;
        if (already_served || self.0.has_served(remote, digest))
            && self.0.registry.has_blob(remote, &digest).await
        {
            return Ok(());
        }
        let _permit = self.0.downloads.acquire().await;
        self.download(remote, digest, bytes, progress).await
    }

    async fn download(
        &self,
        remote: &RemoteRepository,
        digest: Digest,
        bytes: u64,
        progress: &Progress,
    ) -> Result<(), StoreError> {
        if bytes > BLOB_BYTES_MAX {
            return Err(StoreError::Invalid(format!("a layer is larger than {BLOB_BYTES_MAX} bytes")));
        }
        let mut writer = self.0.blobs.resume_writer(&digest, bytes).await?;
        // Partial data from another source may be wrong, and does not prove that this repository has the
        // blob.
        if self.0.take_partial_source(digest).as_ref() != Some(remote) {
            writer.restart().await?;
        }
        self.0.record_partial_source(remote, digest);
        self.0.registry.blob(remote, &digest, bytes, &mut writer, progress).await?;
        writer.finish(Some(&digest)).await?;
        self.0.take_partial_source(digest);
        self.0.record_served(remote, digest);
        Ok(())
    }

    /// Fetches a blob from peers or the replica bucket, resuming any partial download.
    async fn fetch_from_peers(
        &self,
        digest: Digest,
        source: BlobSource,
        progress: &Progress,
    ) -> Result<(), StoreError> {
        let Some(peers) = self.0.peers.get() else { return Ok(()) };
        let written = self.0.blobs.partial_bytes(&digest);
        let found = match source {
            BlobSource::Nodes => peers.blob(&digest, written).await,
            BlobSource::Bucket => peers.bucket_blob(&digest, written).await?,
        };
        let Some(PeerBlob { bytes, from, mut content }) = found else { return Ok(()) };
        if bytes > BLOB_BYTES_MAX {
            return Err(StoreError::Invalid(format!("{digest} is larger than {BLOB_BYTES_MAX} bytes")));
        }
        let mut writer = self.0.blobs.resume_writer(&digest, bytes).await?;
        self.0.take_partial_source(digest);
        if from != writer.written() {
            writer.restart().await?;
            if from != 0 {
                return Err(StoreError::Unreachable("another node resumed at the wrong offset".to_owned()));
            }
        }
        let mut chunk = vec![0; 128 * 1024];
        loop {
            let read = tokio::time::timeout(PEER_READ_TIMEOUT, content.read(&mut chunk)).await;
            let count = read.map_err(|_| StoreError::Unreachable("another node timed out".to_owned()))??;
            if count == 0 {
                break;
            }
            writer.write(&chunk[..count]).await?;
            progress.report(&digest, writer.written(), bytes);
        }
        if writer.written() < bytes {
            // Otherwise buffered bytes could reach the file after another task has resumed the download.
            writer.flush().await?;
            return Err(StoreError::Unreachable("another node was interrupted".to_owned()));
        }
        writer.finish(Some(&digest)).await.map(|_| ())
    }
}
