//! The public interface of a Raft group. It hides leader discovery, retries and forwarding.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_api::trace::SPANS;
use atoll_api::wire;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{Instrument, info_span};

use crate::controllers::LeaderTerm;
use crate::proposer::Proposer;
use crate::raft::{Machine, View};
use crate::replicated::Replicated;
use crate::state::cluster::ClusterState;
use crate::state::region::RegionState;

/// Longer than the gap between the heartbeats that a learner receives.
const CUT_OFF_AFTER_MIN: Duration = Duration::from_secs(3);

pub type ClusterGroup = Group<ClusterState>;
pub type RegionGroup = Group<RegionState>;

/// A cheap handle to this node's replica of a group.
pub struct Group<S: Replicated> {
    machine: Machine<S>,
    proposer: Arc<Proposer>,
    leader_term: LeaderTerm,
}

impl<S: Replicated> Clone for Group<S> {
    fn clone(&self) -> Self {
        Group {
            machine: self.machine.clone(),
            proposer: Arc::clone(&self.proposer),
            leader_term: self.leader_term.clone(),
        }
    }
}

impl<S: Replicated> Group<S> {
    pub(crate) fn new(machine: Machine<S>, proposer: Arc<Proposer>, leader_term: LeaderTerm) -> Group<S> {
        Group { machine, proposer, leader_term }
    }

    pub(crate) fn proposer(&self) -> &Arc<Proposer> {
        &self.proposer
    }

    /// Commits the command through the leader and returns its outcome. Later calls to [`Group::read`] on this
    /// node reflect it. The command is retried across elections and applied at most once. It fails after
    /// [`crate::Timings::no_leader_after_ms`] without a leader, or if a disk stalls for much longer.
    pub async fn propose(&self, command: S::Command) -> Result<S::Outcome, GroupError> {
        let command = wire::encode(&command).map_err(|error| self.codec_error(&error))?;
        let span = info_span!(target: SPANS, "propose", "atoll.group" = self.proposer.name());
        let committed = async {
            let committed = self.proposer.propose(command).await?;
            self.proposer
                .with_deadline(Instant::now(), self.machine.wait_until_applied(committed.index))
                .await?;
            Ok(committed)
        };
        let committed = committed.instrument(span).await?;
        wire::decode(&committed.outcome.0).map_err(|error| self.codec_error(&error))
    }

    /// Like [`Group::propose`]. If this succeeds, none of this node's earlier proposals can be applied later, even one
    /// that has failed and is still in transit.
    pub async fn propose_barrier(&self, command: S::Command) -> Result<S::Outcome, GroupError> {
        // A proposal expires only those that are older than every pending one.
        self.proposer.wait_for_earlier_proposals().await;
        self.propose(command).await
    }

    /// Like [`Group::propose`], but does not wait for a slow disk, and discards the command if it is still queued. Use
    /// this for decisions that depend on heartbeats or activity, which soon become outdated.
    pub async fn propose_promptly(&self, command: S::Command) -> Result<S::Outcome, GroupError> {
        self.promptly(self.propose(command)).await
    }

    /// Like [`Group::linearize`], but does not wait for a slow disk.
    pub async fn linearize_promptly(&self) -> Result<(), GroupError> {
        self.promptly(self.linearize()).await
    }

    /// Returns whether this replica has heard from its leader within `period` or, if it is the leader, from a quorum.
    pub fn had_contact_within(&self, period: Duration) -> bool {
        self.proposer.replica().last_contact().is_some_and(|at| at.elapsed() < period)
    }

    /// Returns whether this replica has had no contact for longer than a request waits for a leader.
    pub fn is_cut_off(&self) -> bool {
        self.proposer.replica().silent_for() > self.proposer.request_timeout().max(CUT_OFF_AFTER_MIN)
    }

    /// Returns whether this replica is cut off, or has just started and found no leader. A short election does not
    /// count.
    pub fn is_stale(&self) -> bool {
        self.is_cut_off() || (self.leader().is_none() && !self.had_contact_within(CUT_OFF_AFTER_MIN))
    }

    async fn promptly<T>(
        &self,
        request: impl Future<Output = Result<T, GroupError>>,
    ) -> Result<T, GroupError> {
        timeout(self.proposer.request_timeout(), request)
            .await
            .map_err(|_elapsed| self.proposer.no_leader())?
    }

    /// Waits until [`Group::read`] reflects every command acknowledged on any node before this call.
    pub async fn linearize(&self) -> Result<(), GroupError> {
        let started_at = Instant::now();
        let index = self.proposer.read_index().await?;
        self.proposer.with_deadline(started_at, self.machine.wait_until_applied(index)).await
    }

    /// A best-effort [`Group::linearize`], for reads that must stay available without a quorum. If no leader
    /// responds within the request timeout, the local replica stays stale. A replica that is cut off does not wait.
    pub async fn catch_up(&self) {
        if !self.is_cut_off() {
            let _ = self.linearize().await;
        }
    }

    /// Reads the local replica, which may be stale. The closure must not block, because it delays applying
    /// entries.
    pub fn read<T>(&self, f: impl FnOnce(&S) -> T) -> T {
        self.machine.read(f)
    }

    /// A non-blocking [`Group::read`] for use on the Raft thread. Returns `None` if the lock is unavailable.
    pub fn try_read<T>(&self, f: impl FnOnce(&S) -> T) -> Option<T> {
        self.machine.try_read(f)
    }

    /// Waits for the next change to the local replica.
    pub(crate) async fn changed(&self) {
        self.machine.changed().await;
    }

    /// Subscribes to the index of the last applied entry.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.machine.changes()
    }

    pub fn status(&self) -> GroupStatus {
        let view = self.proposer.replica().view();
        GroupStatus {
            name: self.proposer.name().to_owned(),
            leader: self.leader_of(&view),
            term: view.term,
            voters: view.voters.into_iter().collect(),
            learners: view.learners.into_iter().collect(),
            last_applied: view.last_applied,
        }
    }

    /// Returns the leader known to this replica, which may be out of date.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader_of(&self.proposer.replica().view())
    }

    /// Returns the view's leader, or `None` if this node leads but has not heard from a quorum within the
    /// request timeout, or if its election is overdue.
    fn leader_of(&self, view: &View) -> Option<NodeId> {
        if self.proposer.replica().has_lost_leader(view) {
            return None;
        }
        let silent_for = view.quorum_silent_for.filter(|_| view.is_leader).unwrap_or_default();
        view.leader.filter(|_| silent_for <= self.proposer.request_timeout())
    }

    pub fn is_leader(&self) -> bool {
        self.proposer.replica().is_leader()
    }

    /// Tells the leader's replica that `node` needs the latest entries. A large region otherwise replicates to
    /// learners in batches, except to those that are proposing or reading.
    pub fn expedite(&self, node: NodeId) {
        self.proposer.replica().expedite(node);
    }

    /// Waits until this node leads the group.
    pub async fn wait_until_leader(&self) {
        let mut changes = self.proposer.replica().watch();
        while !self.is_leader() {
            changes.changed().await;
        }
    }

    /// Returns the time since a quorum last acknowledged this node, or `None` if it is not the leader.
    pub fn quorum_silent_for(&self) -> Option<std::time::Duration> {
        self.proposer.replica().quorum_silent_for()
    }

    /// Returns when this node's current leader term started.
    pub fn leader_since(&self) -> Option<Instant> {
        self.leader_term.since()
    }

    /// Treats a codec error as fatal. Outcomes from all compatible versions can be decoded, so a failure
    /// means that the cluster mixes incompatible versions.
    fn codec_error(&self, error: &wire::WireError) -> GroupError {
        GroupError::Stopped { group: self.proposer.name().to_owned(), cause: error.to_string() }
    }
}

/// An error from a proposal or linearizable read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// No leader responded in time. The proposal may or may not have been applied.
    #[error("no leader of {group} can be reached")]
    NoLeader { group: String },
    /// The queue is full. Nothing was proposed.
    #[error("too many proposals are queued for {group}")]
    Overloaded { group: String },
    /// The command is too big for the log; nothing was proposed.
    #[error("a command of {bytes} bytes is too large for {group}; the limit is {bytes_max}")]
    TooLarge { group: String, bytes: usize, bytes_max: usize },
    /// This node's replica has stopped permanently after a storage failure. The process must exit.
    #[error("the replica of {group} has stopped: {cause}")]
    Stopped { group: String, cause: String },
}

/// A group's status, as shown by `GET /api/cluster` and `atoll cluster status`.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct GroupStatus {
    /// `cluster` or `region/<name>`.
    pub name: String,
    pub leader: Option<NodeId>,
    pub term: u64,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    pub last_applied: Option<u64>,
}
