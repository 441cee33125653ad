//! Batches proposals and linearizable reads, and routes them to the current leader.
//!
//! ```text
//! propose ─▶ queue ─▶ batch ─▶ local write, or one request to the leader ─▶ outcomes
//! linearize ─▶ queue ─▶ one round for all waiting reads ─▶ read index ─▶ wait until applied
//! ```
//! Requests from peers are never forwarded again, so a request takes at most one hop. A follower that applies
//! its batch before the leader responds returns the outcomes immediately.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::StreamError;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::controllers::{Leader, Leadership};
use crate::group::GroupError;
use crate::raft::{Batch, OutcomeSource, Proposal, Replica, ReplicaError, STALL_MAX, random};
use crate::rpc::{RpcClient, serve_requests};
use crate::sessions::{Bytes, ProposalId};

pub const COMMAND_BYTES_MAX: usize = 256 * 1024;
const BATCH_PROPOSALS_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 512 * 1024;
/// Maximum concurrent batches forwarded to the leader.
const BATCHES_IN_FLIGHT_MAX: usize = 2;
/// Maximum concurrent batches on the leader. openraft sends one append at a time to each follower, so a
/// second batch would arrive no sooner and would cost every disk another sync.
const BATCHES_WRITTEN_MAX: usize = 1;
/// After a batch of this size, the next one waits for [`BATCH_DELAY`]. Raft's thread preempts the request handlers, so it
/// would otherwise spend a busy machine's CPU time on many small batches. A few clients are never delayed.
const BUSY_BATCH_PROPOSALS: usize = 8;
const BATCH_DELAY: Duration = Duration::from_millis(2);
const PROPOSALS_QUEUED_MAX: usize = 4096;
const READERS_QUEUED_MAX: usize = 4096;
/// Delay between retries. A leader change ends it early.
const RETRY_DELAY: Duration = Duration::from_millis(50);

pub struct Proposer {
    name: String,
    replica: Replica,
    outcomes: Box<dyn OutcomeSource>,
    leadership: Arc<Leadership>,
    client: RpcClient,
    /// A random ID that distinguishes this process's proposals from all others.
    session_id: u64,
    /// How long a request is retried without contact with a leader, before it fails with [`GroupError::NoLeader`].
    request_timeout: Duration,
    is_command: fn(&[u8]) -> bool,
    numbers: Mutex<SequenceNumbers>,
    proposals: mpsc::Sender<Pending<Proposal, Committed>>,
    readers: mpsc::Sender<Pending<(), u64>>,
}

/// The receiving ends of the request queues.
pub struct Queues {
    proposals: mpsc::Receiver<Pending<Proposal, Committed>>,
    readers: mpsc::Receiver<Pending<(), u64>>,
}

pub struct ProposerSetup {
    pub name: String,
    pub replica: Replica,
    pub outcomes: Box<dyn OutcomeSource>,
    pub leadership: Arc<Leadership>,
    pub client: RpcClient,
    pub request_timeout: Duration,
    pub is_command: fn(&[u8]) -> bool,
}

struct Pending<Q, A> {
    request: Q,
    origin: Origin,
    reply: Reply<A>,
}

type Reply<A> = oneshot::Sender<Result<A, ReplicaError>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Local,
    Peer,
}

#[derive(Serialize, Deserialize)]
enum ForwardRequest {
    Propose(Batch),
    ReadIndex,
}

#[derive(Serialize, Deserialize)]
enum ForwardResponse {
    Outcomes {
        outcomes: Vec<Bytes>,
        /// The log index by which all of the proposals are applied.
        index: u64,
    },
    ReadIndex(u64),
    NotLeader {
        leader: Option<NodeId>,
    },
    NotDecided(String),
}

/// A proposal's outcome, and the log index that a replica must apply to reflect it.
#[derive(Debug, Clone)]
pub struct Committed {
    pub outcome: Bytes,
    pub index: u64,
}

#[derive(Default)]
struct SequenceNumbers {
    next: u64,
    pending: BTreeSet<u64>,
}

/// Marks a sequence number as pending until dropped.
struct SequenceGuard<'a> {
    numbers: &'a Mutex<SequenceNumbers>,
    number: u64,
}

impl Proposer {
    pub fn new(setup: ProposerSetup) -> (Proposer, Queues) {
        let ProposerSetup { name, replica, outcomes, leadership, client, request_timeout, is_command } =
            setup;
        let (proposals, proposals_queue) = mpsc::channel(PROPOSALS_QUEUED_MAX);
        let (readers, readers_queue) = mpsc::channel(READERS_QUEUED_MAX);
        let numbers = Mutex::default();
        let session_id = random();
        let proposer = Proposer {
            name,
            replica,
            outcomes,
            leadership,
            client,
            session_id,
            request_timeout,
            is_command,
            numbers,
            proposals,
            readers,
        };
        (proposer, Queues { proposals: proposals_queue, readers: readers_queue })
    }

    pub async fn propose(&self, command: Vec<u8>) -> Result<Committed, GroupError> {
        if command.len() > COMMAND_BYTES_MAX {
            let group = self.name.clone();
            return Err(GroupError::TooLarge { group, bytes: command.len(), bytes_max: COMMAND_BYTES_MAX });
        }
        let sequence = SequenceGuard::new(&self.numbers);
        self.submit_with_retry(&self.proposals, || {
            let id = ProposalId {
                session_id: self.session_id,
                number: sequence.number,
                done_below: sequence.done_below(),
            };
            Proposal { version: Proposal::VERSION, id, command: Bytes(command.clone()) }
        })
        .await
    }

    /// Waits until no proposal that began before this call is pending. Each of them has a deadline.
    pub async fn wait_for_earlier_proposals(&self) {
        let marker = SequenceGuard::new(&self.numbers);
        while marker.done_below() < marker.number {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the index that the local replica must apply before a linearizable read.
    pub async fn read_index(&self) -> Result<u64, GroupError> {
        self.submit_with_retry(&self.readers, || ()).await
    }

    /// Awaits a step of a request that began at `started_at`. The request keeps waiting while it has a leader, because
    /// a slow disk may only delay it. A disk that stalls for longer causes an election, which the last timeout covers.
    pub async fn with_deadline<T>(
        &self,
        started_at: Instant,
        step: impl Future<Output = T>,
    ) -> Result<T, GroupError> {
        let expired = async {
            sleep_until(started_at + self.request_timeout).await;
            while self.deadline(started_at) > Instant::now() {
                sleep_until(self.deadline(started_at)).await;
            }
        };
        tokio::select! {
            biased;
            done = step => Ok(done),
            () = expired => Err(self.no_leader()),
        }
    }

    fn deadline(&self, started_at: Instant) -> Instant {
        let last_contact = self.replica.last_contact().unwrap_or(started_at);
        last_contact.clamp(started_at, started_at + STALL_MAX) + self.request_timeout
    }

    pub fn no_leader(&self) -> GroupError {
        GroupError::NoLeader { group: self.name.clone() }
    }

    pub fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    async fn submit_with_retry<Q, A>(
        &self,
        queue: &mpsc::Sender<Pending<Q, A>>,
        request: impl Fn() -> Q,
    ) -> Result<A, GroupError> {
        let started_at = Instant::now();
        let mut queue_full_error = Err(GroupError::Overloaded { group: self.name.clone() });
        loop {
            let leader = self.leadership.current();
            match self.with_deadline(started_at, enqueue(queue, request(), Origin::Local)).await? {
                Ok(response) => return Ok(response),
                Err(RequestFailure::QueueFull) => return queue_full_error,
                Err(RequestFailure::NotDecided(ReplicaError::Stopped(cause))) => {
                    return Err(GroupError::Stopped { group: self.name.clone(), cause });
                }
                Err(RequestFailure::NotDecided(cause)) => {
                    tracing::debug!(group = self.name, ?cause, "the Raft request failed; retrying");
                    // The command may have been proposed by now, so `Overloaded` would be wrong.
                    queue_full_error = Err(self.no_leader());
                    // Retry after a leader change or the delay.
                    let _ = timeout(RETRY_DELAY, self.leadership.changed_from(leader)).await;
                }
            }
        }
    }

    /// Batches and submits proposals and reads until the future is dropped.
    pub async fn run(self: Arc<Proposer>, queues: Queues) {
        let Queues { proposals, readers } = queues;
        tokio::join!(Arc::clone(&self).batch_proposals(proposals), self.batch_reads(readers));
    }

    async fn batch_proposals(self: Arc<Proposer>, mut queue: mpsc::Receiver<Pending<Proposal, Committed>>) {
        let mut in_flight = JoinSet::new();
        let mut next: Option<Pending<Proposal, Committed>> = None;
        let mut is_busy = false;
        loop {
            while in_flight.len()
                >= if self.leadership.current().is_local {
                    BATCHES_WRITTEN_MAX
                } else {
                    BATCHES_IN_FLIGHT_MAX
                }
            {
                in_flight.join_next().await;
            }
            let Some(first) = (match next.take() {
                Some(pending) => Some(pending),
                None => queue.recv().await,
            }) else {
                return;
            };
            if is_busy && queue.len() < BATCH_PROPOSALS_MAX {
                sleep(BATCH_DELAY).await;
            }
            let mut bytes = first.request.command.0.len();
            let mut batch = vec![first];
            while batch.len() < BATCH_PROPOSALS_MAX {
                let Ok(pending) = queue.try_recv() else { break };
                bytes += pending.request.command.0.len();
                if bytes > BATCH_BYTES_MAX {
                    next = Some(pending);
                    break;
                }
                batch.push(pending);
            }
            batch.retain(|pending| !pending.reply.is_closed());
            is_busy = batch.len() >= BUSY_BATCH_PROPOSALS;
            while in_flight.try_join_next().is_some() {}
            in_flight.spawn(Arc::clone(&self).submit_batch(batch));
        }
    }

    async fn submit_batch(self: Arc<Proposer>, batch: Vec<Pending<Proposal, Committed>>) {
        let leader = self.leadership.current();
        let (batch, rejected) = split_by_leader(batch, leader);
        for pending in rejected {
            pending.respond(Err(ReplicaError::NotLeader { leader: leader.node }));
        }
        if batch.is_empty() {
            return;
        }
        let (proposals, replies): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|pending| (pending.request, pending.reply)).unzip();
        let ids: Vec<ProposalId> = proposals.iter().map(|proposal| proposal.id).collect();
        let batch = Batch { proposals };
        let committed = async {
            if leader.is_local {
                return self.replica.write(batch).await;
            }
            match self.forward_to_leader(leader.node, ForwardRequest::Propose(batch)).await? {
                ForwardResponse::Outcomes { outcomes, index } if outcomes.len() == ids.len() => {
                    Ok((outcomes, index))
                }
                other => Err(other.into_error()),
            }
        };
        let mut committed = pin!(self.until_leader_change(leader, committed));
        tokio::select! {
            biased;
            committed = &mut committed => reply_all(replies, committed),
            seen = self.outcomes.wait_for_outcomes(&ids), if !leader.is_local => {
                reply_all(replies, Ok(seen));
                // The stream only returns to the pool once the response has been read.
                let _ = committed.await;
            }
        }
    }

    async fn batch_reads(&self, mut queue: mpsc::Receiver<Pending<(), u64>>) {
        let mut round = Vec::new();
        // Reads that arrive during a round wait for the next, because the current read index may be too old
        // for them.
        while queue.recv_many(&mut round, READERS_QUEUED_MAX).await > 0 {
            let leader = self.leadership.current();
            let (readers, rejected) = split_by_leader(std::mem::take(&mut round), leader);
            for pending in rejected {
                pending.respond(Err(ReplicaError::NotLeader { leader: leader.node }));
            }
            if readers.is_empty() {
                continue;
            }
            let index = async {
                if leader.is_local {
                    return self.replica.read_index().await;
                }
                match self.forward_to_leader(leader.node, ForwardRequest::ReadIndex).await? {
                    ForwardResponse::ReadIndex(index) => Ok(index),
                    other => Err(other.into_error()),
                }
            };
            let index = self.until_leader_change(leader, index).await;
            for pending in readers {
                pending.respond(index.clone());
            }
        }
    }

    /// Awaits a request, but fails if the leader changes, because the response may then never arrive.
    async fn until_leader_change<T>(
        &self,
        leader: Leader,
        committed: impl Future<Output = Result<T, ReplicaError>>,
    ) -> Result<T, ReplicaError> {
        let committed = self.with_deadline(Instant::now(), committed);
        tokio::select! {
            biased;
            committed = committed => {
                committed.unwrap_or_else(|_no_leader| Err(ReplicaError::Unknown("timed out".to_owned())))
            }
            () = self.leadership.changed_from(leader) => Err(ReplicaError::Unknown("the leader changed".to_owned())),
        }
    }

    async fn forward_to_leader(
        &self,
        leader: Option<NodeId>,
        request: ForwardRequest,
    ) -> Result<ForwardResponse, ReplicaError> {
        let Some(leader) = leader else { return Err(ReplicaError::NotLeader { leader: None }) };
        self.client.call(leader, &request).await.map_err(|error| ReplicaError::Unknown(error.to_string()))
    }

    /// Serves the requests that peers forward to this node as the leader.
    pub async fn serve(&self, peer: NodeId, stream: ByteStream) -> Result<(), StreamError> {
        serve_requests(stream, |request| self.respond(peer, request)).await
    }

    async fn respond(&self, peer: NodeId, request: ForwardRequest) -> ForwardResponse {
        // The peer will wait until its replica has applied the returned index.
        self.replica.expedite(peer);
        match request {
            ForwardRequest::ReadIndex => match enqueue(&self.readers, (), Origin::Peer).await {
                Ok(index) => ForwardResponse::ReadIndex(index),
                Err(cause) => cause.into_response(),
            },
            ForwardRequest::Propose(batch) => {
                let known = |proposal: &Proposal| {
                    proposal.version == Proposal::VERSION && (self.is_command)(&proposal.command.0)
                };
                if !batch.proposals.iter().all(known) {
                    return ForwardResponse::NotDecided("a command is unknown to this version".to_owned());
                }
                let responses = batch
                    .proposals
                    .into_iter()
                    .map(|proposal| enqueue(&self.proposals, proposal, Origin::Peer));
                match futures_util::future::try_join_all(responses).await {
                    Ok(committed) => ForwardResponse::Outcomes {
                        index: committed.iter().map(|committed| committed.index).max().unwrap_or(0),
                        outcomes: committed.into_iter().map(|committed| committed.outcome).collect(),
                    },
                    Err(cause) => cause.into_response(),
                }
            }
        }
    }
}

/// Sends each caller its result, ignoring callers that have cancelled.
fn reply_all(replies: Vec<Reply<Committed>>, committed: Result<(Vec<Bytes>, u64), ReplicaError>) {
    match committed {
        Ok((outcomes, index)) => {
            for (reply, outcome) in replies.into_iter().zip(outcomes) {
                let _ = reply.send(Ok(Committed { outcome, index }));
            }
        }
        Err(cause) => {
            for reply in replies {
                let _ = reply.send(Err(cause.clone()));
            }
        }
    }
}

enum RequestFailure {
    QueueFull,
    NotDecided(ReplicaError),
}

async fn enqueue<Q, A>(
    queue: &mpsc::Sender<Pending<Q, A>>,
    request: Q,
    origin: Origin,
) -> Result<A, RequestFailure> {
    let (reply, response) = oneshot::channel();
    let shutting_down =
        || RequestFailure::NotDecided(ReplicaError::Stopped("this node is shutting down".to_owned()));
    match queue.try_send(Pending { request, origin, reply }) {
        Ok(()) => response.await.map_err(|_| shutting_down())?.map_err(RequestFailure::NotDecided),
        Err(TrySendError::Full(_)) => Err(RequestFailure::QueueFull),
        Err(TrySendError::Closed(_)) => Err(shutting_down()),
    }
}

type Accepted<Q, A> = Vec<Pending<Q, A>>;
type Rejected<Q, A> = Vec<Pending<Q, A>>;

/// Splits requests into accepted and rejected ones. A follower accepts local requests and rejects those from
/// peers.
fn split_by_leader<Q, A>(pending: Vec<Pending<Q, A>>, leader: Leader) -> (Accepted<Q, A>, Rejected<Q, A>) {
    pending.into_iter().partition(|pending| leader.is_local || pending.origin == Origin::Local)
}

impl<Q, A> Pending<Q, A> {
    fn respond(self, response: Result<A, ReplicaError>) {
        // The caller may have cancelled.
        let _ = self.reply.send(response);
    }
}

impl RequestFailure {
    fn into_response(self) -> ForwardResponse {
        match self {
            RequestFailure::QueueFull => ForwardResponse::NotDecided("the leader is overloaded".to_owned()),
            RequestFailure::NotDecided(ReplicaError::NotLeader { leader }) => {
                ForwardResponse::NotLeader { leader }
            }
            RequestFailure::NotDecided(ReplicaError::Unknown(cause) | ReplicaError::Stopped(cause)) => {
                ForwardResponse::NotDecided(cause)
            }
        }
    }
}

impl ForwardResponse {
    fn into_error(self) -> ReplicaError {
        match self {
            ForwardResponse::NotLeader { leader } => ReplicaError::NotLeader { leader },
            ForwardResponse::NotDecided(cause) => ReplicaError::Unknown(cause),
            ForwardResponse::Outcomes { .. } | ForwardResponse::ReadIndex(_) => {
                ReplicaError::Unknown("unexpected response from the leader".to_owned())
            }
        }
    }
}

impl SequenceGuard<'_> {
    fn new(numbers: &Mutex<SequenceNumbers>) -> SequenceGuard<'_> {
        let mut all = numbers.lock();
        let number = all.next;
        all.next += 1;
        all.pending.insert(number);
        drop(all);
        SequenceGuard { numbers, number }
    }

    fn done_below(&self) -> u64 {
        self.numbers.lock().pending.first().copied().unwrap_or(self.number)
    }
}

impl Drop for SequenceGuard<'_> {
    fn drop(&mut self) {
        self.numbers.lock().pending.remove(&self.number);
    }
}
