//! The interface through which a store reads from other nodes and from the replica bucket.

use async_trait::async_trait;
use atoll_runtime::Digest;
use tokio::io::AsyncRead;

use super::StoreError;
use super::names::NameRecord;

/// The other nodes' stores.
#[async_trait]
pub trait Peers: Send + Sync + 'static {
    /// Fetches a blob or manifest from any node that has it, from byte `from` on. Its content is not verified yet.
    async fn blob(&self, digest: &Digest, from: u64) -> Option<PeerBlob>;
    /// Like [`Peers::blob`], but reads from the replica bucket. Used for blobs that have no registry and that no
    /// node delivered completely. Returns `Unreachable` if a retry may succeed.
    async fn bucket_blob(&self, _digest: &Digest, _from: u64) -> Result<Option<PeerBlob>, StoreError> {
        Ok(None)
    }
    /// Returns those of `blobs` that the registry `host` has recently served to another node.
    async fn served_by(&self, _host: &str, _blobs: &[Digest]) -> Vec<Digest> {
        Vec::new()
    }
    /// Returns the latest record of a name, which may be a tombstone.
    async fn name(&self, name: &str) -> Option<NameRecord>;
}

/// A blob streamed from another node.
pub struct PeerBlob {
    /// Length of the whole blob.
    pub bytes: u64,
    /// Where `content` begins: at the requested byte, or at 0 if the blob is shorter than that.
    pub from: u64,
    pub content: Box<dyn AsyncRead + Send + Unpin>,
}
