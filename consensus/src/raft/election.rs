//! Triggers elections sooner than openraft would. By default, each replica waits a random time after the
//! leader's lease expires, so votes can split, and a replica that once lost because of a shorter log waits
//! two more maximum timeouts. Here, a voter starts an election:
//!
//! - in rank order: the first as soon as the lease has expired on all voters, and each later one after its
//!   predecessor had time to win;
//! - when it rejects a candidate with a shorter log, because that candidate cannot win.
//!
//! These elections and openraft's own both need a [`PreVote`] first.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{EmptyNode, Raft, RaftMetrics, ServerState};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::latest_vote::LatestVote;
use super::pre_vote::PreVote;
use super::types::{LeaderId, TypeConfig, Vote};
use super::vote_floor::VoteFloor;
use crate::consensus::Timings;

/// Maximum consecutive attempts before falling back to openraft's own timers.
const MAX_ATTEMPTS: usize = 4;
/// Appends request a check of the replica at most this often. Each check postpones its timer, which therefore
/// never wakes the thread while the leader is alive.
const RECHECK_INTERVAL: Duration = Duration::from_millis(400);

pub struct ElectionTrigger {
    node_id: u64,
    raft: Raft<TypeConfig>,
    /// How long followers wait for a silent leader. An earlier election would only disrupt it.
    lease: Duration,
    /// The heartbeat interval. Other voters may have heard from the leader up to this much later.
    heartbeat: Duration,
    /// Number of append requests that this replica is still persisting.
    appends_in_progress: AtomicUsize,
    recheck: Arc<Notify>,
    vote_floor: VoteFloor,
    latest_vote: LatestVote,
    pre_vote: Arc<PreVote>,
    state: Mutex<ElectionState>,
}

/// Suppresses elections while an append request is being processed.
pub struct AppendGuard<'c>(&'c AtomicUsize);

#[derive(Default)]
struct ElectionState {
    last_contact: Option<Instant>,
    /// How much later than usual the leader may send its next heartbeat.
    heartbeat_delay: Duration,
    rechecked_at: Option<Instant>,
    /// The last committed vote seen by [`ElectionTrigger::tick`].
    elected: Option<Vote>,
    /// A candidate that was rejected because its log is behind this replica's.
    stale_candidate: Option<u64>,
    is_campaigning: bool,
}

/// The outcome of one election attempt.
enum Outcome {
    Decided,
    /// The given node is a candidate in a later term, or in the same term with a higher ID.
    Superseded(u64),
    Undecided,
    /// The pre-vote failed, so there was no election.
    NotPermitted,
}

impl ElectionTrigger {
    pub fn new(
        node_id: u64,
        raft: Raft<TypeConfig>,
        timings: Timings,
        pre_vote: PreVote,
        recheck: Arc<Notify>,
        vote_floor: VoteFloor,
        latest_vote: LatestVote,
    ) -> ElectionTrigger {
        ElectionTrigger {
            node_id,
            raft,
            lease: Duration::from_millis(timings.election_max_ms),
            heartbeat: Duration::from_millis(timings.heartbeat_ms),
            pre_vote: Arc::new(pre_vote),
            appends_in_progress: AtomicUsize::new(0),
            recheck,
            vote_floor,
            latest_vote,
            state: Mutex::default(),
        }
    }

    /// Marks an append as in progress, so that a slow local disk is not mistaken for a silent leader.
    pub fn begin_append(&self) -> AppendGuard<'_> {
        self.appends_in_progress.fetch_add(1, Ordering::AcqRel);
        AppendGuard(&self.appends_in_progress)
    }

    pub fn record_leader_contact(&self, heartbeat_delay: Duration) {
        let mut state = self.state.lock();
        state.last_contact = Some(Instant::now());
        state.stale_candidate = None;
        let has_changed = std::mem::replace(&mut state.heartbeat_delay, heartbeat_delay) != heartbeat_delay;
        if has_changed || state.rechecked_at.is_none_or(|at| at.elapsed() >= RECHECK_INTERVAL) {
            state.rechecked_at = state.last_contact;
            self.recheck.notify_one();
        }
    }

    /// Returns whether the replica still follows `leader`, and if so postpones its next election.
    pub fn accept_keepalive(&self, leader: LeaderId) -> bool {
        let is_following = self.latest_vote.is_for(leader);
        if is_following {
            let heartbeat_delay = self.state.lock().heartbeat_delay;
            self.record_leader_contact(heartbeat_delay);
        }
        is_following
    }

    /// Returns whether this replica has heard from a leader within the lease, or leads a quorum itself.
    pub fn has_leader(&self) -> bool {
        self.last_leader_contact().is_some_and(|at| at.elapsed() <= self.lease)
            || self.pre_vote.has_led_within(self.lease)
    }

    pub fn last_leader_contact(&self) -> Option<Instant> {
        self.state.lock().last_contact
    }

    /// Requests a check of the replica after an append has found it stopped.
    pub fn record_failure(&self) {
        self.recheck.notify_one();
    }

    /// Returns whether the replica depends on openraft's ticks. Learners do not, and neither do followers whose
    /// next election [`ElectionTrigger::tick`] starts. A sole voter needs a tick to take over from a demoted
    /// leader, which keeps sending heartbeats.
    pub fn needs_raft_ticks(&self) -> bool {
        let had_contact = self.state.lock().last_contact.is_some();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let is_voter = metrics.membership_config.voter_ids().any(|voter| voter == self.node_id);
        let is_sole_voter = metrics.membership_config.voter_ids().eq([self.node_id]);
        let is_following = had_contact && !is_sole_voter && rank_of(self.node_id, &metrics).is_some();
        metrics.state == ServerState::Leader || (is_voter && !is_following)
    }

    /// Returns the rejection for a candidate whose log is below the [`VoteFloor`].
    pub fn reject_below_floor(&self, request: &VoteRequest<u64>) -> Option<VoteResponse<u64>> {
        let last_lost = self.vote_floor.last_lost();
        (request.last_log_id < last_lost)
            .then(|| VoteResponse::new(self.raft.metrics().borrow().vote, last_lost, false))
    }

    pub fn on_vote_response(self: &Arc<Self>, request: &VoteRequest<u64>, response: &VoteResponse<u64>) {
        let has_newer_log = !response.vote_granted && response.last_log_id > request.last_log_id;
        if has_newer_log && self.state.lock().silent_for().is_none_or(|silent_for| silent_for > self.lease) {
            self.start_campaign(request.vote.leader_id().voted_for());
        }
    }

    /// Returns the earliest time from now at which an election can be due, or `None` if this replica is a learner
    /// or has never heard from a leader.
    pub fn due_in(&self) -> Option<Duration> {
        let is_learner = self.raft.metrics().borrow().state == ServerState::Learner;
        let silent_for = self.state.lock().silent_for().filter(|_| !is_learner)?;
        Some(self.first_timeout().saturating_sub(silent_for))
    }

    /// Starts an election if one is due.
    pub fn tick(self: &Arc<Self>) {
        self.raft
            .runtime_config()
            .elect(self.vote_floor.allows_campaign() && self.pre_vote.permits_election());
        let is_leader = self.raft.metrics().borrow().state == ServerState::Leader;
        if !is_leader && self.needs_raft_ticks() && !self.has_leader() {
            self.pre_vote.renew();
        }
        if self.appends_in_progress.load(Ordering::Acquire) > 0 {
            return;
        }
        let vote = self.raft.metrics().borrow().vote;
        let silent_for = {
            let mut state = self.state.lock();
            // Reset the timer for a new leader, whose first append may not have been recorded yet.
            if vote.is_committed() && state.elected.replace(vote) != Some(vote) {
                state.last_contact = state.last_contact.map(|_| Instant::now());
            }
            state.silent_for()
        };
        let first_timeout = self.first_timeout();
        let Some(silent_for) = silent_for.filter(|silent_for| *silent_for > first_timeout) else {
            return;
        };
        let rank = rank_of(self.node_id, &self.raft.metrics().borrow());
        if rank.is_some_and(|rank| silent_for > first_timeout + self.heartbeat * 2 * rank) {
            self.start_campaign(None);
        }
    }

    /// Returns how long the voter with the first rank waits for a silent leader.
    pub fn first_timeout(&self) -> Duration {
        self.lease + self.heartbeat + self.state.lock().heartbeat_delay
    }

    fn start_campaign(self: &Arc<Self>, stale_candidate: Option<u64>) {
        if !self.vote_floor.allows_campaign() {
            return;
        }
        let mut state = self.state.lock();
        state.stale_candidate = stale_candidate.or(state.stale_candidate);
        if !std::mem::replace(&mut state.is_campaigning, true) {
            let this = Arc::clone(self);
            tokio::spawn(async move { this.campaign().await });
        }
    }

    async fn campaign(&self) {
        for tries_left in (0..MAX_ATTEMPTS).rev() {
            let outcome = self.run_election().await;
            let mut state = self.state.lock();
            let should_retry = match outcome {
                Outcome::Decided | Outcome::NotPermitted => false,
                Outcome::Superseded(other) => state.stale_candidate == Some(other),
                Outcome::Undecided => true,
            };
            let has_leader = state.silent_for().is_some_and(|silent_for| silent_for <= self.lease);
            if !should_retry || has_leader || tries_left == 0 {
                state.is_campaigning = false;
                return;
            }
        }
    }

    async fn run_election(&self) -> Outcome {
        let mut metrics = self.raft.metrics();
        let before = metrics.borrow_and_update().vote;
        if !self.pre_vote.run().await || self.has_leader() {
            return Outcome::NotPermitted;
        }
        // Another election may have begun during the pre-vote. This attempt then awaits its outcome.
        let is_unchanged = metrics.borrow().vote == before;
        if is_unchanged && self.raft.trigger().elect().await.is_err() {
            // The replica has stopped.
            return Outcome::Decided;
        }
        let other = |vote: &Vote| vote.leader_id().voted_for().filter(|node_id| *node_id != self.node_id);
        let finished = metrics
            .wait_for(|now| now.vote != before && (now.vote.is_committed() || other(&now.vote).is_some()));
        match timeout(self.heartbeat * 2, finished).await {
            Ok(Ok(now)) if now.vote.is_committed() => Outcome::Decided,
            Ok(Ok(now)) => other(&now.vote).map_or(Outcome::Undecided, Outcome::Superseded),
            Ok(Err(_closed)) => Outcome::Decided,
            Err(_elapsed) => Outcome::Undecided,
        }
    }
}

impl Drop for AppendGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl ElectionState {
    /// Returns the time since the last leader contact, or `None` if there was none since the process started.
    fn silent_for(&self) -> Option<Duration> {
        self.last_contact.map(|heard_at| heard_at.elapsed())
    }
}

/// Returns how many voters start an election before this one. Voters are ordered in a ring by ID, starting
/// after the lost leader, so that a dead voter is not always first. Returns `None` for non-voters and
/// replicas that are not following a leader; a candidate retries on its own.
fn rank_of(node_id: u64, metrics: &RaftMetrics<u64, EmptyNode>) -> Option<u32> {
    if metrics.state != ServerState::Follower || !metrics.vote.is_committed() {
        return None;
    }
    let lost_leader = metrics.vote.leader_id().voted_for()?;
    let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
    rank(node_id, lost_leader, &voters)
}

fn rank(node_id: u64, lost_leader: u64, voters: &[u64]) -> Option<u32> {
    let position = |voter: u64| (voter < lost_leader, voter);
    let before =
        voters.iter().filter(|voter| **voter != lost_leader && position(**voter) < position(node_id)).count();
    voters.contains(&node_id).then(|| u32::try_from(before).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::rank;

    #[test]
    fn ranks_form_ring_starting_after_lost_leader() {
        let ranks = |lost_leader| [1, 4, 6, 9].map(|voter| rank(voter, lost_leader, &[9, 1, 4, 6]));
        assert_eq!(ranks(1), [Some(0), Some(0), Some(1), Some(2)]);
        assert_eq!(ranks(6), [Some(1), Some(2), Some(0), Some(0)]);
        assert_eq!(ranks(9), [Some(0), Some(1), Some(2), Some(0)]);
        assert_eq!(rank(5, 1, &[1, 4, 6]), None, "a learner has no rank");
    }
}
