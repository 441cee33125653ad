//! Build logs, readable through any node. The node that builds has the log, and others follow it from there.
//!
//! ```text
//!  viewer ─▶ any node ── catalogue: who builds, which attempt? ──▶ that node ── BuildLog stream ──▶ bytes … end
//!               ▲                                                                    │
//!               └── broken off: again from where it was; another attempt: from its beginning ──┘
//! ```
//! A build never waits for a viewer. A build without a name is given up when nobody waits for it (see `catalogue`), so
//! a viewer that leaves must be noticed even while there is no output to send.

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
/// Short, as neither the question nor the answer takes any work.
const ANSWER_DEADLINE: Duration = Duration::from_secs(5);
/// A viewer that reads nothing for this long is disconnected. Its node resumes from where it was.
const STALL_MAX: Duration = Duration::from_secs(60);
/// Retry interval while a build's log does not exist yet, or cannot be reached.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(200);
const MESSAGE_BYTES_MAX: usize = 1024;
const PIECE_BYTES_MAX: usize = 1 << 20;

/// One attempt to build a snapshot. Its text is the build's id on the node that builds.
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
    /// What the log contains now.
    Now,
    /// Everything until the build ends, even if it has not started yet.
    Follow,
}

#[derive(Debug, Serialize, Deserialize)]
struct Question {
    build: BuildId,
    from: u64,
    reading: Reading,
}

/// `Known` is followed by pieces of the log, each as `len: u32 big endian` and `len` bytes. An empty piece marks the
/// end; a stream that ends without one was interrupted.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum LogResponse {
    Known,
    Unknown,
}

/// How the REST door reads build logs.
pub trait BuildLogSource: Send + Sync + 'static {
    /// The log of the newest attempt, and of later ones while it is followed. Dropping it only ends the reading.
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
    /// Its node does not have it yet, or no longer.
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
    /// The answering side of a `BuildLog` stream.
    pub fn serve(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let question = timeout(ANSWER_DEADLINE, read_message(&mut stream, MESSAGE_BYTES_MAX));
            let Question { build, from, reading } = question.await.context("no question came")??;
            let Some(mut chunks) = self.here(build, from, reading) else {
                return Ok(atoll_mesh::stream::answer(&mut stream, &LogResponse::Unknown).await?);
            };
            write_message(&mut stream, &LogResponse::Known).await?;
            loop {
                let chunk = tokio::select! {
                    chunk = chunks.next() => chunk,
                    // A viewer sends nothing after its question, so this is the end of the stream.
                    _ = stream.read_u8() => return Ok(()),
                };
                let Some(chunk) = chunk else { break };
                timeout(STALL_MAX, write_piece(&mut stream, &chunk?))
                    .await
                    .context("a peer takes no more")??;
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
                        debug!(snapshot = self.key.name, %error, "a build's log broke off");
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

    /// The last output for a viewer if the build has ended and its log is not available.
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
