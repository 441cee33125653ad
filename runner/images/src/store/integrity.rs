//! Detects blobs that were corrupted on disk and deletes them, so that they are fetched again.

use std::io;

use atoll_runtime::Digest;
use tokio::io::AsyncReadExt;

use super::hasher::Hasher;
use super::{Store, StoreError};

const CHUNK_BYTES: usize = 128 * 1024;

/// Verifies a blob's digest while the blob is read sequentially.
pub struct BlobVerifier {
    store: Store,
    digest: Digest,
    unread: u64,
    sha256: Hasher,
}

impl BlobVerifier {
    /// Hashes the next chunk. Calls [`BlobVerifier::finish`] after the last chunk or an empty one.
    pub async fn update(&mut self, chunk: &[u8]) -> Result<(), StoreError> {
        self.sha256.update(chunk).await?;
        self.unread = self.unread.saturating_sub(chunk.len() as u64);
        if self.unread > 0 && !chunk.is_empty() { Ok(()) } else { self.finish() }
    }

    /// Deletes the blob and fails, unless the chunks so far have its digest.
    pub fn finish(&self) -> Result<(), StoreError> {
        if self.sha256.digest() == self.digest {
            return Ok(());
        }
        tracing::warn!(digest = %self.digest, "dropping a blob that is damaged on this node");
        self.store.blobs().remove(&self.digest)?;
        Err(StoreError::Invalid(format!("{} was damaged on this node", self.digest)))
    }
}

impl Store {
    pub fn verifier(&self, digest: Digest, bytes: u64) -> BlobVerifier {
        BlobVerifier { store: self.clone(), digest, unread: bytes, sha256: Hasher::new() }
    }

    /// Returns the digests of all blobs in the store. Blocks on disk I/O.
    pub fn digests(&self) -> io::Result<Vec<Digest>> {
        self.blobs().list()?.map(|blob| Ok(blob?.0)).collect()
    }

    /// Verifies the whole blob and deletes it if it is corrupt. Returns whether it was deleted.
    pub async fn remove_if_corrupt(&self, digest: Digest) -> bool {
        // `open_blob` would record a use, which delays garbage collection.
        let Ok(mut file) = tokio::fs::File::open(self.blobs().path(&digest)).await else { return false };
        let Ok(metadata) = file.metadata().await else { return false };
        let mut verifier = self.verifier(digest, metadata.len());
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let count = match file.read(&mut chunk).await {
                Ok(count) => count,
                // Treat a bad sector as EOF, so that verification fails.
                Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => 0,
                Err(_) => return false,
            };
            match verifier.update(&chunk[..count]).await {
                Ok(()) if count > 0 => {}
                result => return matches!(result, Err(StoreError::Invalid(_))),
            }
        }
    }
}
