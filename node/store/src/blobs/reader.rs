//! Reads a blob as one byte stream, resuming from another node if a transfer fails.

use std::io;
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_mesh::dial::ByteStream;
use atoll_runtime::Digest;
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_util::io::StreamReader;
use tracing::info;

use super::peers::{Offer, PeerStores};

/// If a node sends nothing for this long, the transfer switches to another node.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of consecutive failures without progress.
const MAX_FAILURES: u32 = 4;
const CHUNK_BYTES: usize = 128 * 1024;

struct Transfer {
    peers: PeerStores,
    digest: Digest,
    bytes: u64,
    offset: u64,
    source: Source,
    failures: u32,
}

enum Source {
    Offered(Offer),
    Streaming(ByteStream, NodeId),
    /// The transfer was interrupted, and another node must be found.
    Disconnected,
}

/// Reads from byte `from` on: first from `offer`, and from other nodes if that one fails.
pub fn read(
    peers: PeerStores,
    digest: Digest,
    offer: Offer,
    from: u64,
) -> impl AsyncRead + Send + Unpin + use<> {
    let bytes = offer.bytes;
    let transfer =
        Transfer { peers, digest, bytes, offset: from, source: Source::Offered(offer), failures: 0 };
    StreamReader::new(Box::pin(futures_util::stream::unfold(Some(transfer), |transfer| async {
        let mut transfer = transfer?;
        match transfer.next_chunk().await {
            Ok(Some(chunk)) => Some((Ok(chunk), Some(transfer))),
            Ok(None) => None,
            Err(error) => Some((Err(error), None)),
        }
    })))
}

impl Transfer {
    /// Returns the next chunk, or `None` at the end of the blob.
    async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            if self.offset >= self.bytes {
                return Ok(None);
            }
            let (mut stream, peer) = match std::mem::replace(&mut self.source, Source::Disconnected) {
                Source::Streaming(stream, peer) => (stream, peer),
                Source::Offered(offer) => {
                    let peer = offer.peer;
                    match offer.accept(self.offset).await {
                        Ok(stream) => (stream, peer),
                        Err(error) => {
                            self.record_failure(peer, &error)?;
                            continue;
                        }
                    }
                }
                Source::Disconnected => {
                    let found = self.peers.find(self.digest).await;
                    let offer =
                        found.map_err(|_| io::Error::other("no other node has the rest of the blob"))?;
                    if offer.bytes != self.bytes {
                        return Err(io::Error::other("two nodes have blobs of different lengths"));
                    }
                    self.source = Source::Offered(offer);
                    continue;
                }
            };
            let remaining = usize::try_from(self.bytes - self.offset).unwrap_or(usize::MAX);
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES.min(remaining));
            let mut limited = (&mut stream).take(chunk.capacity() as u64);
            match tokio::time::timeout(IDLE_TIMEOUT, limited.read_buf(&mut chunk)).await {
                Ok(Ok(count @ 1..)) => {
                    self.source = Source::Streaming(stream, peer);
                    self.offset += count as u64;
                    self.failures = 0;
                    return Ok(Some(chunk.freeze()));
                }
                Ok(Ok(_)) => self.record_failure(peer, &"unexpected end of stream")?,
                Ok(Err(error)) => self.record_failure(peer, &error)?,
                Err(_) => self.record_failure(peer, &"it timed out")?,
            }
        }
    }

    fn record_failure(&mut self, peer: NodeId, cause: &dyn std::fmt::Display) -> io::Result<()> {
        info!(digest = %self.digest, %peer, at = self.offset, %cause, "blob transfer failed; trying another node");
        self.peers.evict_holder(&self.digest, peer);
        self.failures += 1;
        match self.failures > MAX_FAILURES {
            true => Err(io::Error::other(format!("transfers from {peer} and other nodes failed: {cause}"))),
            false => Ok(()),
        }
    }
}
