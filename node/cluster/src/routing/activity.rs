//! Tracks when each sandbox was last used. Traffic counts as activity; an idle open connection does not. Each
//! node broadcasts the activity it observes to its region, and resyncs from its peers after a restart or
//! partition. Activity never enters a Raft log.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_common::clock::now_ms;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, oneshot};

/// When this many sandboxes are tracked, the older half is evicted.
const REMEMBERED_MAX: usize = 100_000;
/// Maximum entries per report. The remainder goes in the next report.
const NEWS_MAX: usize = 2_000;
/// How long an unresponsive peer may delay [`Activity::touch_and_broadcast`].
const TOLD_DEADLINE: Duration = Duration::from_secs(1);

/// The activity that a node has recorded since its last report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct News {
    pub used_at_ms: Vec<(SandboxId, u64)>,
}

/// All activity known to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastUses {
    /// Sandboxes that are not listed have not been used since this time.
    since_ms: u64,
    used_at_ms: Vec<(SandboxId, u64)>,
}

pub struct Activity {
    seen: Mutex<Seen>,
    urgent: Notify,
}

#[derive(Default)]
struct Seen {
    /// See [`ActivitySnapshot`].
    since_ms: u64,
    last_ms: HashMap<SandboxId, u64>,
    /// Activity that has not been broadcast yet.
    news: HashMap<SandboxId, u64>,
    waiting: Waiting,
}

/// Callers waiting for the next broadcast to complete. Dropping this wakes them.
pub type Waiting = Vec<oneshot::Sender<()>>;

impl Default for Activity {
    fn default() -> Activity {
        Activity { seen: Mutex::new(Seen { since_ms: now_ms(), ..Seen::default() }), urgent: Notify::new() }
    }
}

impl Seen {
    fn remember(&mut self, sandbox_id: SandboxId, at_ms: u64) {
        let forgotten_until_ms = remember(&mut self.last_ms, sandbox_id, at_ms);
        self.since_ms = self.since_ms.max(forgotten_until_ms);
    }
}

impl Activity {
    pub fn touch(&self, sandbox_id: SandboxId) {
        drop(self.note(sandbox_id));
    }

    /// Records activity and waits until the region's other nodes have it, because the client may query any of
    /// them next.
    pub async fn touch_for_all(&self, sandbox_id: SandboxId) {
        let (telling, told) = oneshot::channel();
        self.note(sandbox_id).waiting.push(telling);
        self.urgent.notify_one();
        // The broadcast continues after a timeout.
        let _ = tokio::time::timeout(TOLD_DEADLINE, told).await;
    }

    fn note(&self, sandbox_id: SandboxId) -> MutexGuard<'_, Seen> {
        let now_ms = now_ms();
        let mut seen = self.seen.lock().expect("lock poisoned");
        seen.remember(sandbox_id, now_ms);
        remember(&mut seen.news, sandbox_id, now_ms);
        seen
    }

    /// Takes the current waiters. Call this before [`Activity::take_report`], so that the report includes
    /// their updates.
    pub fn waiting(&self) -> Waiting {
        std::mem::take(&mut self.seen.lock().expect("lock poisoned").waiting)
    }

    /// Resolves when an update must be broadcast immediately.
    pub async fn urgent(&self) {
        self.urgent.notified().await;
    }

    /// Takes the next batch of unsent activity, if any.
    pub fn news(&self) -> Option<News> {
        let mut seen = self.seen.lock().expect("lock poisoned");
        if seen.news.len() <= NEWS_MAX {
            let used_at_ms: Vec<_> = std::mem::take(&mut seen.news).into_iter().collect();
            return (!used_at_ms.is_empty()).then_some(News { used_at_ms });
        }
        let some: Vec<SandboxId> = seen.news.keys().copied().take(NEWS_MAX).collect();
        let used_at_ms = some.into_iter().filter_map(|id| seen.news.remove_entry(&id)).collect();
        Some(News { used_at_ms })
    }

    /// Merges a peer's report. Future timestamps, caused by clock skew, are clamped to now.
    pub fn heard(&self, news: News) {
        let now_ms = now_ms();
        let mut seen = self.seen.lock().expect("lock poisoned");
        for (sandbox_id, at_ms) in news.used_at_ms {
            seen.remember(sandbox_id, at_ms.min(now_ms));
        }
    }

    pub fn last_uses(&self) -> LastUses {
        let seen = self.seen.lock().expect("lock poisoned");
        let used_at_ms = seen.last_ms.iter().map(|(sandbox_id, at_ms)| (*sandbox_id, *at_ms)).collect();
        LastUses { since_ms: seen.since_ms, used_at_ms }
    }

    /// Merges peer snapshots atomically, because a single snapshot could make a sandbox appear idle.
    pub fn recall(&self, answers: Vec<LastUses>) {
        let (now_ms, mut seen) = (now_ms(), self.seen.lock().expect("lock poisoned"));
        seen.since_ms = answers.iter().map(|uses| uses.since_ms).fold(seen.since_ms, u64::min);
        for (sandbox_id, at_ms) in answers.into_iter().flat_map(|uses| uses.used_at_ms) {
            seen.remember(sandbox_id, at_ms.min(now_ms));
        }
    }

    /// Passes all tracked IDs to `deleted`, and removes the IDs that it returns.
    pub fn forget(&self, deleted: impl FnOnce(Vec<SandboxId>) -> Vec<SandboxId>) {
        let known = self.seen.lock().expect("lock poisoned").last_ms.keys().copied().collect();
        let deleted = deleted(known);
        let mut seen = self.seen.lock().expect("lock poisoned");
        for sandbox_id in deleted {
            seen.last_ms.remove(&sandbox_id);
        }
    }

    /// Returns the time since which activity is fully known. Sandboxes without an entry have been idle since
    /// then.
    pub fn known_since_ms(&self) -> u64 {
        self.seen.lock().expect("lock poisoned").since_ms
    }

    pub fn last_ms(&self, sandbox_id: SandboxId) -> Option<u64> {
        self.seen.lock().expect("lock poisoned").last_ms.get(&sandbox_id).copied()
    }
}

/// Records a timestamp unless a newer one exists. Returns the newest timestamp evicted to free space, or 0.
fn remember(last_ms: &mut HashMap<SandboxId, u64>, sandbox_id: SandboxId, at_ms: u64) -> u64 {
    let mut median = 0;
    if last_ms.len() >= REMEMBERED_MAX && !last_ms.contains_key(&sandbox_id) {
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
    fn what_one_node_sees_the_others_know_after_its_news() {
        let (here, there) = (Activity::default(), Activity::default());
        here.touch(sandbox(1));

        there.heard(here.news().unwrap());

        assert_eq!(there.last_ms(sandbox(1)), here.last_ms(sandbox(1)));
        assert_eq!((here.news(), there.news()), (None, None), "activity is sent once and not forwarded");
    }

    #[test]
    fn forgetting_a_deleted_sandbox_says_nothing_of_the_others() {
        let activity = Activity::default();
        activity.recall(vec![LastUses { since_ms: 5, used_at_ms: vec![(sandbox(1), 7), (sandbox(2), 8)] }]);

        activity.forget(|known| known.into_iter().filter(|it| *it == sandbox(2)).collect());

        assert_eq!(activity.last_uses(), LastUses { since_ms: 5, used_at_ms: vec![(sandbox(1), 7)] });
    }

    #[test]
    fn a_node_that_has_restarted_knows_as_much_as_its_neighbour() {
        let (neighbour, restarted) = (Activity::default(), Activity::default());
        neighbour.recall(vec![LastUses { since_ms: 5, used_at_ms: vec![(sandbox(1), 7)] }]);
        assert!(restarted.known_since_ms() > 7);

        restarted.recall(vec![neighbour.last_uses()]);

        assert_eq!((restarted.known_since_ms(), restarted.last_ms(sandbox(1))), (5, Some(7)));
        assert_eq!(restarted.news(), None);
    }

    #[test]
    fn a_clock_that_is_ahead_uses_nothing_in_the_future_and_no_use_is_taken_back() {
        let activity = Activity::default();
        activity.heard(News { used_at_ms: vec![(sandbox(1), u64::MAX)] });
        let last_ms = activity.last_ms(sandbox(1)).unwrap();
        assert!(last_ms <= now_ms());

        activity.heard(News { used_at_ms: vec![(sandbox(1), 5)] });

        assert_eq!(activity.last_ms(sandbox(1)), Some(last_ms));
    }

    #[tokio::test]
    async fn whoever_tells_all_waits_until_they_were_told() {
        let activity = Activity::default();
        let touched = activity.touch_for_all(sandbox(1));
        tokio::pin!(touched);
        assert!(touched.as_mut().now_or_never().is_none());

        let waiting = activity.waiting();
        assert!(activity.news().is_some());
        assert!(touched.as_mut().now_or_never().is_none(), "the broadcast is still in flight");
        drop(waiting);

        touched.await;
    }

    #[test]
    fn much_news_is_said_in_parts() {
        let activity = Activity::default();
        (0..5_000).for_each(|n| activity.touch(sandbox(n)));

        let parts: Vec<usize> = std::iter::from_fn(|| Some(activity.news()?.used_at_ms.len())).collect();

        assert_eq!(parts, [NEWS_MAX, NEWS_MAX, 1_000]);
    }
}
