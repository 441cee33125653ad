//! Serves build logs through any node.
//!
//! The log is stored on the building node. Other nodes find that node and the current attempt in the
//! catalogue, and read the log over a `BuildLog` stream. An interrupted stream resumes from its last offset,
//! and a new attempt is read from the start.
//!
//! Viewers never apply backpressure to a build. An unnamed build is abandoned when it has no waiters (see
//! `catalogue`), so a viewer's disconnect must be detected even when there is no output to send.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use anyhow::Context;
use atoll_api::ids::{NodeId, SnapshotId};
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{SnapshotKey, SnapshotRecord, SnapshotState};
use atoll_images::build::{BuildLog, Builds};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, read_message, write_message};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tracing::debug;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Short, because the handshake requires no real work.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A viewer that reads nothing for this long is disconnected. Its node resumes from the last offset.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Retry interval while a build's log does not exist yet, or cannot be reached.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const MAX_MESSAGE_BYTES: usize = 1024;
const MAX_FRAME_BYTES: usize = 1 << 20;

/// One attempt to build a snapshot. The `Display` form is the build's ID on the building node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildId {
    pub snapshot_id: SnapshotId,
    pub attempt: u64,
}

impl fmt::Display for BuildId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.snapshot_id, self.attempt)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogReadMode {
    /// Read the log's current contents.
    Now,
    /// Stream the log until the build finishes, waiting for it to start if necessary.
    Follow,
}

#[derive(Debug, Serialize, Deserialize)]
struct LogRequest {
    build: BuildId,
    from: u64,
    reading: LogReadMode,
}

/// `Known` is followed by log frames, each a big-endian `u32` length and that many bytes. An empty frame
/// marks the end; a stream that closes without one was interrupted.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum LogResponse {
    Known,
    Unknown,
}

/// The interface through which the REST API reads build logs.
pub trait BuildLogSource: Send + Sync + 'static {
    /// Streams the log of the latest attempt and, when following, of later attempts. Dropping the stream only
    /// stops reading.
    fn read(&self, key: SnapshotKey, reading: LogReadMode) -> BoxStream<'static, Bytes>;
}

#[derive(Clone)]
pub struct BuildLogs {
    pub(crate) cluster: ClusterGroup,
    pub(crate) link: Arc<dyn Link>,
    /// `None` if this node builds no images.
    pub(crate) builds: Option<Builds>,
}

type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// Why the log cannot be read now.
enum LogUnavailable {
    /// The building node does not have the log yet, or has discarded it.
    Unknown,
    Unreachable,
}

impl BuildLogSource for BuildLogs {
    fn read(&self, key: SnapshotKey, reading: LogReadMode) -> BoxStream<'static, Bytes> {
        let viewer = Viewer { logs: self.clone(), key, reading, position: None, chunks: None };
        stream::unfold(viewer, |mut viewer| async move { Some((viewer.next().await?, viewer)) }).boxed()
    }
}

impl BuildLogs {
    pub fn new(cluster: ClusterGroup, link: Arc<dyn Link>, builds: Option<Builds>) -> BuildLogs {
        BuildLogs { cluster, link, builds }
    }

    /// Serves a `BuildLog` stream.
    pub fn serve(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let request = timeout(HANDSHAKE_TIMEOUT, read_message(&mut stream, MAX_MESSAGE_BYTES));
            let LogRequest { build, from, reading } =
                request.await.context("timed out waiting for the request")??;
            let Some(mut chunks) = self.open_local(build, from, reading) else {
                return Ok(atoll_mesh::stream::respond(&mut stream, &LogResponse::Unknown).await?);
            };
            write_message(&mut stream, &LogResponse::Known).await?;
            loop {
                let chunk = tokio::select! {
                    chunk = chunks.next() => chunk,
                    // A viewer sends nothing after its request, so this read completes only on disconnect.
                    _ = stream.read_u8() => return Ok(()),
                };
                let Some(chunk) = chunk else { break };
                timeout(STALL_TIMEOUT, write_frame(&mut stream, &chunk?))
                    .await
                    .context("the peer stopped reading")??;
            }
            write_frame(&mut stream, &[]).await?;
            Ok(stream.shutdown().await?)
        })
    }

    fn open_local(&self, build: BuildId, from: u64, reading: LogReadMode) -> Option<Chunks> {
        let log: Arc<BuildLog> = self.builds.as_ref()?.log(&build.to_string())?;
        Some(match reading {
            LogReadMode::Now => log.read(from).boxed(),
            LogReadMode::Follow => log.follow(from).boxed(),
        })
    }

    async fn open(&self, node_id: NodeId, request: LogRequest) -> Result<Chunks, LogUnavailable> {
        if node_id == self.link.local_node() {
            let LogRequest { build, from, reading } = request;
            return self.open_local(build, from, reading).ok_or(LogUnavailable::Unknown);
        }
        let handshake = async {
            let mut stream = self.link.open(node_id, StreamHeader::BuildLog, CONNECT_TIMEOUT).await.ok()?;
            write_message(&mut stream, &request).await.ok()?;
            let response = read_message::<_, LogResponse>(&mut stream, MAX_MESSAGE_BYTES).await.ok()?;
            Some((response, stream))
        };
        match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Some((LogResponse::Known, stream))) => Ok(read_frames(stream)),
            Ok(Some((LogResponse::Unknown, _))) => Err(LogUnavailable::Unknown),
            Ok(None) | Err(_) => Err(LogUnavailable::Unreachable),
        }
    }
}

async fn write_frame(stream: &mut ByteStream, frame: &[u8]) -> io::Result<()> {
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    stream.write_u32(length).await?;
    stream.write_all(frame).await
}

fn read_frames(stream: ByteStream) -> Chunks {
    let frames = stream::try_unfold(stream, |mut stream| async move {
        let length = stream.read_u32().await? as usize;
        if length == 0 {
            return Ok(None);
        }
        if length > MAX_FRAME_BYTES {
            return Err(io::Error::from(io::ErrorKind::InvalidData));
        }
        let mut frame = vec![0; length];
        stream.read_exact(&mut frame).await?;
        Ok(Some((Bytes::from(frame), stream)))
    });
    frames.boxed()
}

struct Viewer {
    logs: BuildLogs,
    key: SnapshotKey,
    reading: LogReadMode,
    /// The build attempt being read, and the number of bytes already sent to the client.
    position: Option<(u64, u64)>,
    chunks: Option<Chunks>,
}

impl Viewer {
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if let Some(chunks) = &mut self.chunks {
                match chunks.next().await {
                    Some(Ok(bytes)) => {
                        if let Some((_, read)) = &mut self.position {
                            *read += bytes.len() as u64;
                        }
                        return Some(bytes);
                    }
                    Some(Err(error)) => {
                        debug!(snapshot = self.key.name, %error, "build log stream interrupted");
                        self.chunks = None;
                    }
                    None => return None,
                }
            }
            let mut changes = self.logs.cluster.changes();
            changes.borrow_and_update();
            let record = self.logs.cluster.read(|state| state.snapshot_by_key(&self.key).cloned())?;
            match self.open_attempt(&record).await {
                Ok(()) => continue,
                Err(_) if self.reading == LogReadMode::Now => return None,
                Err(cause) if record.state != SnapshotState::Pending && !record.state.is_in_progress() => {
                    let has_output = self.position.is_some_and(|(_, read)| read > 0);
                    return self.unavailable_message(&record, cause).filter(|_| !has_output);
                }
                Err(_) => {}
            }
            tokio::select! {
                changed = changes.changed() => changed.ok()?,
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    /// Opens the log of the current attempt, from where the viewer left off.
    async fn open_attempt(&mut self, record: &SnapshotRecord) -> Result<(), LogUnavailable> {
        let (Some(worker), false) = (record.worker, record.state == SnapshotState::Pending) else {
            return Err(LogUnavailable::Unknown);
        };
        let from = match self.position {
            Some((attempt, read)) if attempt == record.attempt => read,
            _ => 0,
        };
        let build = BuildId { snapshot_id: record.id, attempt: record.attempt };
        let chunks = self.logs.open(worker, LogRequest { build, from, reading: self.reading }).await?;
        self.position = Some((record.attempt, from));
        self.chunks = Some(chunks);
        Ok(())
    }

    /// Returns a final message for a finished build whose log is unavailable.
    fn unavailable_message(&mut self, record: &SnapshotRecord, cause: LogUnavailable) -> Option<Bytes> {
        self.reading = LogReadMode::Now;
        let message = match cause {
            LogUnavailable::Unknown => "this build's log is no longer available",
            LogUnavailable::Unreachable => "the node that has the log of this build cannot be reached",
        };
        let reason = record.state.reason().map(|reason| format!("\n{reason}")).unwrap_or_default();
        // The next read finds this stream empty and ends.
        self.chunks = Some(stream::empty().boxed());
        Some(Bytes::from(format!("({message}){reason}\n")))
    }
}
