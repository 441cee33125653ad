//! Notices blobs that were damaged after they were stored, and drops them, so that they are fetched again.

use std::io::{self, Read};

use atoll_runtime::Digest;
use ring::digest::{Context, SHA256};

use super::{Store, StoreError};

const CHUNK_BYTES: usize = 128 * 1024;

/// Follows somebody who reads a blob of the store from its beginning.
pub struct BlobCheck {
    store: Store,
    digest: Digest,
    unread: u64,
    sha256: Context,
}

impl BlobCheck {
    /// Fails at the last bytes of a damaged blob, which is gone from the store by then.
    pub fn follow(&mut self, read: &[u8]) -> Result<(), StoreError> {
        self.sha256.update(read);
        self.unread = self.unread.saturating_sub(read.len() as u64);
        let is_whole = || hex::encode(self.sha256.clone().finish()) == self.digest.hex();
        if self.unread > 0 && !read.is_empty() || is_whole() {
            return Ok(());
        }
        tracing::warn!(digest = %self.digest, "dropping a blob that is damaged on this node");
        self.store.blobs().remove(&self.digest)?;
        Err(StoreError::Bad(format!("{} was damaged on this node", self.digest)))
    }
}

impl Store {
    pub fn check(&self, digest: Digest, bytes: u64) -> BlobCheck {
        BlobCheck { store: self.clone(), digest, unread: bytes, sha256: Context::new(&SHA256) }
    }

    /// The digests of all blobs in the store. Blocks on the disk.
    pub fn digests(&self) -> io::Result<Vec<Digest>> {
        self.blobs().list()?.map(|blob| Ok(blob?.0)).collect()
    }

    /// Reads the whole blob. Returns whether it was dropped.
    pub async fn drop_if_damaged(&self, digest: Digest) -> bool {
        // `open_blob` would record a use, which delays garbage collection.
        let Ok(mut file) = std::fs::File::open(self.blobs().path(&digest)) else { return false };
        let Ok(bytes) = file.metadata().map(|metadata| metadata.len()) else { return false };
        let mut check = self.check(digest, bytes);
        let read_all = move || {
            let mut chunk = vec![0; CHUNK_BYTES];
            loop {
                let count = match file.read(&mut chunk) {
                    Ok(count) => count,
                    // A bad sector: the blob ends here.
                    Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => 0,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Err(_) => return false,
                };
                match check.follow(&chunk[..count]) {
                    Ok(()) if count > 0 => {}
                    followed => return matches!(followed, Err(StoreError::Bad(_))),
                }
            }
        };
        tokio::task::spawn_blocking(read_all).await.unwrap_or(false)
    }
}
