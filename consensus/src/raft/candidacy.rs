//! Triggers elections sooner than openraft would. By default, each replica waits a random time after the
//! leader's lease expires, so votes can split, and a replica that once lost because of a shorter log waits
//! two more maximum timeouts. Here, a voter starts an election:
//!
//! - in rank order: the first as soon as the lease has expired on all voters, and each later one after its
//!   predecessor had time to win;
//! - when it rejects a candidate with a shorter log, because that candidate cannot win.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{EmptyNode, Raft, RaftMetrics, ServerState};
use tokio::time::{Instant, timeout};

use super::types::{TypeConfig, Vote};

/// Maximum consecutive attempts before falling back to openraft's own timers.
const TRIES: usize = 4;

pub struct Candidacy {
    node_id: u64,
    raft: Raft<TypeConfig>,
    /// How long followers wait for a silent leader. An earlier election would only disrupt it.
    lease: Duration,
    /// The heartbeat interval. Other voters may have heard from the leader up to this much later.
    heartbeat: Duration,
    /// Number of append requests that this replica is still persisting.
    listening: AtomicUsize,
    known: Mutex<Known>,
}

/// Suppresses elections while an append request is being processed.
pub struct Listening<'c>(&'c AtomicUsize);

#[derive(Default)]
struct Known {
    heard_leader_at: Option<Instant>,
    /// The last committed vote seen by [`ElectionTrigger::tick`].
    elected: Option<Vote>,
    /// A candidate that was rejected because its log is behind this replica's.
    hopeless: Option<u64>,
    stands: bool,
}

/// The outcome of one election attempt.
enum Outcome {
    Decided,
    /// The given node is a candidate in a later term, or in the same term with a higher ID.
    Ahead(u64),
    Nothing,
}

impl Candidacy {
    pub fn new(node_id: u64, raft: Raft<TypeConfig>, lease: Duration, heartbeat: Duration) -> Candidacy {
        Candidacy { node_id, raft, lease, heartbeat, listening: AtomicUsize::new(0), known: Mutex::default() }
    }

    /// Marks an append as in progress, so that a slow local disk is not mistaken for a silent leader.
    pub fn listen(&self) -> Listening<'_> {
        self.listening.fetch_add(1, Ordering::AcqRel);
        Listening(&self.listening)
    }

    pub fn heard_leader(&self) {
        let mut known = self.known();
        known.heard_leader_at = Some(Instant::now());
        known.hopeless = None;
    }

    pub fn has_voted(self: &Arc<Self>, request: &VoteRequest<u64>, answer: &VoteResponse<u64>) {
        let has_more = !answer.vote_granted && answer.last_log_id > request.last_log_id;
        if has_more && self.known().silent_for().is_none_or(|silent_for| silent_for > self.lease) {
            self.stand(request.vote.leader_id().voted_for());
        }
    }

    /// Starts an election if one is due. Call this frequently.
    pub fn look(self: &Arc<Self>) {
        if self.listening.load(Ordering::Acquire) > 0 {
            return;
        }
        let vote = self.raft.metrics().borrow().vote;
        let silent_for = {
            let mut known = self.known();
            // Reset the timer for a new leader, whose first append may not have been recorded yet.
            if vote.is_committed() && known.elected.replace(vote) != Some(vote) {
                known.heard_leader_at = known.heard_leader_at.map(|_| Instant::now());
            }
            known.silent_for()
        };
        let Some(silent_for) = silent_for.filter(|silent_for| *silent_for > self.lease + self.heartbeat)
        else {
            return;
        };
        let turn = turn_of(self.node_id, &self.raft.metrics().borrow());
        if turn.is_some_and(|turn| silent_for > self.lease + self.heartbeat * (1 + 2 * turn)) {
            self.stand(None);
        }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stand(self: &Arc<Self>, hopeless: Option<u64>) {
        let mut known = self.known();
        known.hopeless = hopeless.or(known.hopeless);
        if !std::mem::replace(&mut known.stands, true) {
            let this = Arc::clone(self);
            tokio::spawn(async move { this.campaign().await });
        }
    }

    async fn campaign(&self) {
        for tries_left in (0..TRIES).rev() {
            let outcome = self.stand_once().await;
            let mut known = self.known();
            let goes_on = match outcome {
                Outcome::Decided => false,
                Outcome::Ahead(other) => known.hopeless == Some(other),
                Outcome::Nothing => true,
            };
            let has_leader = known.silent_for().is_some_and(|silent_for| silent_for <= self.lease);
            if !goes_on || has_leader || tries_left == 0 {
                known.stands = false;
                return;
            }
        }
    }

    async fn stand_once(&self) -> Outcome {
        let mut metrics = self.raft.metrics();
        let before = metrics.borrow_and_update().vote;
        if self.raft.trigger().elect().await.is_err() {
            // The replica has stopped.
            return Outcome::Decided;
        }
        let other = |vote: &Vote| vote.leader_id().voted_for().filter(|node_id| *node_id != self.node_id);
        let is_over = metrics
            .wait_for(|now| now.vote != before && (now.vote.is_committed() || other(&now.vote).is_some()));
        match timeout(self.heartbeat * 2, is_over).await {
            Ok(Ok(now)) if now.vote.is_committed() => Outcome::Decided,
            Ok(Ok(now)) => other(&now.vote).map_or(Outcome::Nothing, Outcome::Ahead),
            Ok(Err(_ended)) => Outcome::Decided,
            Err(_elapsed) => Outcome::Nothing,
        }
    }
}

impl Drop for Listening<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Known {
    /// Returns the time since the last leader contact, or `None` if there was none since the process started.
    fn silent_for(&self) -> Option<Duration> {
        self.heard_leader_at.map(|heard_at| heard_at.elapsed())
    }
}

/// Returns how many voters start an election before this one. Voters are ordered in a ring by ID, starting
/// after the lost leader, so that a dead voter is not always first. Returns `None` for non-voters and
/// replicas that are not following a leader; a candidate retries on its own.
fn turn_of(node_id: u64, metrics: &RaftMetrics<u64, EmptyNode>) -> Option<u32> {
    if metrics.state != ServerState::Follower || !metrics.vote.is_committed() {
        return None;
    }
    let lost = metrics.vote.leader_id().voted_for()?;
    let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
    turn(node_id, lost, &voters)
}

fn turn(node_id: u64, lost: u64, voters: &[u64]) -> Option<u32> {
    let place = |voter: u64| (voter < lost, voter);
    let before = voters.iter().filter(|voter| **voter != lost && place(**voter) < place(node_id)).count();
    voters.contains(&node_id).then(|| u32::try_from(before).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::turn;

    #[test]
    fn voters_stand_in_a_circle_that_begins_after_the_lost_leader() {
        let turns = |lost| [1, 4, 6, 9].map(|voter| turn(voter, lost, &[9, 1, 4, 6]));
        assert_eq!(turns(1), [Some(0), Some(0), Some(1), Some(2)]);
        assert_eq!(turns(6), [Some(1), Some(2), Some(0), Some(0)]);
        assert_eq!(turns(9), [Some(0), Some(1), Some(2), Some(0)]);
        assert_eq!(turn(5, 1, &[1, 4, 6]), None, "a learner has no rank");
    }
}
