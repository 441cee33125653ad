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
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::StreamError;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::calls::{Caller, answer_all};
use crate::duties::{Leader, Leadership};
use crate::group::GroupError;
use crate::raft::{Batch, NotDecided, Proposal, Replica, Witness, random};
use crate::sessions::{Bytes, ProposalId};

pub const COMMAND_BYTES_MAX: usize = 256 * 1024;
const BATCH_PROPOSALS_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 512 * 1024;
/// Maximum concurrent batches forwarded to the leader.
const BATCHES_IN_FLIGHT_MAX: usize = 2;
/// Maximum concurrent batches on the leader. openraft sends one append at a time to each follower, so a
/// second batch would arrive no sooner and would cost every disk another sync.
const BATCHES_WRITTEN_MAX: usize = 1;
const PROPOSALS_QUEUED_MAX: usize = 4096;
const READERS_QUEUED_MAX: usize = 4096;
/// Delay between retries. A leader change ends it early.
const RETRY_AFTER: Duration = Duration::from_millis(50);

pub struct Front {
    name: String,
    replica: Replica,
    witness: Box<dyn Witness>,
    leadership: Arc<Leadership>,
    caller: Caller,
    /// A random ID that distinguishes this process's proposals from all others.
    run: u64,
    /// How long a request is retried before it fails with [`GroupError::NoLeader`].
    answer_within: Duration,
    is_command: fn(&[u8]) -> bool,
    numbers: Mutex<Numbers>,
    proposals: mpsc::Sender<Waiting<Proposal, Decided>>,
    readers: mpsc::Sender<Waiting<(), u64>>,
}

/// The receiving ends of the request queues.
pub struct Queues {
    proposals: mpsc::Receiver<Waiting<Proposal, Decided>>,
    readers: mpsc::Receiver<Waiting<(), u64>>,
}

pub struct FrontSetup {
    pub name: String,
    pub replica: Replica,
    pub witness: Box<dyn Witness>,
    pub leadership: Arc<Leadership>,
    pub caller: Caller,
    pub answer_within: Duration,
    pub is_command: fn(&[u8]) -> bool,
}

struct Waiting<Q, A> {
    question: Q,
    asker: Asker,
    reply: Reply<A>,
}

type Reply<A> = oneshot::Sender<Result<A, NotDecided>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Asker {
    Here,
    Peer,
}

#[derive(Serialize, Deserialize)]
enum Question {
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
pub struct Decided {
    pub outcome: Bytes,
    pub index: u64,
}

#[derive(Default)]
struct Numbers {
    next: u64,
    open: BTreeSet<u64>,
}

/// Marks a sequence number as pending until dropped.
struct Numbered<'a> {
    numbers: &'a Mutex<Numbers>,
    number: u64,
}

impl Front {
    pub fn new(setup: FrontSetup) -> (Front, Queues) {
        let FrontSetup { name, replica, witness, leadership, caller, answer_within, is_command } = setup;
        let (proposals, proposals_queue) = mpsc::channel(PROPOSALS_QUEUED_MAX);
        let (readers, readers_queue) = mpsc::channel(READERS_QUEUED_MAX);
        let numbers = Mutex::default();
        let run = random();
        let front = Front {
            name,
            replica,
            witness,
            leadership,
            caller,
            run,
            answer_within,
            is_command,
            numbers,
            proposals,
            readers,
        };
        (front, Queues { proposals: proposals_queue, readers: readers_queue })
    }

    pub async fn propose(&self, command: Vec<u8>) -> Result<Decided, GroupError> {
        if command.len() > COMMAND_BYTES_MAX {
            let group = self.name.clone();
            return Err(GroupError::TooLarge { group, bytes: command.len(), bytes_max: COMMAND_BYTES_MAX });
        }
        let numbered = Numbered::new(&self.numbers);
        self.until_answered(&self.proposals, || {
            let id = ProposalId { run: self.run, number: numbered.number, done_below: numbered.done_below() };
            Proposal { version: Proposal::VERSION, id, command: Bytes(command.clone()) }
        })
        .await
    }

    /// Returns the index that the local replica must apply before a linearizable read.
    pub async fn read_index(&self) -> Result<u64, GroupError> {
        self.until_answered(&self.readers, || ()).await
    }

    pub fn no_leader(&self) -> GroupError {
        GroupError::NoLeader { group: self.name.clone() }
    }

    pub fn answer_within(&self) -> Duration {
        self.answer_within
    }

    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    async fn until_answered<Q, A>(
        &self,
        queue: &mpsc::Sender<Waiting<Q, A>>,
        question: impl Fn() -> Q,
    ) -> Result<A, GroupError> {
        let deadline = Instant::now() + self.answer_within;
        let mut refused = Err(GroupError::Overloaded { group: self.name.clone() });
        loop {
            let leader = self.leadership.now();
            match tokio::time::timeout_at(deadline, enqueue(queue, question(), Asker::Here)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(RequestFailure::QueueFull)) => return refused,
                Ok(Err(RequestFailure::NotDecided(NotDecided::Stopped(cause)))) => {
                    return Err(GroupError::Stopped { group: self.name.clone(), cause });
                }
                Ok(Err(RequestFailure::NotDecided(cause))) => {
                    tracing::debug!(group = self.name, ?cause, "the Raft request failed; retrying");
                    // The command may have been proposed by now, so `Overloaded` would be wrong.
                    refused = Err(self.no_leader());
                    // Retry after a leader change or the delay.
                    let _ = timeout(RETRY_AFTER, self.leadership.changed_from(leader)).await;
                }
                Err(_elapsed) => return Err(self.no_leader()),
            }
        }
    }

    /// Batches and submits proposals and reads until the future is dropped.
    pub async fn carry_all(self: Arc<Front>, queues: Queues) {
        let Queues { proposals, readers } = queues;
        tokio::join!(Arc::clone(&self).carry_proposals(proposals), self.carry_readers(readers));
    }

    async fn carry_proposals(self: Arc<Front>, mut queue: mpsc::Receiver<Waiting<Proposal, Decided>>) {
        let mut flights = JoinSet::new();
        let mut next: Option<Waiting<Proposal, Decided>> = None;
        loop {
            while flights.len()
                >= if self.leadership.now().here { BATCHES_WRITTEN_MAX } else { BATCHES_IN_FLIGHT_MAX }
            {
                flights.join_next().await;
            }
            let Some(first) = (match next.take() {
                Some(waiting) => Some(waiting),
                None => queue.recv().await,
            }) else {
                return;
            };
            let mut bytes = first.question.command.0.len();
            let mut batch = vec![first];
            while batch.len() < BATCH_PROPOSALS_MAX {
                let Ok(waiting) = queue.try_recv() else { break };
                bytes += waiting.question.command.0.len();
                if bytes > BATCH_BYTES_MAX {
                    next = Some(waiting);
                    break;
                }
                batch.push(waiting);
            }
            batch.retain(|waiting| !waiting.reply.is_closed());
            while flights.try_join_next().is_some() {}
            flights.spawn(Arc::clone(&self).carry_batch(batch));
        }
    }

    async fn carry_batch(self: Arc<Front>, batch: Vec<Waiting<Proposal, Decided>>) {
        let leader = self.leadership.now();
        let (batch, refused) = split_by_leader(batch, leader);
        for waiting in refused {
            waiting.answer(Err(NotDecided::NotLeader { leader: leader.node }));
        }
        if batch.is_empty() {
            return;
        }
        let (proposals, replies): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|waiting| (waiting.question, waiting.reply)).unzip();
        let ids: Vec<ProposalId> = proposals.iter().map(|proposal| proposal.id).collect();
        let batch = Batch { proposals };
        let decided = async {
            if leader.here {
                return self.replica.write(batch).await;
            }
            match self.ask_leader(leader.node, Question::Propose(batch)).await? {
                ForwardResponse::Outcomes { outcomes, index } if outcomes.len() == ids.len() => {
                    Ok((outcomes, index))
                }
                other => Err(other.not_decided()),
            }
        };
        let mut decided = pin!(self.while_led_by(leader, decided));
        tokio::select! {
            biased;
            decided = &mut decided => reply_all(replies, decided),
            seen = self.witness.until_seen(&ids), if !leader.here => {
                reply_all(replies, Ok(seen));
                // The stream only returns to the pool once the response has been read.
                let _ = decided.await;
            }
        }
    }

    async fn carry_readers(&self, mut queue: mpsc::Receiver<Waiting<(), u64>>) {
        let mut round = Vec::new();
        // Reads that arrive during a round wait for the next, because the current read index may be too old
        // for them.
        while queue.recv_many(&mut round, READERS_QUEUED_MAX).await > 0 {
            let leader = self.leadership.now();
            let (readers, refused) = split_by_leader(std::mem::take(&mut round), leader);
            for waiting in refused {
                waiting.answer(Err(NotDecided::NotLeader { leader: leader.node }));
            }
            if readers.is_empty() {
                continue;
            }
            let index = async {
                if leader.here {
                    return self.replica.read_index().await;
                }
                match self.ask_leader(leader.node, Question::ReadIndex).await? {
                    ForwardResponse::ReadIndex(index) => Ok(index),
                    other => Err(other.not_decided()),
                }
            };
            let index = self.while_led_by(leader, index).await;
            for waiting in readers {
                waiting.answer(index.clone());
            }
        }
    }

    /// Awaits a request, but fails if the leader changes, because the response may then never arrive.
    async fn while_led_by<T>(
        &self,
        leader: Leader,
        decided: impl Future<Output = Result<T, NotDecided>>,
    ) -> Result<T, NotDecided> {
        let decided = timeout(self.answer_within, decided);
        tokio::select! {
            biased;
            decided = decided => {
                decided.unwrap_or_else(|_elapsed| Err(NotDecided::Unknown("timed out".to_owned())))
            }
            () = self.leadership.changed_from(leader) => Err(NotDecided::Unknown("the leader changed".to_owned())),
        }
    }

    async fn ask_leader(
        &self,
        leader: Option<NodeId>,
        question: Question,
    ) -> Result<ForwardResponse, NotDecided> {
        let Some(leader) = leader else { return Err(NotDecided::NotLeader { leader: None }) };
        self.caller.ask(leader, &question).await.map_err(|error| NotDecided::Unknown(error.to_string()))
    }

    /// Serves the requests that peers forward to this node as the leader.
    pub async fn serve(&self, stream: ByteStream) -> Result<(), StreamError> {
        answer_all(stream, |question| self.answer(question)).await
    }

    async fn answer(&self, question: Question) -> ForwardResponse {
        match question {
            Question::ReadIndex => match enqueue(&self.readers, (), Asker::Peer).await {
                Ok(index) => ForwardResponse::ReadIndex(index),
                Err(cause) => cause.into_answer(),
            },
            Question::Propose(batch) => {
                let known = |proposal: &Proposal| {
                    proposal.version == Proposal::VERSION && (self.is_command)(&proposal.command.0)
                };
                if !batch.proposals.iter().all(known) {
                    return ForwardResponse::NotDecided("a command is unknown to this version".to_owned());
                }
                let answers = batch
                    .proposals
                    .into_iter()
                    .map(|proposal| enqueue(&self.proposals, proposal, Asker::Peer));
                match futures_util::future::try_join_all(answers).await {
                    Ok(decided) => ForwardResponse::Outcomes {
                        index: decided.iter().map(|decided| decided.index).max().unwrap_or(0),
                        outcomes: decided.into_iter().map(|decided| decided.outcome).collect(),
                    },
                    Err(cause) => cause.into_answer(),
                }
            }
        }
    }
}

/// Sends each caller its result, ignoring callers that have cancelled.
fn reply_all(replies: Vec<Reply<Decided>>, decided: Result<(Vec<Bytes>, u64), NotDecided>) {
    match decided {
        Ok((outcomes, index)) => {
            for (reply, outcome) in replies.into_iter().zip(outcomes) {
                let _ = reply.send(Ok(Decided { outcome, index }));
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
    NotDecided(NotDecided),
}

async fn enqueue<Q, A>(
    queue: &mpsc::Sender<Waiting<Q, A>>,
    question: Q,
    asker: Asker,
) -> Result<A, RequestFailure> {
    let (reply, answer) = oneshot::channel();
    let ended = || RequestFailure::NotDecided(NotDecided::Stopped("this node is shutting down".to_owned()));
    match queue.try_send(Waiting { question, asker, reply }) {
        Ok(()) => answer.await.map_err(|_| ended())?.map_err(RequestFailure::NotDecided),
        Err(TrySendError::Full(_)) => Err(RequestFailure::QueueFull),
        Err(TrySendError::Closed(_)) => Err(ended()),
    }
}

type Carried<Q, A> = Vec<Waiting<Q, A>>;
type Refused<Q, A> = Vec<Waiting<Q, A>>;

/// Splits requests into accepted and rejected ones. A follower accepts local requests and rejects those from
/// peers.
fn split_by_leader<Q, A>(waiting: Vec<Waiting<Q, A>>, leader: Leader) -> (Carried<Q, A>, Refused<Q, A>) {
    waiting.into_iter().partition(|waiting| leader.here || waiting.asker == Asker::Here)
}

impl<Q, A> Waiting<Q, A> {
    fn answer(self, answer: Result<A, NotDecided>) {
        // The caller may have cancelled.
        let _ = self.reply.send(answer);
    }
}

impl RequestFailure {
    fn into_answer(self) -> ForwardResponse {
        match self {
            RequestFailure::QueueFull => ForwardResponse::NotDecided("the leader is overloaded".to_owned()),
            RequestFailure::NotDecided(NotDecided::NotLeader { leader }) => {
                ForwardResponse::NotLeader { leader }
            }
            RequestFailure::NotDecided(NotDecided::Unknown(cause) | NotDecided::Stopped(cause)) => {
                ForwardResponse::NotDecided(cause)
            }
        }
    }
}

impl ForwardResponse {
    fn not_decided(self) -> NotDecided {
        match self {
            ForwardResponse::NotLeader { leader } => NotDecided::NotLeader { leader },
            ForwardResponse::NotDecided(cause) => NotDecided::Unknown(cause),
            ForwardResponse::Outcomes { .. } | ForwardResponse::ReadIndex(_) => {
                NotDecided::Unknown("unexpected response from the leader".to_owned())
            }
        }
    }
}

impl Numbered<'_> {
    fn new(numbers: &Mutex<Numbers>) -> Numbered<'_> {
        let mut all = locked(numbers);
        let number = all.next;
        all.next += 1;
        all.open.insert(number);
        drop(all);
        Numbered { numbers, number }
    }

    fn done_below(&self) -> u64 {
        locked(self.numbers).open.first().copied().unwrap_or(self.number)
    }
}

impl Drop for Numbered<'_> {
    fn drop(&mut self) {
        locked(self.numbers).open.remove(&self.number);
    }
}

fn locked(numbers: &Mutex<Numbers>) -> MutexGuard<'_, Numbers> {
    numbers.lock().unwrap_or_else(PoisonError::into_inner)
}
