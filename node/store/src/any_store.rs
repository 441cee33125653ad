//! Reads blobs from the local store, falling back to peers and then to the replica bucket.

use std::io;

use async_trait::async_trait;
use atoll_images::store::{PeerBlob, Peers, Store};
use atoll_runtime::Digest;
use futures_util::{StreamExt, stream};
use tokio::io::AsyncRead;
use tokio_util::io::{ReaderStream, StreamReader};

use crate::bucket::RemoteSources;

const CHUNK_BYTES: usize = 512 * 1024;

pub type Blob = Box<dyn AsyncRead + Send + Unpin>;

#[async_trait]
pub trait Blobs: Send + Sync + 'static {
    /// Returns a blob's length and content, or `None` if no reachable node has it. The caller must verify the
    /// digest. A node deletes a corrupt replica while it is read, so the next call returns another one.
    async fn read(&self, digest: Digest) -> Option<(u64, Blob)>;
}

pub struct AnyStore {
    pub store: Store,
    pub remote: RemoteSources,
}

#[async_trait]
impl Blobs for AnyStore {
    async fn read(&self, digest: Digest) -> Option<(u64, Blob)> {
        if let Some(local) = read_verified(&self.store, digest) {
            return Some(local);
        }
        let PeerBlob { bytes, content, .. } = match self.remote.blob(&digest, 0).await {
            Some(blob) => blob,
            None => self.remote.bucket_blob(&digest, 0).await.ok()??,
        };
        Some((bytes, content))
    }
}

/// Streams a local blob. If it is corrupt, the blob is deleted and the stream fails before its last chunk.
fn read_verified(store: &Store, digest: Digest) -> Option<(u64, Blob)> {
    let (file, bytes) = store.open_local(&digest)?;
    let verifier = store.verifier(digest, bytes);
    // An empty file has no chunk that could fail.
    if bytes == 0 {
        verifier.finish().ok()?;
    }
    let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(file), CHUNK_BYTES);
    let verified = stream::try_unfold((chunks, verifier), |(mut chunks, mut verifier)| async move {
        let Some(chunk) = chunks.next().await else { return io::Result::Ok(None) };
        match &chunk {
            Ok(chunk) => verifier.update(chunk).await.map_err(io::Error::other)?,
            // A bad sector counts as the end of the file, so that verification fails.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => {
                verifier.finish().map_err(io::Error::other)?;
            }
            Err(_) => {}
        }
        Ok(Some((chunk?, (chunks, verifier))))
    });
    Some((bytes, Box::new(StreamReader::new(Box::pin(verified)))))
}

#[cfg(test)]
mod tests {
    use atoll_images::store::StoreConfig;
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn a_corrupt_replica_is_never_read_completely_and_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig { dir: dir.path().into(), ..StoreConfig::default() }).unwrap();
        for (on_disk, is_intact) in [("layer", true), ("lAyer", false), ("lay", false), ("", false)] {
            let digest = store.put_bytes(b"layer").await.unwrap();
            std::fs::write(dir.path().join("blobs/sha256").join(digest.hex()), on_disk).unwrap();

            let is_read = match read_verified(&store, digest) {
                Some((_, mut blob)) => blob.read_to_end(&mut Vec::new()).await.is_ok(),
                None => false,
            };

            assert_eq!((is_read, store.open_local(&digest).is_some()), (is_intact, is_intact), "{on_disk}");
        }
    }
}
