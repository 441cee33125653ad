//! The openraft transport. RPCs use pooled streams, and each snapshot uses its own stream.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::{Link, LinkError};
use atoll_mesh::stream::{GroupName, StreamError, StreamHeader, read_message, respond, write_message};
use futures_util::future::BoxFuture;
use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend, Raft, RaftMetrics, ServerState};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::Instant;

use super::contact::Contacts;
use super::election::ElectionTrigger;
use super::learner_delay::{LearnerDelay, can_wait};
use super::log::LogStore;
use super::pacer::Pacer;
use super::parallel_sync::ParallelSync;
use super::types::{Entry, LeaderId, LogId, Snapshot, SnapshotMeta, TypeConfig, Vote};
use crate::disk::{Disk, DiskExecutor, SnapshotFile, SnapshotSink};
use crate::rpc::{MESSAGE_BYTES_MAX, RpcClient, serve_requests};

#[cfg(test)]
mod tests;

const CHUNK_BYTES: usize = 256 * 1024;
/// Append timeout, in heartbeat intervals.
const APPEND_HEARTBEATS_MAX: u32 = 20;
const SNAPSHOT_OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Learners start no elections, so their heartbeats only repeat the commit index in case they have restarted.
const LEARNER_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1_400);
/// A voter that has been silent for this many heartbeat intervals gets a keepalive. Heartbeats are 1.5 intervals apart.
const KEEPALIVE_AFTER_HEARTBEATS: u32 = 2;
/// Learners need keepalives only so that their requests keep waiting for the leader.
const LEARNER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Keepalive timeout, in heartbeat intervals.
const KEEPALIVE_HEARTBEATS_MAX: u32 = 10;

type Metrics = watch::Receiver<RaftMetrics<u64, openraft::EmptyNode>>;

#[derive(Serialize, Deserialize)]
enum RaftRequest {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<u64>),
    /// An append after which the next heartbeat may be late.
    IdleAppend {
        rpc: AppendEntriesRequest<TypeConfig>,
        heartbeat_delay_ms: u16,
    },
    /// See [`super::contact`].
    Keepalive(LeaderId),
    /// See [`super::pre_vote`].
    PreVote {
        candidate: u64,
    },
}

impl RaftRequest {
    /// Returns the leader or candidate that the request names as its sender.
    fn sender(&self) -> LeaderId {
        match self {
            RaftRequest::Append(rpc) | RaftRequest::IdleAppend { rpc, .. } => rpc.vote.leader_id,
            RaftRequest::Vote(rpc) => rpc.vote.leader_id,
            RaftRequest::Keepalive(leader) => *leader,
            RaftRequest::PreVote { candidate } => LeaderId::new(0, *candidate),
        }
    }
}

#[derive(Serialize, Deserialize)]
enum RaftResponse {
    Append(AppendEntriesResponse<u64>),
    Vote(VoteResponse<u64>),
    Stopped(String),
    Keepalive { is_accepted: bool },
    PreVote { is_granted: bool },
}

/// Sent before the snapshot's bytes.
#[derive(Serialize, Deserialize)]
struct SnapshotHeader {
    vote: Vote,
    meta: SnapshotMeta,
    bytes_total: u64,
}

#[derive(Serialize, Deserialize)]
enum InstallResult {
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
    client: RpcClient,
    executor: DiskExecutor,
    retry_after: Duration,
    parallel_sync: ParallelSync,
    pacer: Arc<Pacer>,
    learner_delay: LearnerDelay,
    /// Replication is suspended for leaders up to this term. Zero means that it is not suspended.
    suspended_term: AtomicU64,
    metrics: OnceLock<Metrics>,
    contacts: Mutex<Contacts>,
}

impl GroupNetwork {
    pub fn new(
        link: Arc<dyn Link>,
        group: GroupName,
        executor: DiskExecutor,
        retry_after: Duration,
        parallel_sync: ParallelSync,
        pacer: Arc<Pacer>,
    ) -> GroupNetwork {
        let client = RpcClient::new(Arc::clone(&link), StreamHeader::Raft { group: group.clone() });
        let suspended_term = AtomicU64::new(0);
        GroupNetwork {
            shared: Arc::new(Shared {
                link,
                group,
                client,
                executor,
                retry_after,
                parallel_sync,
                pacer,
                learner_delay: LearnerDelay::new(retry_after),
                suspended_term,
                metrics: OnceLock::new(),
                contacts: Mutex::default(),
            }),
        }
    }

    /// Provides the replica's metrics, which exist only after the network does.
    pub fn observe(&self, metrics: Metrics) {
        self.shared.metrics.get_or_init(|| metrics);
    }

    pub fn expedite(&self, node: NodeId) {
        self.shared.learner_delay.expedite(node);
    }

    pub fn suspend(&self, term: u64) {
        self.shared.suspended_term.store(term, Ordering::Relaxed);
    }

    pub fn resume(&self) {
        self.suspend(0);
    }

    /// Returns when a quorum last accepted this replica as its leader, or `None` if it is not the leader.
    pub fn quorum_at(&self, now: Instant) -> Option<Instant> {
        let metrics = self.shared.metrics.get()?.borrow();
        if metrics.state != ServerState::Leader {
            return None;
        }
        let voter_sets = metrics.membership_config.membership().get_joint_config();
        self.shared.contacts.lock().quorum_at(metrics.vote.leader_id, voter_sets, now)
    }

    /// Returns the voters, as two sets during a membership change.
    pub fn voter_sets(&self) -> Vec<BTreeSet<u64>> {
        let Some(metrics) = self.shared.metrics.get().map(Metrics::borrow) else { return Vec::new() };
        metrics.membership_config.membership().get_joint_config().clone()
    }

    /// Returns whether the peer confirms that it has no leader.
    pub async fn request_pre_vote(&self, candidate: u64, peer: u64) -> bool {
        let response = self.shared.client.call(NodeId(peer), &RaftRequest::PreVote { candidate }).await;
        matches!(response, Ok(RaftResponse::PreVote { is_granted: true }))
    }

    /// Sends a keepalive to each peer whose response to a heartbeat is overdue, if this replica is the leader.
    pub fn send_keepalives(&self, now: Instant) {
        let shared = &self.shared;
        let Some(metrics) = shared.metrics.get().map(Metrics::borrow) else { return };
        if metrics.state != ServerState::Leader || shared.check_not_suspended(&metrics.vote).is_err() {
            return;
        }
        let (leader, membership) = (metrics.vote.leader_id, metrics.membership_config.membership());
        let interval = shared.retry_after * KEEPALIVE_AFTER_HEARTBEATS
            + shared.pacer.heartbeat_delay().unwrap_or_default();
        let voters = membership.voter_ids().map(|voter| (voter, interval));
        let learners =
            membership.learner_ids().map(|learner| (learner, interval.max(LEARNER_KEEPALIVE_INTERVAL)));
        let mut contacts = shared.contacts.lock();
        for (peer, interval) in voters.chain(learners) {
            if contacts.begin_keepalive(leader, peer, interval, now) {
                // The task has a timeout.
                tokio::spawn(Arc::clone(shared).send_keepalive(leader, peer));
            }
        }
    }
}

impl Shared {
    async fn send_keepalive(self: Arc<Shared>, leader: LeaderId, peer: u64) {
        // A stalled log does not grow, so the group would otherwise seem idle.
        if self.is_voter(NodeId(peer)) {
            self.pacer.activate();
        }
        let (request, sent_at) = (RaftRequest::Keepalive(leader), Instant::now());
        let deadline = self.retry_after * KEEPALIVE_HEARTBEATS_MAX;
        let response = tokio::time::timeout(deadline, self.client.call(NodeId(peer), &request)).await;
        let is_accepted = matches!(response, Ok(Ok(RaftResponse::Keepalive { is_accepted: true })));
        self.contacts.lock().finish_keepalive(leader, peer, is_accepted.then_some(sent_at));
    }

    fn append_request(&self, rpc: AppendEntriesRequest<TypeConfig>) -> RaftRequest {
        let Some(delay) = self.pacer.heartbeat_delay() else { return RaftRequest::Append(rpc) };
        RaftRequest::IdleAppend {
            rpc,
            heartbeat_delay_ms: u16::try_from(delay.as_millis()).unwrap_or(u16::MAX),
        }
    }

    fn is_voter(&self, node: NodeId) -> bool {
        self.metrics
            .get()
            .map(Metrics::borrow)
            .is_some_and(|metrics| metrics.membership_config.voter_ids().any(|voter| voter == node.0))
    }

    /// Returns whether `node` is a learner and the log ends at `last`. The second condition rules out metrics
    /// that predate the node's promotion.
    fn is_learner_at(&self, node: NodeId, last: LogId) -> bool {
        self.metrics.get().map(Metrics::borrow).is_some_and(|metrics| {
            metrics.last_log_index == Some(last.index)
                && metrics.membership_config.voter_ids().all(|voter| voter != node.0)
        })
    }

    /// The `cluster` group is exempt, because its writes are rare and every node uses them.
    fn may_delay(&self, node: NodeId, entries: &[Entry]) -> bool {
        matches!(self.group, GroupName::Region(_))
            && !self.is_voter(node)
            && self.metrics.get().is_some_and(|metrics| can_wait(entries, &metrics.borrow()))
    }

    fn check_not_suspended(&self, vote: &Vote) -> Result<(), Unreachable> {
        if vote.leader_id.term > self.suspended_term.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(Unreachable::new(&AnyError::error("this leader has lost contact with its quorum")))
    }
}

impl RaftNetworkFactory<TypeConfig> for GroupNetwork {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &openraft::EmptyNode) -> Peer {
        Peer {
            shared: Arc::clone(&self.shared),
            target: NodeId(target),
            in_flight: None,
            acknowledged: None,
            last_heartbeat: None,
        }
    }
}

pub struct Peer {
    shared: Arc<Shared>,
    target: NodeId,
    in_flight: Option<Append>,
    /// The last entry of a slow append that the peer accepted, until it is reported to openraft.
    acknowledged: Option<LogId>,
    /// The commit index and time of the last heartbeat, if the peer accepted it and had no later entries.
    last_heartbeat: Option<(LogId, Instant)>,
}

/// An append in flight. openraft times out after one heartbeat and resends the entries along with newer ones,
/// so a peer with a slower disk or link would never catch up. Instead, the request stays in flight and the
/// next call resumes waiting for it.
struct Append {
    last: LogId,
    /// Never locked. The mutex only makes `Peer` `Sync`, as openraft requires.
    response: Mutex<BoxFuture<'static, Result<RaftResponse, LinkError>>>,
}

type PeerError<E = std::convert::Infallible> = RPCError<u64, openraft::EmptyNode, E>;

impl Peer {
    async fn call<E: std::error::Error>(&self, request: RaftRequest) -> Result<RaftResponse, PeerError<E>> {
        self.shared.client.call(self.target, &request).await.map_err(peer_error)
    }

    async fn append(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<u64>, PeerError<RaftError<u64>>> {
        let synced = self.shared.parallel_sync.wait_until_synced(rpc.leader_commit).await;
        synced.map_err(|error| Unreachable::new(&error))?;
        self.shared.check_not_suspended(&rpc.vote)?;
        if let Some((last, Ok(RaftResponse::Append(AppendEntriesResponse::Success)))) =
            self.finish_append().await
        {
            self.acknowledged = Some(last);
        }
        let Some(last) = rpc.entries.last().map(|entry| entry.log_id) else {
            return self.heartbeat(rpc).await;
        };
        // Leases are measured from the start of this call, so the late response must not count for it.
        // Confirm the entries with an empty append instead, which needs no disk I/O on the peer.
        if let Some(acknowledged) =
            self.acknowledged.filter(|id| rpc.entries.iter().any(|entry| entry.log_id == *id))
        {
            let probe = AppendEntriesRequest {
                vote: rpc.vote,
                prev_log_id: Some(acknowledged),
                leader_commit: rpc.leader_commit.min(Some(acknowledged)),
                entries: Vec::new(),
            };
            let response = self.call(self.shared.append_request(probe)).await?;
            self.acknowledged = None;
            if matches!(response, RaftResponse::Append(AppendEntriesResponse::Success)) {
                return Ok(AppendEntriesResponse::PartialSuccess(Some(acknowledged)));
            }
        }
        if self.shared.may_delay(self.target, &rpc.entries) {
            self.shared.learner_delay.wait(self.target).await;
        }
        self.begin_append(last, rpc);
        let (_, response) = self.finish_append().await.expect("an append is in flight");
        response.map_err(peer_error)?.into_append()
    }

    /// Sends an empty append, unless it would tell a learner nothing new. No quorum includes a learner, so
    /// repeating its last response extends no lease.
    async fn heartbeat(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendEntriesResponse<u64>, PeerError<RaftError<u64>>> {
        let committed = rpc.leader_commit.filter(|_| rpc.leader_commit == rpc.prev_log_id);
        if let Some((known, at)) = self.last_heartbeat
            && committed == Some(known)
            && at.elapsed() < LEARNER_HEARTBEAT_INTERVAL
            && self.shared.is_learner_at(self.target, known)
        {
            return Ok(AppendEntriesResponse::Success);
        }
        self.last_heartbeat = None;
        let response = self.call(self.shared.append_request(rpc)).await?;
        if matches!(response, RaftResponse::Append(AppendEntriesResponse::Success)) {
            self.last_heartbeat = committed.map(|committed| (committed, Instant::now()));
        }
        response.into_append()
    }

    fn begin_append(&mut self, last: LogId, rpc: AppendEntriesRequest<TypeConfig>) {
        let (shared, target) = (Arc::clone(&self.shared), self.target);
        let response = async move {
            let request = shared.append_request(rpc);
            let deadline = shared.retry_after * APPEND_HEARTBEATS_MAX;
            let response = tokio::time::timeout(deadline, shared.client.call(target, &request)).await;
            response.unwrap_or(Err(LinkError::TimedOut(target)))
        };
        self.in_flight = Some(Append { last, response: Mutex::new(Box::pin(response)) });
    }

    /// Waits for the append in flight, if any. This method is cancel safe.
    async fn finish_append(&mut self) -> Option<(LogId, Result<RaftResponse, LinkError>)> {
        let response = self.in_flight.as_mut()?.response.get_mut().await;
        Some((self.in_flight.take()?.last, response))
    }

    async fn send_snapshot(&self, vote: Vote, snapshot: &Snapshot) -> Result<InstallResult, StreamError> {
        let header = StreamHeader::RaftSnapshot { group: self.shared.group.clone() };
        let opened = self.shared.link.open(self.target, header, SNAPSHOT_OPEN_TIMEOUT).await;
        let mut stream = opened.map_err(io::Error::other)?;
        let bytes_total = snapshot.snapshot.bytes_total();
        write_message(&mut stream, &SnapshotHeader { vote, meta: snapshot.meta.clone(), bytes_total })
            .await?;
        let mut sent = 0;
        while sent < bytes_total {
            self.shared.check_not_suspended(&vote).map_err(io::Error::other)?;
            let length = CHUNK_BYTES.min(usize::try_from(bytes_total - sent).unwrap_or(CHUNK_BYTES));
            let file = SnapshotFile::clone(&snapshot.snapshot);
            let chunk = self.shared.executor.run(move || file.read_at(sent, length)).await?;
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
        let shared = Arc::clone(&self.shared);
        let mut pending = shared.pacer.begin_append();
        // No election depends on a learner.
        if !shared.is_voter(self.target) {
            pending.succeed();
        }
        let (leader, sent_at) = (rpc.vote.leader_id, Instant::now());
        let response = self.append(rpc).await?;
        pending.succeed();
        if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
            shared.contacts.lock().record_append(leader, self.target.0, sent_at);
        }
        Ok(response)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        _option: RPCOption,
    ) -> Result<VoteResponse<u64>, PeerError<RaftError<u64>>> {
        match self.call(RaftRequest::Vote(rpc)).await? {
            RaftResponse::Vote(response) => Ok(response),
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
            Ok(Ok(InstallResult::Vote(vote))) => return Ok(SnapshotResponse { vote }),
            Ok(Ok(InstallResult::Failed(cause))) => StreamError::Io(io::Error::other(cause)),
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
    fn into_append<E: std::error::Error>(self) -> Result<AppendEntriesResponse<u64>, PeerError<E>> {
        match self {
            RaftResponse::Append(response) => Ok(response),
            other => Err(other.unexpected()),
        }
    }

    fn unexpected<E: std::error::Error>(self) -> PeerError<E> {
        let cause = match self {
            RaftResponse::Stopped(cause) => format!("the peer's replica has stopped: {cause}"),
            RaftResponse::Append(_)
            | RaftResponse::Vote(_)
            | RaftResponse::Keepalive { .. }
            | RaftResponse::PreVote { .. } => "unexpected response from the peer".to_owned(),
        };
        RPCError::Network(NetworkError::new(&AnyError::error(cause)))
    }
}

/// Raft messages are never relayed, so their sender must be the peer that the mesh authenticated.
fn check_sender(sender: LeaderId, peer: NodeId) -> Result<(), String> {
    let sender = NodeId(sender.node_id);
    if sender == peer {
        return Ok(());
    }
    tracing::warn!(%peer, %sender, "rejected a Raft message that names another sender");
    Err(format!("node {peer} may not send messages as node {sender}"))
}

pub async fn serve_rpcs(
    raft: &Raft<TypeConfig>,
    election: &Arc<ElectionTrigger>,
    log: &LogStore,
    peer: NodeId,
    stream: ByteStream,
) -> Result<(), StreamError> {
    serve_requests(stream, |request| serve_request(raft, election, log, peer, request)).await
}

async fn serve_request(
    raft: &Raft<TypeConfig>,
    election: &Arc<ElectionTrigger>,
    log: &LogStore,
    peer: NodeId,
    request: RaftRequest,
) -> RaftResponse {
    if let Err(cause) = check_sender(request.sender(), peer) {
        return RaftResponse::Stopped(cause);
    }
    match request {
        RaftRequest::Append(rpc) => serve_append(raft, election, log, rpc, Duration::ZERO).await,
        RaftRequest::IdleAppend { rpc, heartbeat_delay_ms } => {
            serve_append(raft, election, log, rpc, Duration::from_millis(heartbeat_delay_ms.into())).await
        }
        RaftRequest::Vote(rpc) => serve_vote(raft, election, rpc).await,
        RaftRequest::PreVote { .. } => RaftResponse::PreVote { is_granted: !election.has_leader() },
        RaftRequest::Keepalive(leader) => {
            RaftResponse::Keepalive { is_accepted: election.accept_keepalive(leader) }
        }
    }
}

async fn serve_vote(
    raft: &Raft<TypeConfig>,
    election: &Arc<ElectionTrigger>,
    rpc: VoteRequest<u64>,
) -> RaftResponse {
    if let Some(rejection) = election.reject_below_floor(&rpc) {
        return RaftResponse::Vote(rejection);
    }
    match raft.vote(rpc.clone()).await {
        Ok(response) => {
            election.on_vote_response(&rpc, &response);
            RaftResponse::Vote(response)
        }
        Err(error) => RaftResponse::Stopped(error.to_string()),
    }
}

async fn serve_append(
    raft: &Raft<TypeConfig>,
    election: &ElectionTrigger,
    log: &LogStore,
    rpc: AppendEntriesRequest<TypeConfig>,
    heartbeat_delay: Duration,
) -> RaftResponse {
    let _guard = election.begin_append();
    let committed = rpc.leader_commit;
    match raft.append_entries(rpc).await {
        Ok(response) => {
            if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
                election.record_leader_contact(heartbeat_delay);
            }
            if let (AppendEntriesResponse::Conflict, Some(committed)) = (&response, committed)
                && let Err(error) = log.raise_vote_floor(committed).await
            {
                tracing::warn!(%error, "cannot record that the log lacks committed entries");
            }
            RaftResponse::Append(response)
        }
        Err(error) => {
            election.record_failure();
            RaftResponse::Stopped(error.to_string())
        }
    }
}

pub async fn serve_snapshot(
    raft: &Raft<TypeConfig>,
    disk: Arc<dyn Disk>,
    executor: DiskExecutor,
    space: String,
    peer: NodeId,
    mut stream: ByteStream,
) -> Result<(), StreamError> {
    let header: SnapshotHeader = read_message(&mut stream, MESSAGE_BYTES_MAX).await?;
    check_sender(header.vote.leader_id, peer).map_err(io::Error::other)?;
    let mut sink = executor.run(move || disk.receive_snapshot(&space)).await?;
    let mut remaining = header.bytes_total;
    while remaining > 0 {
        let mut chunk = vec![0; CHUNK_BYTES.min(usize::try_from(remaining).unwrap_or(CHUNK_BYTES))];
        stream.read_exact(&mut chunk).await?;
        remaining -= chunk.len() as u64;
        sink = executor.run(move || append_to(sink, &chunk)).await?;
    }
    let file = executor.run(move || sink.finish()).await?;
    let snapshot = Snapshot { meta: header.meta, snapshot: Box::new(file) };
    let result = match raft.install_full_snapshot(header.vote, snapshot).await {
        Ok(response) => InstallResult::Vote(response.vote),
        Err(fatal) => InstallResult::Failed(fatal.to_string()),
    };
    respond(&mut stream, &result).await
}

fn append_to(mut sink: Box<dyn SnapshotSink>, bytes: &[u8]) -> io::Result<Box<dyn SnapshotSink>> {
    sink.append(bytes)?;
    Ok(sink)
}
