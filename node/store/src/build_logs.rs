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
use atoll_api::ids::NodeId;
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

const CONNECT_DEADLINE: Duration = Duration::from_secs(2);
/// Short, because the handshake requires no real work.
const ANSWER_DEADLINE: Duration = Duration::from_secs(5);
/// A viewer that reads nothing for this long is disconnected. Its node resumes from the last offset.
const STALL_MAX: Duration = Duration::from_secs(60);
/// Retry interval while a build's log does not exist yet, or cannot be reached.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(200);
const MESSAGE_BYTES_MAX: usize = 1024;
const PIECE_BYTES_MAX: usize = 1 << 20;

/// One attempt to build a snapshot. The `Display` form is the build's ID on the building node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildId {
    pub snapshot_id: uuid::Uuid,
    pub attempt: u64,
}

impl fmt::Display for BuildId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.snapshot_id, self.attempt)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reading {
    /// Read the log's current contents.
    Now,
    /// Stream the log until the build finishes, waiting for it to start if necessary.
    Follow,
}

#[derive(Debug, Serialize, Deserialize)]
struct Question {
    build: BuildId,
    from: u64,
    reading: Reading,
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
    fn read(&self, key: SnapshotKey, reading: Reading) -> BoxStream<'static, Bytes>;
}

#[derive(Clone)]
pub struct BuildLogs {
    pub cluster: ClusterGroup,
    pub link: Arc<dyn Link>,
    /// `None` if this node builds no images.
    pub builds: Option<Builds>,
}

type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// Why the log cannot be read now.
enum NoLog {
    /// The building node does not have the log yet, or has discarded it.
    Unknown,
    Unreachable,
}

impl BuildLogSource for BuildLogs {
    fn read(&self, key: SnapshotKey, reading: Reading) -> BoxStream<'static, Bytes> {
        let viewer = Viewer { logs: self.clone(), key, reading, at: None, chunks: None };
        stream::unfold(viewer, |mut viewer| async move { Some((viewer.next().await?, viewer)) }).boxed()
    }
}

impl BuildLogs {
    /// Serves a `BuildLog` stream.
    pub fn serve(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let question = timeout(ANSWER_DEADLINE, read_message(&mut stream, MESSAGE_BYTES_MAX));
            let Question { build, from, reading } = question.await.context("timed out waiting for the request")??;
            let Some(mut chunks) = self.here(build, from, reading) else {
                return Ok(atoll_mesh::stream::answer(&mut stream, &LogResponse::Unknown).await?);
            };
            write_message(&mut stream, &LogResponse::Known).await?;
            loop {
                let chunk = tokio::select! {
                    chunk = chunks.next() => chunk,
                    // A viewer sends nothing after its request, so this read completes only on disconnect.
                    _ = stream.read_u8() => return Ok(()),
                };
                let Some(chunk) = chunk else { break };
                timeout(STALL_MAX, write_piece(&mut stream, &chunk?))
                    .await
                    .context("the peer stopped reading")??;
            }
            write_piece(&mut stream, &[]).await?;
            Ok(stream.shutdown().await?)
        })
    }

    fn here(&self, build: BuildId, from: u64, reading: Reading) -> Option<Chunks> {
        let log: Arc<BuildLog> = self.builds.as_ref()?.log(&build.to_string())?;
        Some(match reading {
            Reading::Now => log.read(from).boxed(),
            Reading::Follow => log.follow(from).boxed(),
        })
    }

    async fn open(&self, node_id: NodeId, question: Question) -> Result<Chunks, NoLog> {
        if node_id == self.link.local_node() {
            let Question { build, from, reading } = question;
            return self.here(build, from, reading).ok_or(NoLog::Unknown);
        }
        let asked = async {
            let mut stream = self.link.open(node_id, StreamHeader::BuildLog, CONNECT_DEADLINE).await.ok()?;
            write_message(&mut stream, &question).await.ok()?;
            let answer = read_message::<_, LogResponse>(&mut stream, MESSAGE_BYTES_MAX).await.ok()?;
            Some((answer, stream))
        };
        match timeout(ANSWER_DEADLINE, asked).await {
            Ok(Some((LogResponse::Known, stream))) => Ok(received(stream)),
            Ok(Some((LogResponse::Unknown, _))) => Err(NoLog::Unknown),
            Ok(None) | Err(_) => Err(NoLog::Unreachable),
        }
    }
}

async fn write_piece(stream: &mut ByteStream, piece: &[u8]) -> io::Result<()> {
    let length = u32::try_from(piece.len()).map_err(io::Error::other)?;
    stream.write_u32(length).await?;
    stream.write_all(piece).await
}

fn received(stream: ByteStream) -> Chunks {
    let pieces = stream::try_unfold(stream, |mut stream| async move {
        let length = stream.read_u32().await? as usize;
        if length == 0 {
            return Ok(None);
        }
        if length > PIECE_BYTES_MAX {
            return Err(io::Error::from(io::ErrorKind::InvalidData));
        }
        let mut piece = vec![0; length];
        stream.read_exact(&mut piece).await?;
        Ok(Some((Bytes::from(piece), stream)))
    });
    pieces.boxed()
}

struct Viewer {
    logs: BuildLogs,
    key: SnapshotKey,
    reading: Reading,
    /// The attempt being read, and how many bytes of it the viewer has.
    at: Option<(u64, u64)>,
    chunks: Option<Chunks>,
}

impl Viewer {
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if let Some(chunks) = &mut self.chunks {
                match chunks.next().await {
                    Some(Ok(bytes)) => {
                        if let Some((_, read)) = &mut self.at {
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
            match self.begin(&record).await {
                Ok(()) => continue,
                Err(_) if self.reading == Reading::Now => return None,
                Err(no_log) if record.state != SnapshotState::Pending && !record.state.is_in_work() => {
                    let said = self.at.is_some_and(|(_, read)| read > 0);
                    return self.last_words(&record, no_log).filter(|_| !said);
                }
                Err(_) => {}
            }
            tokio::select! {
                changed = changes.changed() => changed.ok()?,
                () = tokio::time::sleep(LOOK_AGAIN_AFTER) => {}
            }
        }
    }

    /// Opens the log of the current attempt, from where the viewer left off.
    async fn begin(&mut self, record: &SnapshotRecord) -> Result<(), NoLog> {
        let (Some(worker), false) = (record.worker, record.state == SnapshotState::Pending) else {
            return Err(NoLog::Unknown);
        };
        let from = match self.at {
            Some((attempt, read)) if attempt == record.attempt => read,
            _ => 0,
        };
        let build = BuildId { snapshot_id: record.id, attempt: record.attempt };
        let chunks = self.logs.open(worker, Question { build, from, reading: self.reading }).await?;
        self.at = Some((record.attempt, from));
        self.chunks = Some(chunks);
        Ok(())
    }

    /// Returns a final message for a finished build whose log is unavailable.
    fn last_words(&mut self, record: &SnapshotRecord, no_log: NoLog) -> Option<Bytes> {
        self.reading = Reading::Now;
        let why = match no_log {
            NoLog::Unknown => "the log of this build is not kept any more",
            NoLog::Unreachable => "the node that has the log of this build cannot be reached",
        };
        let reason = record.state.reason().map(|reason| format!("\n{reason}")).unwrap_or_default();
        // The next read finds this stream empty and ends.
        self.chunks = Some(stream::empty().boxed());
        Some(Bytes::from(format!("({why}){reason}\n")))
    }
}
