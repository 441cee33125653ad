//! Detects blobs that were corrupted on disk and deletes them, so that they are fetched again.

use std::io::{self, Read};

use atoll_runtime::Digest;
use ring::digest::{Context, SHA256};

use super::{Store, StoreError};

const CHUNK_BYTES: usize = 128 * 1024;

/// Verifies a blob's digest while the blob is read sequentially.
pub struct BlobVerifier {
    store: Store,
    digest: Digest,
    unread: u64,
    sha256: Context,
}

impl BlobVerifier {
    /// Hashes the next chunk. If the digest does not match at the end of the blob, deletes the blob and
    /// fails.
    pub fn update(&mut self, chunk: &[u8]) -> Result<(), StoreError> {
        self.sha256.update(chunk);
        self.unread = self.unread.saturating_sub(chunk.len() as u64);
        let is_intact = || hex::encode(self.sha256.clone().finish()) == self.digest.hex();
        if self.unread > 0 && !chunk.is_empty() || is_intact() {
            return Ok(());
        }
        tracing::warn!(digest = %self.digest, "dropping a blob that is damaged on this node");
        self.store.blobs().remove(&self.digest)?;
        Err(StoreError::Invalid(format!("{} was damaged on this node", self.digest)))
    }
}

impl Store {
    pub fn verifier(&self, digest: Digest, bytes: u64) -> BlobVerifier {
        BlobVerifier { store: self.clone(), digest, unread: bytes, sha256: Context::new(&SHA256) }
    }

    /// Returns the digests of all blobs in the store. Blocks on disk I/O.
    pub fn digests(&self) -> io::Result<Vec<Digest>> {
        self.blobs().list()?.map(|blob| Ok(blob?.0)).collect()
    }

    /// Verifies the whole blob and deletes it if it is corrupt. Returns whether it was deleted.
    pub async fn remove_if_corrupt(&self, digest: Digest) -> bool {
        // `open_blob` would record a use, which delays garbage collection.
        let Ok(mut file) = std::fs::File::open(self.blobs().path(&digest)) else { return false };
        let Ok(bytes) = file.metadata().map(|metadata| metadata.len()) else { return false };
        let mut verifier = self.verifier(digest, bytes);
        let read_all = move || {
            let mut chunk = vec![0; CHUNK_BYTES];
            loop {
                let count = match file.read(&mut chunk) {
                    Ok(count) => count,
                    // Treat a bad sector as EOF, so that verification fails.
                    Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => 0,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Err(_) => return false,
                };
                match verifier.update(&chunk[..count]) {
                    Ok(()) if count > 0 => {}
                    result => return matches!(result, Err(StoreError::Invalid(_))),
                }
            }
        };
        tokio::task::spawn_blocking(read_all).await.unwrap_or(false)
    }
}
