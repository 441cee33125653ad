//! Tracks when each sandbox was last used. Traffic counts as activity; an idle open connection does not. Each
//! node broadcasts the activity it observes to its region, and resyncs from its peers after a restart or
//! partition. Activity never enters a Raft log.

use std::collections::HashMap;
use std::time::Duration;

use atoll_api::idle::AwakeReason;
use atoll_api::ids::SandboxId;
use atoll_common::clock::now_ms;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

/// When this many sandboxes are tracked, the older half is evicted.
const MAX_TRACKED: usize = 100_000;
/// Maximum entries per report. The remainder goes in the next report.
const MAX_REPORT_ENTRIES: usize = 2_000;
/// How long an unresponsive peer may delay [`Activity::touch_and_broadcast`].
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(1);
/// Reports are sent within seconds, so an older timestamp in one means that the sender's clock is behind.
const REPORT_AGE_MAX_MS: u64 = 10_000;

/// The activity that a node has recorded since its last report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivityReport {
    pub used_at_ms: Vec<(SandboxId, u64)>,
    /// The entries whose activity was not a request.
    #[serde(default, skip_serializing_if = "HashMap::is_empty")]
    reasons: HashMap<SandboxId, AwakeReason>,
}

impl ActivityReport {
    /// Removes the entries of some sandboxes. Returns `None` if no entry remains.
    pub fn without(mut self, is_excluded: impl Fn(SandboxId) -> bool) -> Option<ActivityReport> {
        self.used_at_ms.retain(|(sandbox_id, _)| !is_excluded(*sandbox_id));
        (!self.used_at_ms.is_empty()).then_some(self)
    }
}

/// All activity known to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivitySnapshot {
    /// Sandboxes that are not listed have not been used since this time.
    since_ms: u64,
    used_at_ms: Vec<(SandboxId, u64)>,
}

pub struct Activity {
    inner: Mutex<Inner>,
    urgent: Notify,
}

#[derive(Default)]
struct Inner {
    /// See [`ActivitySnapshot`].
    since_ms: u64,
    last_ms: HashMap<SandboxId, u64>,
    /// Activity that has not been broadcast yet.
    unsent: HashMap<SandboxId, u64>,
    /// The sandboxes whose latest activity was not a request.
    reasons: HashMap<SandboxId, AwakeReason>,
    /// See [`Activity::close_if_idle`].
    closing: HashMap<SandboxId, CancellationToken>,
    waiters: Waiters,
}

/// New connections to a sandbox wait until this is dropped.
pub struct Closing<'a> {
    activity: &'a Activity,
    sandbox_id: SandboxId,
}

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        if let Some(done) = self.activity.inner.lock().closing.remove(&self.sandbox_id) {
            done.cancel();
        }
    }
}

/// Callers waiting for the next broadcast to complete. Dropping this wakes them.
pub type Waiters = Vec<oneshot::Sender<()>>;

impl Default for Activity {
    fn default() -> Activity {
        Activity {
            inner: Mutex::new(Inner { since_ms: now_ms(), ..Inner::default() }),
            urgent: Notify::new(),
        }
    }
}

impl Inner {
    fn record(&mut self, sandbox_id: SandboxId, at_ms: u64, reason: Option<AwakeReason>) {
        if self.last_ms.get(&sandbox_id) <= Some(&at_ms) {
            match reason {
                Some(reason) => self.reasons.insert(sandbox_id, reason),
                None => self.reasons.remove(&sandbox_id),
            };
        }
        let evicted_until_ms = insert_bounded(&mut self.last_ms, sandbox_id, at_ms);
        self.since_ms = self.since_ms.max(evicted_until_ms);
    }
}

impl Activity {
    pub fn touch(&self, sandbox_id: SandboxId) {
        drop(self.record_local(sandbox_id, now_ms(), None));
    }

    /// Records activity that the sandbox's daemon has reported.
    pub fn touch_at(&self, sandbox_id: SandboxId, at_ms: u64, reason: AwakeReason) {
        drop(self.record_local(sandbox_id, at_ms, Some(reason)));
    }

    /// Records a new connection. Returns `false` if the sandbox is about to pause or stop, once that has begun or has
    /// failed. The connection must then be made again.
    pub async fn admit(&self, sandbox_id: SandboxId) -> bool {
        let closing = self.record_local(sandbox_id, now_ms(), None).closing.get(&sandbox_id).cloned();
        let Some(closing) = closing else { return true };
        closing.cancelled().await;
        false
    }

    /// Delays new connections to a sandbox, so that its pause or stop does not cut them. Returns `None` if it has been
    /// used since `since_ms`.
    pub fn close_if_idle(&self, sandbox_id: SandboxId, since_ms: u64) -> Option<Closing<'_>> {
        let mut inner = self.inner.lock();
        if inner.last_ms.get(&sandbox_id) >= Some(&since_ms) {
            return None;
        }
        inner.closing.entry(sandbox_id).or_default();
        Some(Closing { activity: self, sandbox_id })
    }

    /// Records activity and waits until the region's other nodes have it, because the client may query any of
    /// them next.
    pub async fn touch_and_broadcast(&self, sandbox_id: SandboxId) {
        let (sender, receiver) = oneshot::channel();
        self.record_local(sandbox_id, now_ms(), None).waiters.push(sender);
        self.urgent.notify_one();
        // The broadcast continues after a timeout.
        let _ = tokio::time::timeout(BROADCAST_TIMEOUT, receiver).await;
    }

    fn record_local(
        &self,
        sandbox_id: SandboxId,
        at_ms: u64,
        reason: Option<AwakeReason>,
    ) -> MutexGuard<'_, Inner> {
        let mut inner = self.inner.lock();
        inner.record(sandbox_id, at_ms, reason);
        insert_bounded(&mut inner.unsent, sandbox_id, at_ms);
        inner
    }

    /// Takes the current waiters. Call this before [`Activity::take_report`], so that the report includes
    /// their updates.
    pub fn take_waiters(&self) -> Waiters {
        std::mem::take(&mut self.inner.lock().waiters)
    }

    /// Resolves when an update must be broadcast immediately.
    pub async fn urgent(&self) {
        self.urgent.notified().await;
    }

    /// Takes the next batch of unsent activity, if any.
    pub fn take_report(&self) -> Option<ActivityReport> {
        let mut inner = self.inner.lock();
        let used_at_ms: Vec<_> = inner.unsent.extract_if(|_, _| true).take(MAX_REPORT_ENTRIES).collect();
        let reasons = used_at_ms.iter().filter_map(|(id, _)| Some((*id, *inner.reasons.get(id)?))).collect();
        (!used_at_ms.is_empty()).then_some(ActivityReport { used_at_ms, reasons })
    }

    /// Merges a peer's report. Timestamps that clock skew has moved are clamped to the recent past.
    pub fn merge_report(&self, report: ActivityReport) {
        let now_ms = now_ms();
        let mut inner = self.inner.lock();
        for (sandbox_id, at_ms) in report.used_at_ms {
            let at_ms = at_ms.clamp(now_ms.saturating_sub(REPORT_AGE_MAX_MS), now_ms);
            inner.record(sandbox_id, at_ms, report.reasons.get(&sandbox_id).copied());
        }
    }

    pub fn snapshot(&self) -> ActivitySnapshot {
        let inner = self.inner.lock();
        let used_at_ms = inner.last_ms.iter().map(|(sandbox_id, at_ms)| (*sandbox_id, *at_ms)).collect();
        ActivitySnapshot { since_ms: inner.since_ms, used_at_ms }
    }

    /// Merges peer snapshots atomically, because a single snapshot could make a sandbox appear idle.
    pub fn merge_snapshots(&self, snapshots: Vec<ActivitySnapshot>) {
        let (now_ms, mut inner) = (now_ms(), self.inner.lock());
        inner.since_ms = snapshots.iter().map(|snapshot| snapshot.since_ms).fold(inner.since_ms, u64::min);
        for (sandbox_id, at_ms) in snapshots.into_iter().flat_map(|snapshot| snapshot.used_at_ms) {
            inner.record(sandbox_id, at_ms.min(now_ms), None);
        }
    }

    /// Passes all tracked IDs to `deleted`, and removes the IDs that it returns.
    pub fn prune(&self, deleted: impl FnOnce(Vec<SandboxId>) -> Vec<SandboxId>) {
        let known = self.inner.lock().last_ms.keys().copied().collect();
        let deleted = deleted(known);
        let mut inner = self.inner.lock();
        for sandbox_id in deleted {
            inner.last_ms.remove(&sandbox_id);
            inner.reasons.remove(&sandbox_id);
        }
    }

    /// Returns the time since which activity is fully known. Sandboxes without an entry have been idle since
    /// then.
    pub fn known_since_ms(&self) -> u64 {
        self.inner.lock().since_ms
    }

    /// Returns the kind of the sandbox's latest activity.
    pub fn reason(&self, sandbox_id: SandboxId) -> AwakeReason {
        self.inner.lock().reasons.get(&sandbox_id).copied().unwrap_or(AwakeReason::Request)
    }

    pub fn last_ms(&self, sandbox_id: SandboxId) -> Option<u64> {
        self.inner.lock().last_ms.get(&sandbox_id).copied()
    }
}

/// Records a timestamp unless a newer one exists. Returns the newest timestamp evicted to free space, or 0.
fn insert_bounded(last_ms: &mut HashMap<SandboxId, u64>, sandbox_id: SandboxId, at_ms: u64) -> u64 {
    let mut median = 0;
    if last_ms.len() >= MAX_TRACKED && !last_ms.contains_key(&sandbox_id) {
        let mut times: Vec<u64> = last_ms.values().copied().collect();
        let middle = times.len() / 2;
        median = *times.select_nth_unstable(middle).1;
        last_ms.retain(|_, at| *at > median);
    }
    let last = last_ms.entry(sandbox_id).or_default();
    *last = at_ms.max(*last);
    median
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::RegionOrdinal;
    use futures_util::FutureExt;

    use super::*;

    fn sandbox(n: u16) -> SandboxId {
        let mut random = [0; 14];
        random[..2].copy_from_slice(&n.to_be_bytes());
        SandboxId::new(RegionOrdinal::new(0).unwrap(), random)
    }

    #[test]
    fn report_propagates_activity_to_peer() {
        let (local, remote) = (Activity::default(), Activity::default());
        local.touch(sandbox(1));

        remote.merge_report(local.take_report().unwrap());

        assert_eq!(remote.last_ms(sandbox(1)), local.last_ms(sandbox(1)));
        assert_eq!(
            (local.take_report(), remote.take_report()),
            (None, None),
            "activity is sent once and not forwarded"
        );
    }

    #[test]
    fn a_report_of_only_excluded_sandboxes_is_dropped() {
        let report = ActivityReport {
            used_at_ms: vec![(sandbox(1), 7), (sandbox(2), 8)],
            ..ActivityReport::default()
        };

        let remainder = report.without(|it| it == sandbox(1)).unwrap();

        assert_eq!(remainder.used_at_ms, [(sandbox(2), 8)]);
        assert_eq!(remainder.without(|it| it == sandbox(2)), None);
    }

    #[test]
    fn pruning_leaves_other_entries_intact() {
        let activity = Activity::default();
        activity.merge_snapshots(vec![ActivitySnapshot {
            since_ms: 5,
            used_at_ms: vec![(sandbox(1), 7), (sandbox(2), 8)],
        }]);

        activity.prune(|known| known.into_iter().filter(|it| *it == sandbox(2)).collect());

        assert_eq!(activity.snapshot(), ActivitySnapshot { since_ms: 5, used_at_ms: vec![(sandbox(1), 7)] });
    }

    #[test]
    fn restarted_node_resyncs_from_peer() {
        let (peer, restarted) = (Activity::default(), Activity::default());
        peer.merge_snapshots(vec![ActivitySnapshot { since_ms: 5, used_at_ms: vec![(sandbox(1), 7)] }]);
        assert!(restarted.known_since_ms() > 7);

        restarted.merge_snapshots(vec![peer.snapshot()]);

        assert_eq!((restarted.known_since_ms(), restarted.last_ms(sandbox(1))), (5, Some(7)));
        assert_eq!(restarted.take_report(), None);
    }

    #[test]
    fn timestamps_are_clamped_and_monotonic() {
        let activity = Activity::default();
        activity.merge_report(ActivityReport {
            used_at_ms: vec![(sandbox(1), u64::MAX)],
            ..ActivityReport::default()
        });
        let last_ms = activity.last_ms(sandbox(1)).unwrap();
        assert!(last_ms <= now_ms());

        activity
            .merge_report(ActivityReport { used_at_ms: vec![(sandbox(1), 5)], ..ActivityReport::default() });

        assert_eq!(activity.last_ms(sandbox(1)), Some(last_ms));
    }

    #[test]
    fn activity_from_a_peer_whose_clock_is_behind_counts_as_recent() {
        let (activity, before_ms) = (Activity::default(), now_ms());

        activity.merge_report(ActivityReport {
            used_at_ms: vec![(sandbox(1), before_ms - 3_600_000)],
            ..ActivityReport::default()
        });

        assert!(activity.last_ms(sandbox(1)) >= Some(before_ms - REPORT_AGE_MAX_MS));
    }

    #[tokio::test]
    async fn touch_and_broadcast_waits_for_delivery() {
        let activity = Activity::default();
        let touched = activity.touch_and_broadcast(sandbox(1));
        tokio::pin!(touched);
        assert!(touched.as_mut().now_or_never().is_none());

        let waiters = activity.take_waiters();
        assert!(activity.take_report().is_some());
        assert!(touched.as_mut().now_or_never().is_none(), "the broadcast is still in flight");
        drop(waiters);

        touched.await;
    }

    #[test]
    fn peers_learn_the_reason_for_the_latest_activity() {
        let (owner, peer) = (Activity::default(), Activity::default());
        owner.touch_at(sandbox(1), now_ms(), AwakeReason::Cpu);
        peer.merge_report(owner.take_report().unwrap());
        assert_eq!(peer.reason(sandbox(1)), AwakeReason::Cpu);

        owner.touch(sandbox(1));
        peer.merge_report(owner.take_report().unwrap());
        assert_eq!(peer.reason(sandbox(1)), AwakeReason::Request);
    }

    #[tokio::test]
    async fn a_connection_either_prevents_a_pause_or_waits_for_it() {
        let (activity, since_ms) = (Activity::default(), now_ms());
        assert!(activity.admit(sandbox(1)).await);
        assert!(activity.close_if_idle(sandbox(1), since_ms).is_none());

        let closing = activity.close_if_idle(sandbox(2), since_ms).unwrap();
        let mut admitted = std::pin::pin!(activity.admit(sandbox(2)));
        assert!(admitted.as_mut().now_or_never().is_none());
        drop(closing);
        assert!(!admitted.await);
    }

    #[test]
    fn large_report_is_split_into_batches() {
        let activity = Activity::default();
        (0..5_000).for_each(|n| activity.touch(sandbox(n)));

        let parts: Vec<usize> =
            std::iter::from_fn(|| Some(activity.take_report()?.used_at_ms.len())).collect();

        assert_eq!(parts, [MAX_REPORT_ENTRIES, MAX_REPORT_ENTRIES, 1_000]);
    }
}
