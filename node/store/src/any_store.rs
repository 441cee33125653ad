//! Reads blobs from the local store, falling back to peers.

use async_trait::async_trait;
use atoll_images::store::Store;
use atoll_runtime::Digest;
use tokio::io::AsyncRead;

use crate::blobs::PeerStores;

pub type Blob = Box<dyn AsyncRead + Send + Unpin>;

#[async_trait]
pub trait Blobs: Send + Sync + 'static {
    /// Returns a blob's length and content, or `None` if no reachable node has it.
    async fn read(&self, digest: Digest) -> Option<(u64, Blob)>;
}

pub struct AnyStore {
    pub store: Store,
    pub peers: PeerStores,
}

#[async_trait]
impl Blobs for AnyStore {
    async fn read(&self, digest: Digest) -> Option<(u64, Blob)> {
        if let Some((file, bytes)) = self.store.open_local(&digest) {
            return Some((bytes, Box::new(tokio::fs::File::from_std(file))));
        }
        let (bytes, blob) = self.peers.read(digest, 0).await.ok()?;
        Some((bytes, Box::new(blob)))
    }
}
