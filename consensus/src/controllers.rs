//! Background tasks that monitor a replica and, on the leader, reconcile the group's membership. They derive
//! everything from the replica's current view, so a leader change needs no handover.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::consensus::Timings;
use crate::membership::{self, GroupMembers, Member, MembershipChange};
use crate::raft::{Replica, View};

/// A replica is checked when its next timeout could expire, within these bounds.
const MIN_WATCH_INTERVAL: Duration = Duration::from_millis(50);
const MAX_WATCH_INTERVAL: Duration = Duration::from_secs(3);
/// The interval while no membership change is pending. It only covers missed notifications.
const RESYNC_INTERVAL: Duration = Duration::from_secs(2);
const RECONCILE_INTERVAL: Duration = Duration::from_millis(200);
const MIN_RECONCILE_INTERVAL: Duration = Duration::from_millis(10);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leader without a quorum suspends heartbeats, in maximum election timeouts. This gives the
/// others time to elect a leader, and bounds the outage if only this leader's log is complete.
const SUSPEND_ELECTION_TIMEOUTS: u32 = 5;

/// The term and start time of this node's leadership, if it is the leader.
#[derive(Clone, Default)]
pub struct LeaderTerm(Arc<Mutex<Option<(u64, Instant)>>>);

impl LeaderTerm {
    pub fn since(&self) -> Option<Instant> {
        self.0.lock().map(|(_, since)| since)
    }

    fn update(&self, view: &View, now: Instant) {
        let mut leader_term = self.0.lock();
        *leader_term = match *leader_term {
            _ if !view.is_leader => None,
            Some((term, since)) if term == view.term => Some((term, since)),
            _ => Some((view.term, now)),
        };
    }
}

/// The current leader as known to this replica. A single task updates it and wakes waiters in order, whereas
/// openraft's `watch` channel wakes them in random order.
#[derive(Default)]
pub struct Leadership {
    current: Mutex<Leader>,
    changed: Notify,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leader {
    pub node: Option<NodeId>,
    /// Whether this node is the leader.
    pub is_local: bool,
    term: u64,
    stopped: bool,
}

impl Leadership {
    pub fn current(&self) -> Leader {
        *self.current.lock()
    }

    /// Waits until the leader differs from `before`.
    pub async fn changed_from(&self, before: Leader) {
        loop {
            let changed = self.changed.notified();
            if self.current() != before {
                return;
            }
            changed.await;
        }
    }

    fn update(&self, view: &View) {
        let now = Leader {
            node: view.leader,
            is_local: view.is_leader,
            term: view.term,
            stopped: view.fatal_error.is_some(),
        };
        let before = std::mem::replace(&mut *self.current.lock(), now);
        if before != now {
            self.changed.notify_waiters();
        }
    }
}

/// Drives ticks and keepalives, tracks leadership, suspends heartbeats after quorum loss, starts overdue elections and reports
/// when the replica stops.
pub async fn watch_replica(
    name: String,
    replica: Replica,
    leader_term: LeaderTerm,
    leadership: Arc<Leadership>,
    timings: Timings,
    failure: watch::Sender<Option<String>>,
) {
    let election_max = Duration::from_millis(timings.election_max_ms);
    let mut watchdog = Watchdog::new(election_max);
    let mut changes = replica.watch();
    loop {
        let (view, now) = (replica.updated_view().await, Instant::now());
        leadership.update(&view);
        if let Some(cause) = &view.fatal_error {
            let cause = format!("the replica of {name} has stopped: {cause}");
            failure.send_modify(|failure| *failure = failure.take().or(Some(cause)));
            return;
        }
        leader_term.update(&view, now);
        let silent_for = view.quorum_silent_for.or_else(|| leader_term.since().map(|since| now - since));
        match watchdog.observe(view.is_leader, silent_for.unwrap_or_default(), now) {
            Some(HeartbeatAction::Suspend) => {
                tracing::warn!(
                    group = name,
                    term = view.term,
                    "leader lost contact with its quorum; suspending heartbeats"
                );
                replica.suspend_replication(view.term);
            }
            Some(HeartbeatAction::Resume) => replica.resume_replication(),
            None => {}
        }
        replica.send_keepalives(now);
        replica.elect_if_due();
        replica.compact_if_due().await;
        let due_in = match view.is_leader {
            true => watchdog.grace_period.saturating_sub(silent_for.unwrap_or_default()),
            false => replica.election_due_in().unwrap_or(MAX_WATCH_INTERVAL),
        };
        let check_at = now + due_in.clamp(MIN_WATCH_INTERVAL, MAX_WATCH_INTERVAL);
        let wake_at = replica.tick_if_due(&view, now).map_or(check_at, |tick_at| tick_at.min(check_at));
        tokio::select! {
            biased;
            () = changes.changed() => {}
            () = replica.recheck_requested() => {}
            () = sleep_until(wake_at) => {}
        }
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
    grace_period: Duration,
    suspension: Duration,
    suspended_until: Option<Instant>,
    /// After resuming, the leader gets the same grace period as a new leader.
    grace_until: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
enum HeartbeatAction {
    Suspend,
    Resume,
}

impl Watchdog {
    fn new(election_max: Duration) -> Watchdog {
        let (grace_period, suspension) = (election_max * 2, election_max * SUSPEND_ELECTION_TIMEOUTS);
        Watchdog { grace_period, suspension, suspended_until: None, grace_until: None }
    }

    fn observe(
        &mut self,
        leading: bool,
        quorum_silent_for: Duration,
        now: Instant,
    ) -> Option<HeartbeatAction> {
        match self.suspended_until {
            Some(until) if !leading || now >= until => {
                self.suspended_until = None;
                self.grace_until = Some(now + self.grace_period);
                Some(HeartbeatAction::Resume)
            }
            Some(_) => None,
            None => {
                let grace_expired = self.grace_until.is_none_or(|until| now >= until);
                if leading && grace_expired && quorum_silent_for > self.grace_period {
                    self.suspended_until = Some(now + self.suspension);
                    return Some(HeartbeatAction::Suspend);
                }
                None
            }
        }
    }
}

/// While this node leads, reconciles the group's membership with the cluster's nodes, one change at a time.
pub async fn reconcile_membership(name: String, replica: Replica, desired: impl DesiredMembers) {
    let mut catch_up_index = 0;
    let mut view_changes = replica.watch();
    loop {
        while !replica.is_leader() {
            view_changes.changed().await;
            catch_up_index = replica.view().last_log.unwrap_or(0);
        }
        let (view, members) = (replica.view(), desired.members());
        let changed = match members.as_ref().and_then(|members| next_step(&view, members, catch_up_index)) {
            Some(step) => timeout(CHANGE_TIMEOUT, apply_step(&name, &replica, step)).await == Ok(Ok(())),
            None => false,
        };
        // Continue immediately after a successful step. Otherwise, wait before retrying.
        if !changed {
            catch_up_index = view.last_log.unwrap_or(0);
            let is_settled = members.is_some_and(|members| is_settled(&view, &members));
            let interval = if is_settled { RESYNC_INTERVAL } else { RECONCILE_INTERVAL };
            if timeout(interval, desired.changed()).await.is_ok() {
                sleep(MIN_RECONCILE_INTERVAL).await;
            }
        }
    }
}

/// Returns whether the membership would stay the same even if every learner caught up.
fn is_settled(view: &View, members: &BTreeMap<NodeId, Member>) -> bool {
    let (voters, learners) = (view.voters.clone(), view.learners.clone());
    let group = GroupMembers { voters, caught_up: learners.clone(), learners };
    view.is_leader
        && !view.is_joint
        && !members.is_empty()
        && membership::next_change(&group, members).is_none()
}

/// The source of a group's desired members.
pub trait DesiredMembers: Send + Sync + 'static {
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

fn next_step(view: &View, members: &BTreeMap<NodeId, Member>, catch_up_index: u64) -> Option<Step> {
    // An empty member list means that the local cluster replica has not caught up yet.
    if !view.is_leader || members.is_empty() {
        return None;
    }
    let has_caught_up =
        |node: &&NodeId| view.matched.get(node).is_some_and(|matched| *matched >= Some(catch_up_index));
    let has_started = |node: &&NodeId| members.get(node).is_some_and(|member| !member.is_joining);
    let caught_up: BTreeSet<NodeId> =
        view.learners.iter().filter(has_caught_up).filter(has_started).copied().collect();
    if view.is_joint {
        let mut eligible = members.clone();
        eligible.retain(|node, _| view.voters.contains(node) || caught_up.contains(node));
        let voters = membership::desired_voters(&eligible, &view.voters);
        return (!voters.is_empty()).then_some(Step::Finish(voters));
    }
    let group = GroupMembers { voters: view.voters.clone(), learners: view.learners.clone(), caught_up };
    membership::next_change(&group, members).map(Step::Change)
}

async fn apply_step(name: &str, replica: &Replica, step: Step) -> Result<(), String> {
    tracing::info!(group = name, ?step, "changing the membership");
    let result = match &step {
        Step::Change(MembershipChange::AddLearner(node)) => {
            replica.add_learners(&BTreeSet::from([*node])).await
        }
        Step::Change(MembershipChange::ChangeVoters(voters)) | Step::Finish(voters) => {
            replica.set_voters(voters).await
        }
        Step::Change(MembershipChange::Remove(node)) => {
            replica.remove_learners(&BTreeSet::from([*node])).await
        }
    };
    if let Err(cause) = &result {
        tracing::warn!(group = name, ?step, cause, "the membership did not change");
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_MAX: Duration = Duration::from_millis(600);

    #[test]
    fn leader_without_quorum_suspends_then_resumes_heartbeats() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(ELECTION_MAX);

        assert_eq!(watchdog.observe(true, ELECTION_MAX * 2, start), None);
        assert_eq!(watchdog.observe(true, ELECTION_MAX * 3, start), Some(HeartbeatAction::Suspend));
        assert_eq!(watchdog.observe(true, ELECTION_MAX * 7, start + ELECTION_MAX * 4), None);
        assert_eq!(
            watchdog.observe(true, ELECTION_MAX * 8, start + ELECTION_MAX * 5),
            Some(HeartbeatAction::Resume)
        );
        assert_eq!(watchdog.observe(true, ELECTION_MAX * 9, start + ELECTION_MAX * 6), None);
        assert_eq!(
            watchdog.observe(true, ELECTION_MAX * 10, start + ELECTION_MAX * 7),
            Some(HeartbeatAction::Suspend)
        );
    }

    #[test]
    fn stepping_down_ends_suspension() {
        let start = Instant::now();
        let mut watchdog = Watchdog::new(ELECTION_MAX);
        watchdog.observe(true, ELECTION_MAX * 3, start);

        assert_eq!(watchdog.observe(false, Duration::ZERO, start), Some(HeartbeatAction::Resume));
    }

    #[test]
    fn follower_is_never_suspended() {
        let mut watchdog = Watchdog::new(ELECTION_MAX);

        assert_eq!(watchdog.observe(false, ELECTION_MAX * 9, Instant::now()), None);
    }
}
