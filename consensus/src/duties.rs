//! Background tasks that monitor a replica and, on the leader, reconcile the group's membership. They derive
//! everything from the replica's current view, so a leader change needs no handover.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use atoll_api::ids::NodeId;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::consensus::Timings;
use crate::membership::{self, GroupMembers, Member, MembershipChange};
use crate::raft::{Replica, View};

const WATCH_EVERY: Duration = Duration::from_millis(50);
const COMPARE_EVERY: Duration = Duration::from_millis(200);
const COMPARE_AT_MOST_EVERY: Duration = Duration::from_millis(10);
const CHANGE_WITHIN: Duration = Duration::from_secs(5);
/// How long a leader without a quorum suspends heartbeats, in maximum election timeouts. This gives the
/// others time to elect a leader, and bounds the outage if only this leader's log is complete.
const SILENCE_ELECTIONS: u32 = 5;

/// The term and start time of this node's leadership, if it is the leader.
#[derive(Clone, Default)]
pub struct Reign(Arc<Mutex<Option<(u64, Instant)>>>);

impl Reign {
    pub fn since(&self) -> Option<Instant> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).map(|(_, since)| since)
    }

    fn update(&self, view: &View, now: Instant) {
        let mut reign = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *reign = match *reign {
            _ if !view.leading => None,
            Some((term, since)) if term == view.term => Some((term, since)),
            _ => Some((view.term, now)),
        };
    }
}

/// The current leader as known to this replica. A single task updates it and wakes waiters in order, whereas
/// openraft's `watch` channel wakes them in random order.
#[derive(Default)]
pub struct Leadership {
    known: Mutex<Leader>,
    changed: Notify,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leader {
    pub node: Option<NodeId>,
    /// Whether this node is the leader.
    pub here: bool,
    term: u64,
    ended: bool,
}

impl Leadership {
    pub fn now(&self) -> Leader {
        *self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the leader differs from `before`.
    pub async fn changed_from(&self, before: Leader) {
        loop {
            let changed = self.changed.notified();
            if self.now() != before {
                return;
            }
            changed.await;
        }
    }

    fn update(&self, view: &View) {
        let now =
            Leader { node: view.leader, here: view.leading, term: view.term, ended: view.ended.is_some() };
        let before = std::mem::replace(&mut *self.known.lock().unwrap_or_else(PoisonError::into_inner), now);
        if before != now {
            self.changed.notify_waiters();
        }
    }
}

/// Tracks leadership, suspends heartbeats after quorum loss, starts overdue elections and reports when the
/// replica stops.
pub async fn watch_replica(
    name: String,
    replica: Replica,
    reign: Reign,
    leadership: Arc<Leadership>,
    timings: Timings,
    ended: watch::Sender<Option<String>>,
) {
    let election_max = Duration::from_millis(timings.election_max_ms);
    let mut watchdog = Watchdog::new(election_max);
    let mut changes = replica.watch();
    loop {
        let (view, now) = (replica.view(), Instant::now());
        leadership.update(&view);
        if let Some(cause) = view.ended {
            let cause = format!("the replica of {name} has stopped: {cause}");
            ended.send_modify(|ended| *ended = ended.take().or(Some(cause)));
            return;
        }
        reign.update(&view, now);
        let silent_for = view.quorum_silent_for.or_else(|| reign.since().map(|since| now - since));
        match watchdog.observe(view.leading, silent_for.unwrap_or_default(), now) {
            Some(Verdict::Silence) => {
                tracing::warn!(
                    group = name,
                    term = view.term,
                    "leader lost contact with its quorum; suspending heartbeats"
                );
                replica.silence(view.term);
            }
            Some(Verdict::Speak) => replica.speak(),
            None => {}
        }
        replica.look_after_leader();
        replica.look_after_log().await;
        // A timeout is handled like a change.
        let _ = timeout(WATCH_EVERY, changes.changed()).await;
    }
}

/// Suspends the heartbeats of a leader that has lost its quorum. In a partial partition, the leader may reach
/// too few voters to commit but enough to block an election, because each append renews a voter's lease
/// (openraft#2080).
///
/// ```text
/// active ──no quorum for 2 election timeouts──▶ suspended ──5 timeouts, or stepped down──▶ active
/// ```
struct Watchdog {
    patience: Duration,
    silence: Duration,
    silent_until: Option<Instant>,
    /// After resuming, the leader gets the same grace period as a new leader.
    patient_until: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Silence,
    Speak,
}

impl Watchdog {
    fn new(election_max: Duration) -> Watchdog {
        let (patience, silence) = (election_max * 2, election_max * SILENCE_ELECTIONS);
        Watchdog { patience, silence, silent_until: None, patient_until: None }
    }

    fn observe(&mut self, leading: bool, quorum_silent_for: Duration, now: Instant) -> Option<Verdict> {
        match self.silent_until {
            Some(until) if !leading || now >= until => {
                self.silent_until = None;
                self.patient_until = Some(now + self.patience);
                Some(Verdict::Speak)
            }
            Some(_) => None,
            None => {
                let impatient = self.patient_until.is_none_or(|until| now >= until);
                if leading && impatient && quorum_silent_for > self.patience {
                    self.silent_until = Some(now + self.silence);
                    return Some(Verdict::Silence);
                }
                None
            }
        }
    }
}

/// While this node leads, reconciles the group's membership with the cluster's nodes, one change at a time.
pub async fn keep_membership(name: String, replica: Replica, wanted: impl WantedMembers) {
    let mut log_before = 0;
    loop {
        let view = replica.view();
        let changed = match wanted.members().and_then(|members| next_step(&view, &members, log_before)) {
            Some(step) => timeout(CHANGE_WITHIN, take_step(&name, &replica, step)).await == Ok(Ok(())),
            None => false,
        };
        // Continue immediately after a successful step. Otherwise, wait before retrying.
        if !changed {
            log_before = view.last_log.unwrap_or(0);
            // Wake on the next change or tick.
            let _ = timeout(COMPARE_EVERY, wanted.changed()).await;
            sleep(COMPARE_AT_MOST_EVERY).await;
        }
    }
}

/// The source of a group's desired members.
pub trait WantedMembers: Send + Sync + 'static {
    /// Returns the desired members, or `None` if the caller should retry later.
    fn members(&self) -> Option<BTreeMap<NodeId, Member>>;
    /// Waits for the next change. Changes may be missed.
    fn changed(&self) -> impl Future<Output = ()> + Send;
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Change(MembershipChange),
    /// Completes a joint configuration left by a previous leader.
    Finish(BTreeSet<NodeId>),
}

fn next_step(view: &View, members: &BTreeMap<NodeId, Member>, log_before: u64) -> Option<Step> {
    // An empty member list means that the local cluster replica has not caught up yet.
    if !view.leading || members.is_empty() {
        return None;
    }
    let has_caught_up =
        |node: &&NodeId| view.matched.get(node).is_some_and(|matched| *matched >= Some(log_before));
    let caught_up: BTreeSet<NodeId> = view.learners.iter().filter(has_caught_up).copied().collect();
    if view.changing {
        let mut able = members.clone();
        able.retain(|node, _| view.voters.contains(node) || caught_up.contains(node));
        let voters = membership::wanted_voters(&able, &view.voters);
        return (!voters.is_empty()).then_some(Step::Finish(voters));
    }
    let group = GroupMembers { voters: view.voters.clone(), learners: view.learners.clone(), caught_up };
    membership::next_change(&group, members).map(Step::Change)
}

async fn take_step(name: &str, replica: &Replica, step: Step) -> Result<(), String> {
    tracing::info!(group = name, ?step, "changing the membership");
    let taken = match &step {
        Step::Change(MembershipChange::AddLearner(node)) => {
            replica.add_learners(&BTreeSet::from([*node])).await
        }
        Step::Change(MembershipChange::ChangeVoters(voters)) | Step::Finish(voters) => {
            replica.set_voters(voters).await
        }
        Step::Change(MembershipChange::Remove(node)) => replica.drop_learners(&BTreeSet::from([*node])).await,
    };
    if let Err(cause) = &taken {
        tracing::warn!(group = name, ?step, cause, "the membership did not change");
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_MAX: Duration = Duration::from_millis(600);

    #[test]
    fn a_leader_without_quorum_falls_silent_and_speaks_again_in_bounded_time() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(ELECTION_MAX);

        assert_eq!(watchdog.observe(true, ELECTION_MAX * 2, start), None);
        assert_eq!(watchdog.observe(true, ELECTION_MAX * 3, start), Some(Verdict::Silence));
        assert_eq!(watchdog.observe(true, ELECTION_MAX * 7, start + ELECTION_MAX * 4), None);
        assert_eq!(watchdog.observe(true, ELECTION_MAX * 8, start + ELECTION_MAX * 5), Some(Verdict::Speak));
        assert_eq!(watchdog.observe(true, ELECTION_MAX * 9, start + ELECTION_MAX * 6), None);
        assert_eq!(
            watchdog.observe(true, ELECTION_MAX * 10, start + ELECTION_MAX * 7),
            Some(Verdict::Silence)
        );
    }

    #[test]
    fn a_leader_that_steps_down_may_speak_at_once() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(ELECTION_MAX);
        watchdog.observe(true, ELECTION_MAX * 3, start);

        assert_eq!(watchdog.observe(false, Duration::ZERO, start), Some(Verdict::Speak));
    }

    #[test]
    fn a_follower_is_never_silenced() {
        let mut watchdog = Watchdog::new(ELECTION_MAX);

        assert_eq!(watchdog.observe(false, ELECTION_MAX * 9, Instant::now()), None);
    }
}
