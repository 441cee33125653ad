//! Pre-votes, as in section 9.6 of Ongaro's dissertation, which openraft 0.9 lacks.
//!
//! A voter raises its term only after a majority has confirmed that it has no leader either. A partitioned minority
//! therefore keeps its term, and does not depose the leader when it returns. Logs are compared only in the election,
//! because a majority without a leader needs an election in any case.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::network::GroupNetwork;

/// The timeout of a round, in heartbeat intervals.
const ROUND_HEARTBEATS_MAX: u32 = 3;
/// How long a won round permits elections, in heartbeat intervals. It spans two of openraft's ticks.
const PERMIT_HEARTBEATS: u32 = 4;

pub struct PreVote {
    node_id: u64,
    network: GroupNetwork,
    heartbeat: Duration,
    is_enabled: watch::Receiver<bool>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// When the last round ended, if it was won.
    won_at: Option<Instant>,
    is_renewing: bool,
}

impl PreVote {
    pub fn new(
        node_id: u64,
        network: GroupNetwork,
        heartbeat: Duration,
        is_enabled: watch::Receiver<bool>,
    ) -> PreVote {
        PreVote { node_id, network, heartbeat, is_enabled, state: Mutex::default() }
    }

    /// Returns whether this replica has led a quorum within `period`.
    pub fn has_led_within(&self, period: Duration) -> bool {
        self.network.quorum_at(Instant::now()).is_some_and(|at| at.elapsed() <= period)
    }

    /// Returns whether openraft's own timer may start an election.
    pub fn permits_election(&self) -> bool {
        !self.is_required() || self.has_won_within(self.heartbeat * PERMIT_HEARTBEATS)
    }

    /// Runs a round in the background, unless one is running or has just been won.
    pub fn renew(self: &Arc<Self>) {
        let is_due = self.is_required() && !self.has_won_within(self.heartbeat);
        if is_due && !std::mem::replace(&mut self.state.lock().is_renewing, true) {
            let this = Arc::clone(self);
            // The round has a timeout.
            tokio::spawn(async move {
                this.run().await;
                this.state.lock().is_renewing = false;
            });
        }
    }

    /// Returns whether a majority has no leader. A lost round lasts at least one heartbeat, which paces retries.
    pub async fn run(&self) -> bool {
        if !self.is_required() {
            return true;
        }
        let retry_at = Instant::now() + self.heartbeat;
        let has_won =
            timeout(self.heartbeat * ROUND_HEARTBEATS_MAX, self.ask_voters()).await.unwrap_or(false);
        self.state.lock().won_at = has_won.then(Instant::now);
        if !has_won {
            sleep_until(retry_at).await;
        }
        has_won
    }

    async fn ask_voters(&self) -> bool {
        let voter_sets = self.network.voter_sets();
        let mut peers: BTreeSet<u64> = voter_sets.iter().flatten().copied().collect();
        peers.remove(&self.node_id);
        let mut requests = FuturesUnordered::new();
        for peer in peers {
            requests
                .push(async move { self.network.request_pre_vote(self.node_id, peer).await.then_some(peer) });
        }
        let mut granted = BTreeSet::from([self.node_id]);
        while !is_quorum(&granted, &voter_sets) {
            let Some(grant) = requests.next().await else { return false };
            granted.extend(grant);
        }
        true
    }

    fn is_required(&self) -> bool {
        *self.is_enabled.borrow()
            && self.network.voter_sets().iter().flatten().any(|voter| *voter != self.node_id)
    }

    fn has_won_within(&self, period: Duration) -> bool {
        self.state.lock().won_at.is_some_and(|at| at.elapsed() < period)
    }
}

fn is_quorum(granted: &BTreeSet<u64>, voter_sets: &[BTreeSet<u64>]) -> bool {
    voter_sets.iter().all(|voters| voters.intersection(granted).count() > voters.len() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joint_membership_needs_a_majority_of_both_voter_sets() {
        let joint = [BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5])];

        assert!(!is_quorum(&BTreeSet::from([1, 2, 3]), &joint));
        assert!(is_quorum(&BTreeSet::from([1, 3, 4]), &joint));
    }
}
