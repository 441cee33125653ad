//! The openraft transport. RPCs use pooled streams, and each snapshot uses its own stream.

use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::{Link, LinkError};
use atoll_mesh::stream::{GroupName, StreamError, StreamHeader, answer, read_message, write_message};
use futures_util::future::BoxFuture;
use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend, Raft};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::candidacy::Candidacy;
use super::overlap::Overlap;
use super::types::{LogId, Snapshot, SnapshotMeta, TypeConfig, Vote};
use crate::calls::{Caller, MESSAGE_BYTES_MAX, answer_all};
use crate::disk::{Disk, DiskWork, SnapshotFile, SnapshotSink};

const CHUNK_BYTES: usize = 256 * 1024;
/// Append timeout, in heartbeat intervals.
const APPEND_HEARTBEATS_MAX: u32 = 20;
const OPEN_SNAPSHOT_WITHIN: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
enum Question {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<u64>),
}

#[derive(Serialize, Deserialize)]
enum RaftResponse {
    Append(AppendEntriesResponse<u64>),
    Vote(VoteResponse<u64>),
    Stopped(String),
}

/// Sent before the snapshot's bytes.
#[derive(Serialize, Deserialize)]
struct Offer {
    vote: Vote,
    meta: SnapshotMeta,
    bytes_total: u64,
}

#[derive(Serialize, Deserialize)]
enum Taken {
    Vote(Vote),
    Failed(String),
}

/// Carries all of a replica's outgoing Raft traffic, which allows suspending a leader's replication.
#[derive(Clone)]
pub struct GroupNetwork {
    shared: Arc<Shared>,
}

struct Shared {
    link: Arc<dyn Link>,
    group: GroupName,
    caller: Caller,
    work: DiskWork,
    retry_after: Duration,
    overlap: Overlap,
    /// Replication is suspended for leaders up to this term. Zero means that it is not suspended.
    silenced_term: AtomicU64,
}

impl GroupNetwork {
    pub fn new(
        link: Arc<dyn Link>,
        group: GroupName,
        work: DiskWork,
        retry_after: Duration,
        overlap: Overlap,
    ) -> GroupNetwork {
        let caller = Caller::new(Arc::clone(&link), StreamHeader::Raft { group: group.clone() });
        let silenced_term = AtomicU64::new(0);
        GroupNetwork {
            shared: Arc::new(Shared { link, group, caller, work, retry_after, overlap, silenced_term }),
        }
    }

    pub fn silence(&self, term: u64) {
        self.shared.silenced_term.store(term, Ordering::Relaxed);
    }

    pub fn speak(&self) {
        self.silence(0);
    }
}

impl Shared {
    fn may_speak(&self, vote: &Vote) -> Result<(), Unreachable> {
        if vote.leader_id.term > self.silenced_term.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(Unreachable::new(&AnyError::error("this leader has lost contact with its quorum")))
    }
}

impl RaftNetworkFactory<TypeConfig> for GroupNetwork {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &openraft::EmptyNode) -> Peer {
        Peer { shared: Arc::clone(&self.shared), target: NodeId(target), late: None, arrived: None }
    }
}

pub struct Peer {
    shared: Arc<Shared>,
    target: NodeId,
    late: Option<Append>,
    /// The last entry of a slow append that the peer accepted, until it is reported to openraft.
    arrived: Option<LogId>,
}

/// An append in flight. openraft times out after one heartbeat and resends the entries along with newer ones,
/// so a peer with a slower disk or link would never catch up. Instead, the request stays in flight and the
/// next call resumes waiting for it.
struct Append {
    last: LogId,
    /// Never locked. The mutex only makes `Peer` `Sync`, as openraft requires.
    answer: Mutex<BoxFuture<'static, Result<RaftResponse, LinkError>>>,
}

type PeerError<E = std::convert::Infallible> = RPCError<u64, openraft::EmptyNode, E>;

impl Peer {
    async fn ask<E: std::error::Error>(&self, question: Question) -> Result<RaftResponse, PeerError<E>> {
        self.shared.caller.ask(self.target, &question).await.map_err(peer_error)
    }

    fn begin_append(&mut self, last: LogId, rpc: AppendEntriesRequest<TypeConfig>) {
        let (shared, target) = (Arc::clone(&self.shared), self.target);
        let answer = async move {
            let within = shared.retry_after * APPEND_HEARTBEATS_MAX;
            let answer =
                tokio::time::timeout(within, shared.caller.ask(target, &Question::Append(rpc))).await;
            answer.unwrap_or(Err(LinkError::TimedOut(target)))
        };
        self.late = Some(Append { last, answer: Mutex::new(Box::pin(answer)) });
    }

    /// Waits for the append in flight, if any. This method is cancel safe.
    async fn finish_append(&mut self) -> Option<(LogId, Result<RaftResponse, LinkError>)> {
        let answer = self.late.as_mut()?.answer.get_mut().unwrap_or_else(PoisonError::into_inner).await;
        Some((self.late.take()?.last, answer))
    }

    async fn send_snapshot(&self, vote: Vote, snapshot: &Snapshot) -> Result<Taken, StreamError> {
        let header = StreamHeader::RaftSnapshot { group: self.shared.group.clone() };
        let opened = self.shared.link.open(self.target, header, OPEN_SNAPSHOT_WITHIN).await;
        let mut stream = opened.map_err(io::Error::other)?;
        let bytes_total = snapshot.snapshot.bytes_total();
        write_message(&mut stream, &Offer { vote, meta: snapshot.meta.clone(), bytes_total }).await?;
        let mut sent = 0;
        while sent < bytes_total {
            self.shared.may_speak(&vote).map_err(io::Error::other)?;
            let length = CHUNK_BYTES.min(usize::try_from(bytes_total - sent).unwrap_or(CHUNK_BYTES));
            let file = SnapshotFile::clone(&snapshot.snapshot);
            let chunk = self.shared.work.run(move || file.read_at(sent, length)).await?;
            stream.write_all(&chunk).await?;
            sent += length as u64;
        }
        stream.flush().await?;
        read_message(&mut stream, MESSAGE_BYTES_MAX).await
    }
}

impl RaftNetwork<TypeConfig> for Peer {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, PeerError<RaftError<u64>>> {
        let synced = self.shared.overlap.until_synced(rpc.leader_commit).await;
        synced.map_err(|error| Unreachable::new(&error))?;
        self.shared.may_speak(&rpc.vote)?;
        if let Some((last, Ok(RaftResponse::Append(AppendEntriesResponse::Success)))) =
            self.finish_append().await
        {
            self.arrived = Some(last);
        }
        let Some(last) = rpc.entries.last().map(|entry| entry.log_id) else {
            return self.ask(Question::Append(rpc)).await?.of_append();
        };
        // Leases are measured from the start of this call, so the late response must not count for it.
        // Confirm the entries with an empty append instead, which needs no disk I/O on the peer.
        if let Some(arrived) = self.arrived.filter(|id| rpc.entries.iter().any(|entry| entry.log_id == *id)) {
            let probe = AppendEntriesRequest {
                vote: rpc.vote,
                prev_log_id: Some(arrived),
                leader_commit: rpc.leader_commit.min(Some(arrived)),
                entries: Vec::new(),
            };
            let answer = self.ask(Question::Append(probe)).await?;
            self.arrived = None;
            if matches!(answer, RaftResponse::Append(AppendEntriesResponse::Success)) {
                return Ok(AppendEntriesResponse::PartialSuccess(Some(arrived)));
            }
        }
        self.begin_append(last, rpc);
        let (_, answer) = self.finish_append().await.expect("an append is in flight");
        answer.map_err(peer_error)?.of_append()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        _option: RPCOption,
    ) -> Result<VoteResponse<u64>, PeerError<RaftError<u64>>> {
        match self.ask(Question::Vote(rpc)).await? {
            RaftResponse::Vote(answer) => Ok(answer),
            other => Err(other.unexpected()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<TypeConfig, Fatal<u64>>> {
        let cancel = std::pin::pin!(cancel);
        let sent = tokio::select! {
            biased;
            closed = cancel => return Err(StreamingError::Closed(closed)),
            sent = tokio::time::timeout(option.hard_ttl(), self.send_snapshot(vote, &snapshot)) => sent,
        };
        let error = match sent {
            Ok(Ok(Taken::Vote(vote))) => return Ok(SnapshotResponse { vote }),
            Ok(Ok(Taken::Failed(cause))) => StreamError::Io(io::Error::other(cause)),
            Ok(Err(error)) => error,
            Err(_elapsed) => StreamError::Io(io::ErrorKind::TimedOut.into()),
        };
        Err(StreamingError::Unreachable(Unreachable::new(&error)))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(self.shared.retry_after))
    }
}

fn peer_error<E: std::error::Error>(error: LinkError) -> PeerError<E> {
    match error {
        // openraft only backs off for `Unreachable`.
        LinkError::UnknownPeer(_) | LinkError::Unreachable { .. } | LinkError::Refused { .. } => {
            RPCError::Unreachable(Unreachable::new(&error))
        }
        LinkError::TimedOut(_) | LinkError::Broken { .. } => RPCError::Network(NetworkError::new(&error)),
    }
}

impl RaftResponse {
    #[allow(clippy::result_large_err, reason = "openraft requires this type")]
    fn of_append<E: std::error::Error>(self) -> Result<AppendEntriesResponse<u64>, PeerError<E>> {
        match self {
            RaftResponse::Append(answer) => Ok(answer),
            other => Err(other.unexpected()),
        }
    }

    fn unexpected<E: std::error::Error>(self) -> PeerError<E> {
        let cause = match self {
            RaftResponse::Stopped(cause) => format!("the peer's replica has stopped: {cause}"),
            RaftResponse::Append(_) | RaftResponse::Vote(_) => "unexpected response from the peer".to_owned(),
        };
        RPCError::Network(NetworkError::new(&AnyError::error(cause)))
    }
}

pub async fn serve_rpcs(
    raft: &Raft<TypeConfig>,
    candidacy: &Arc<Candidacy>,
    stream: ByteStream,
) -> Result<(), StreamError> {
    answer_all(stream, async |question| match question {
        Question::Append(rpc) => {
            let _listening = candidacy.listen();
            match raft.append_entries(rpc).await {
                Ok(answer) => {
                    if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                        candidacy.heard_leader();
                    }
                    RaftResponse::Append(answer)
                }
                Err(error) => RaftResponse::Stopped(error.to_string()),
            }
        }
        Question::Vote(rpc) => match raft.vote(rpc.clone()).await {
            Ok(answer) => {
                candidacy.has_voted(&rpc, &answer);
                RaftResponse::Vote(answer)
            }
            Err(error) => RaftResponse::Stopped(error.to_string()),
        },
    })
    .await
}

pub async fn serve_snapshot(
    raft: &Raft<TypeConfig>,
    disk: Arc<dyn Disk>,
    work: DiskWork,
    space: String,
    mut stream: ByteStream,
) -> Result<(), StreamError> {
    let offer: Offer = read_message(&mut stream, MESSAGE_BYTES_MAX).await?;
    let mut sink = work.run(move || disk.receive_snapshot(&space)).await?;
    let mut missing = offer.bytes_total;
    while missing > 0 {
        let mut chunk = vec![0; CHUNK_BYTES.min(usize::try_from(missing).unwrap_or(CHUNK_BYTES))];
        stream.read_exact(&mut chunk).await?;
        missing -= chunk.len() as u64;
        sink = work.run(move || append_to(sink, &chunk)).await?;
    }
    let file = work.run(move || sink.finish()).await?;
    let snapshot = Snapshot { meta: offer.meta, snapshot: Box::new(file) };
    let taken = match raft.install_full_snapshot(offer.vote, snapshot).await {
        Ok(answer) => Taken::Vote(answer.vote),
        Err(fatal) => Taken::Failed(fatal.to_string()),
    };
    answer(&mut stream, &taken).await
}

fn append_to(mut sink: Box<dyn SnapshotSink>, bytes: &[u8]) -> io::Result<Box<dyn SnapshotSink>> {
    sink.append(bytes)?;
    Ok(sink)
}
