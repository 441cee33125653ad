//! The transport interface between nodes, implemented by the QUIC endpoint and by the simulated test network.

use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::NodeId;

use crate::dial::ByteStream;
use crate::stream::StreamHeader;

#[async_trait]
pub trait Link: Send + Sync + 'static {
    fn local_node(&self) -> NodeId;

    /// Opens a stream to a peer and sends its header, within `deadline`. A stream to the local node bypasses
    /// the network.
    ///
    /// Shutting a stream down finishes its write half and delivers all written data. Dropping it without a
    /// shutdown resets it: the peer reads an error instead of EOF and may miss the last writes.
    async fn open(
        &self,
        peer: NodeId,
        header: StreamHeader,
        deadline: Duration,
    ) -> Result<ByteStream, LinkError>;

    /// Like `open`, for a stream of the class `Bulk` that may carry much data. If possible, the stream gets a congestion
    /// window that it does not share with interactive streams.
    async fn open_transfer(
        &self,
        peer: NodeId,
        header: StreamHeader,
        deadline: Duration,
    ) -> Result<ByteStream, LinkError> {
        self.open(peer, header, deadline).await
    }

    /// Returns whether the peer is connected, and so far away that users notice each round trip.
    fn is_distant(&self, _peer: NodeId) -> bool {
        false
    }
}

/// Handles inbound streams, each in its own task. Finish a stream with [`crate::stream::respond`] or a
/// shutdown, because dropping it resets it.
#[async_trait]
pub trait StreamHandler: Send + Sync + 'static {
    async fn handle(&self, peer: NodeId, header: StreamHeader, stream: ByteStream);
}

/// The payload of a stream's I/O error if the whole connection to the peer was lost.
#[derive(Debug, thiserror::Error)]
#[error("connection lost: {0}")]
pub struct ConnectionLost(pub String);

impl ConnectionLost {
    pub fn is_cause_of(error: &std::io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<ConnectionLost>())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// No address is known for the peer.
    #[error("no address known for node {0}")]
    UnknownPeer(NodeId),
    /// The peer did not respond or refused the connection. Retry with backoff.
    #[error("node {peer} cannot be reached: {cause}")]
    Unreachable { peer: NodeId, cause: String },
    /// The connection was rejected, by the peer or by this node.
    #[error("refused by node {peer}: {cause}")]
    Refused { peer: NodeId, kind: RefusalKind, cause: String },
    #[error("node {0} did not respond in time")]
    TimedOut(NodeId),
    /// An established stream broke.
    #[error("stream to node {peer} broke: {cause}")]
    Broken { peer: NodeId, cause: String },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalKind {
    /// The peer does not consider this node a cluster member. Its replica may lag behind the join.
    NotAMember,
    /// The peer has applied this node's removal, which is permanent.
    Removed,
    Other,
}
