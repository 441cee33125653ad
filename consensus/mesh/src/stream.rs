//! Framing for streams between nodes: a header that identifies the stream's purpose, then length-prefixed
//! messages.
//!
//! A header is a big-endian `u16` length followed by at most [`HEADER_BYTES_MAX`] bytes in the
//! [`atoll_api::wire`] format. A message has a big-endian `u32` length, and each reader sets its own size
//! limit.

use std::io;
use std::time::Duration;

use atoll_api::access::Target;
use atoll_api::ids::{Generation, NodeId, RegionName, RequestId, SandboxId};
use atoll_api::trace::TraceParent;
use atoll_api::wire::{self, WireError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::dial::IdleTimer;
use crate::link::{Link, LinkError};

pub const HEADER_BYTES_MAX: usize = 1024;
/// The maximum size of a response to [`call`]. Larger payloads are streamed as several messages.
pub const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Identifies a Raft group: the `cluster` group or a region's group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum GroupName {
    Cluster,
    Region(RegionName),
}

/// Raft has a connection of its own, so that heartbeats and appends never queue behind data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StreamClass {
    Raft,
    Bulk,
    /// One of several further connections for streams of the class `Bulk`. See [`Link::open_transfer`].
    Transfer(u8),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StreamHeader {
    /// Raft RPCs for one group. Handled by `consensus`.
    Raft { group: GroupName },
    /// A snapshot of a group's state for a lagging replica. Handled by `consensus`.
    RaftSnapshot { group: GroupName },
    /// Proposals and read-index requests for a group's leader. Handled by `consensus`.
    Propose { group: GroupName },
    /// A tunnel to a sandbox that the receiver owns. The receiver sends one `TunnelResponse`, then raw bytes
    /// follow.
    Tunnel {
        sandbox_id: SandboxId,
        generation: Generation,
        target: Target,
        request_id: RequestId,
        idle_timer: IdleTimer,
        /// The request's trace context, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        trace: Option<TraceParent>,
    },
    /// A control operation to execute in the receiver's region. This and all following variants are handled
    /// by `node`.
    Forward {
        request_id: RequestId,
        /// The caller's trace context.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        trace: Option<TraceParent>,
    },
    /// Looks up a sandbox or token in the receiver's region.
    Locate,
    /// Like `Locate`, but the receiver keeps confirming the result.
    Watch,
    /// Reports liveness and load.
    Heartbeat,
    /// Like `Heartbeat`, but the response includes the other nodes' heartbeats.
    RelayedHeartbeat,
    /// Requests the status of the receiver's region.
    Status,
    /// Asks the receiver to probe a joining node.
    DialBack,
    /// Fetches image blobs from the receiver, or resolves image names there.
    Blob,
    /// Asks the receiver to store a replica of an image.
    Hold,
    /// Streams the log of a running or finished build on the receiver.
    BuildLog,
    /// Asks whether a claim has taken effect on one of the receiver's sandboxes.
    Claim,
    /// Reports the sandboxes that the sender has seen in use.
    Activity,
    /// Asks the receiver for a restore point of a sandbox now.
    #[serde(rename = "Checkpoint")]
    RestorePoint,
    /// Requests the full state of the receiver's region.
    Backup,
    /// Asks the receiver to move its next sandbox to another node.
    Drain,
    /// Passes the trace context for a sandbox that the receiver is about to create.
    Cause,
    /// Subscribes to sandbox events in the receiver's region.
    Events,
    /// Requests the last-use times of sandboxes in the receiver's region.
    LastUses,
    /// Requests the times at which the receiver last saw certain API keys.
    KeyUses,
    /// A request to count the replicas in the receiver's region.
    Replication,
    /// Asks whether the receiver serves the cluster's domain. Sent only while the cluster has one.
    Domain,
    /// Checks the link to the receiver's region.
    RegionProbe,
    /// Requests the keys and memberships that the receiver considers valid.
    AccessList,
    /// Measures the link to the receiver, or requests its diagnostics.
    Diagnostics,
    /// Locks or unlocks a node of the receiver's region for its removal.
    Removal,
    /// Asks whether the receiver shares the sender's backup directory.
    BackupDirectory,
    /// Waits for the receiver's uploads to mounted buckets.
    BucketUploads,
}

impl StreamHeader {
    pub fn class(&self) -> StreamClass {
        match self {
            StreamHeader::Raft { .. }
            | StreamHeader::Propose { .. }
            | StreamHeader::Domain
            | StreamHeader::RegionProbe
            | StreamHeader::Heartbeat
            | StreamHeader::RelayedHeartbeat => StreamClass::Raft,
            StreamHeader::RaftSnapshot { .. }
            | StreamHeader::Tunnel { .. }
            | StreamHeader::Forward { .. }
            | StreamHeader::Locate
            | StreamHeader::Watch
            | StreamHeader::Status
            | StreamHeader::DialBack
            | StreamHeader::Blob
            | StreamHeader::Hold
            | StreamHeader::BuildLog
            | StreamHeader::Claim
            | StreamHeader::Activity
            | StreamHeader::Backup
            | StreamHeader::BackupDirectory
            | StreamHeader::BucketUploads
            | StreamHeader::RestorePoint
            | StreamHeader::Drain
            | StreamHeader::Events
            | StreamHeader::LastUses
            | StreamHeader::KeyUses
            | StreamHeader::AccessList
            | StreamHeader::Replication
            | StreamHeader::Removal
            | StreamHeader::Diagnostics
            | StreamHeader::Cause => StreamClass::Bulk,
        }
    }
}

/// An error from reading or writing a stream.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The peer finished the stream before this message. This is the normal end of an exchange.
    #[error("the stream ended")]
    Ended,
    /// The message could not be decoded, possibly because the peer runs a newer version.
    #[error("{0}")]
    Malformed(#[from] WireError),
    /// The message exceeds the limit of the reader or the framing.
    #[error("{bytes} bytes are more than the {bytes_max} allowed")]
    TooLong { bytes: usize, bytes_max: usize },
    /// The stream or its connection broke.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Encodes a header with its length prefix.
pub fn encode_header(header: &StreamHeader) -> Result<Vec<u8>, StreamError> {
    let body = wire::encode(header)?;
    if body.len() > HEADER_BYTES_MAX {
        return Err(StreamError::TooLong { bytes: body.len(), bytes_max: HEADER_BYTES_MAX });
    }
    let length = u16::try_from(body.len()).expect("HEADER_BYTES_MAX fits in 16 bits");
    Ok([&length.to_be_bytes()[..], &body].concat())
}

/// Decodes the header at the start of `bytes` and returns it with its encoded length. Safe for untrusted
/// input.
pub fn decode_header(bytes: &[u8]) -> Result<(StreamHeader, usize), StreamError> {
    let (length, rest) = bytes.split_first_chunk::<2>().ok_or(StreamError::Ended)?;
    let length = header_length(*length)?;
    let body = rest.get(..length).ok_or(StreamError::Ended)?;
    Ok((wire::decode(body)?, 2 + length))
}

fn header_length(length: [u8; 2]) -> Result<usize, StreamError> {
    let bytes = usize::from(u16::from_be_bytes(length));
    let fits = bytes <= HEADER_BYTES_MAX;
    if fits { Ok(bytes) } else { Err(StreamError::TooLong { bytes, bytes_max: HEADER_BYTES_MAX }) }
}

pub async fn write_header<S>(stream: &mut S, header: &StreamHeader) -> Result<(), StreamError>
where
    S: AsyncWrite + Unpin + ?Sized,
{
    stream.write_all(&encode_header(header)?).await?;
    Ok(stream.flush().await?)
}

pub async fn read_header<S>(stream: &mut S) -> Result<StreamHeader, StreamError>
where
    S: AsyncRead + Unpin + ?Sized,
{
    let mut length = [0; 2];
    stream.read_exact(&mut length).await.map_err(map_eof)?;
    let mut body = vec![0; header_length(length)?];
    stream.read_exact(&mut body).await.map_err(map_eof)?;
    Ok(wire::decode(&body)?)
}

pub async fn write_message<S, T>(stream: &mut S, message: &T) -> Result<(), StreamError>
where
    S: AsyncWrite + Unpin + ?Sized,
    T: Serialize + ?Sized,
{
    let body = wire::encode(&message)?;
    let length = u32::try_from(body.len())
        .map_err(|_| StreamError::TooLong { bytes: body.len(), bytes_max: u32::MAX as usize })?;
    // One write, so that a small message is one packet.
    stream.write_all(&[&length.to_be_bytes()[..], &body].concat()).await?;
    Ok(stream.flush().await?)
}

/// Reads one message of at most `bytes_max`. [`StreamError::Ended`] if the other side finished before it.
pub async fn read_message<S, T>(stream: &mut S, bytes_max: usize) -> Result<T, StreamError>
where
    S: AsyncRead + Unpin + ?Sized,
    T: DeserializeOwned,
{
    let mut length = [0; 4];
    stream.read_exact(&mut length).await.map_err(map_eof)?;
    let length = u32::from_be_bytes(length);
    let bytes = length as usize;
    if bytes > bytes_max {
        return Err(StreamError::TooLong { bytes, bytes_max });
    }
    // Grow the buffer as data arrives instead of trusting the announced length.
    let mut body = Vec::with_capacity(bytes.min(64 * 1024));
    stream.take(u64::from(length)).read_to_end(&mut body).await?;
    if body.len() < bytes {
        return Err(StreamError::Ended);
    }
    Ok(wire::decode(&body)?)
}

fn map_eof(e: io::Error) -> StreamError {
    if e.kind() == io::ErrorKind::UnexpectedEof { StreamError::Ended } else { StreamError::Io(e) }
}

/// Sends one request on a new stream and reads one response, all within `deadline`.
pub async fn call<Req, Resp>(
    link: &dyn Link,
    peer: NodeId,
    header: StreamHeader,
    request: &Req,
    deadline: Duration,
) -> Result<Resp, LinkError>
where
    Req: Serialize + Sync + ?Sized,
    Resp: DeserializeOwned,
{
    let broken = |e: StreamError| LinkError::Broken { peer, cause: e.to_string() };
    let exchange = async {
        let mut stream = link.open(peer, header, deadline).await?;
        write_message(&mut stream, request).await.map_err(broken)?;
        stream.shutdown().await.map_err(|e| broken(e.into()))?;
        read_message(&mut stream, RESPONSE_BYTES_MAX).await.map_err(broken)
    };
    tokio::time::timeout(deadline, exchange).await.unwrap_or(Err(LinkError::TimedOut(peer)))
}

/// Writes a final message and finishes the stream. A stream that is dropped unfinished is reset, and its last
/// writes may be lost.
pub async fn respond<S, T>(stream: &mut S, message: &T) -> Result<(), StreamError>
where
    S: AsyncWrite + Unpin + ?Sized,
    T: Serialize + ?Sized,
{
    write_message(stream, message).await?;
    Ok(stream.shutdown().await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_api::ids::RegionOrdinal;
    use proptest::prelude::*;

    fn tunnel() -> StreamHeader {
        StreamHeader::Tunnel {
            sandbox_id: SandboxId::new(RegionOrdinal::new(3).unwrap(), [7; 14]),
            generation: Generation(9),
            target: Target::Port(3000),
            request_id: RequestId::from_random([1; 16]),
            idle_timer: IdleTimer::Ignore,
            trace: Some(trace()),
        }
    }

    fn trace() -> TraceParent {
        TraceParent { trace_id: [1; 16], span_id: [2; 8], sampled: true }
    }

    #[test]
    fn header_round_trips() {
        let region = GroupName::Region("eu".parse().unwrap());
        for header in [
            tunnel(),
            StreamHeader::Raft { group: GroupName::Cluster },
            StreamHeader::Propose { group: region },
            StreamHeader::Forward { request_id: RequestId::from_random([1; 16]), trace: Some(trace()) },
            StreamHeader::Locate,
            StreamHeader::Heartbeat,
            StreamHeader::RelayedHeartbeat,
            StreamHeader::Blob,
        ] {
            let mut bytes = encode_header(&header).unwrap();
            let length = bytes.len();
            bytes.extend(b"what follows");

            assert_eq!(decode_header(&bytes).unwrap(), (header, length));
        }
    }

    #[test]
    fn restore_point_header_keeps_its_released_name() {
        #[derive(Serialize)]
        enum Released {
            Checkpoint,
        }
        let written = wire::encode(&Released::Checkpoint).unwrap();

        assert_eq!(wire::encode(&StreamHeader::RestorePoint).unwrap(), written);
        assert_eq!(wire::decode::<StreamHeader>(&written).unwrap(), StreamHeader::RestorePoint);
    }

    #[test]
    fn truncated_header_returns_ended() {
        let bytes = encode_header(&tunnel()).unwrap();

        for length in 0..bytes.len() {
            assert!(matches!(decode_header(&bytes[..length]), Err(StreamError::Ended)), "{length}");
        }
    }

    #[test]
    fn oversized_header_is_rejected() {
        let bytes = [(HEADER_BYTES_MAX as u16 + 1).to_be_bytes().as_slice(), &[0; 2000]].concat();

        assert!(matches!(decode_header(&bytes), Err(StreamError::TooLong { bytes: 1025, .. })));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_decode_or_fail(bytes in proptest::collection::vec(any::<u8>(), 0..1200)) {
            let _ = decode_header(&bytes);
            let framed = [&(bytes.len() as u16).to_be_bytes()[..], &bytes].concat();
            if let Ok((header, length)) = decode_header(&framed) {
                prop_assert!(length <= framed.len());
                prop_assert_eq!(decode_header(&encode_header(&header).unwrap()).unwrap().0, header);
            }
        }

        #[test]
        fn a_damaged_header_never_panics(at in 0usize..200, byte: u8) {
            let mut bytes = encode_header(&tunnel()).unwrap();
            let at = at % bytes.len();
            bytes[at] = byte;
            let _ = decode_header(&bytes);
        }
    }

    #[tokio::test]
    async fn messages_are_read_in_order_until_eof() {
        let (mut client, mut server) = crate::memory::pair(64);
        let writer = tokio::spawn(async move {
            write_header(&mut client, &tunnel()).await.unwrap();
            write_message(&mut client, "one").await.unwrap();
            respond(&mut client, &vec![7u8; 10_000]).await.unwrap();
        });

        assert_eq!(read_header(&mut server).await.unwrap(), tunnel());
        assert_eq!(read_message::<_, String>(&mut server, 100).await.unwrap(), "one");
        assert_eq!(read_message::<_, Vec<u8>>(&mut server, 100_000).await.unwrap(), vec![7; 10_000]);
        assert!(matches!(read_message::<_, String>(&mut server, 100).await, Err(StreamError::Ended)));
        writer.await.unwrap();
    }

    #[tokio::test]
    async fn oversized_message_is_rejected_before_reading() {
        let announced = u32::MAX.to_be_bytes();

        let result = read_message::<_, String>(&mut &announced[..], 1000).await;

        assert!(matches!(result, Err(StreamError::TooLong { bytes_max: 1000, .. })));
    }

    #[tokio::test]
    async fn truncated_message_returns_ended() {
        let bytes = [&8u32.to_be_bytes()[..], b"\xa7abc"].concat();

        assert!(matches!(read_message::<_, String>(&mut &bytes[..], 100).await, Err(StreamError::Ended)));
        assert!(matches!(read_message::<_, String>(&mut &bytes[..2], 100).await, Err(StreamError::Ended)));
    }
}
