//! Remembers the newest image of each sandbox's disk, which may be newer than its recorded checkpoint.
//!
//! This state is only a cache. After a restart, the next image builds on the recorded checkpoint, or contains
//! the whole disk.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_images::store::InUseGuard;
use atoll_runtime::{Incarnation, Layer};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::assignment::CheckpointTaken;

/// A merge is too expensive to retry in every round of every checkpoint.
const COMPACTION_RETRY_DELAY: Duration = Duration::from_secs(300);

#[derive(Clone, Default)]
pub(crate) struct Chains(Arc<Mutex<HashMap<Incarnation, Chain>>>);

#[derive(Default)]
struct Chain {
    /// The layers of the sandbox's image.
    base: Vec<Layer>,
    /// The layers that replace `base` in images of the disk.
    compacted: Vec<Layer>,
    /// When to compact again, if the last attempt failed.
    retry_at: Option<Instant>,
    /// The guard keeps the image in the store even if no record references it.
    head: Option<(CheckpointTaken, Option<InUseGuard>)>,
    /// The time of the latest capture or checkpoint, in Unix milliseconds.
    time_ms: u64,
}

impl Chains {
    /// Returns the earliest time that the next capture or checkpoint can have. It is later than all earlier ones, even
    /// if the clock has been set back.
    pub(crate) fn next_time(&self, incarnation: Incarnation, restore_point_ms: u64) -> u64 {
        let last_ms = self.0.lock().get(&incarnation).map_or(0, |chain| chain.time_ms);
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        last_ms.max(restore_point_ms).saturating_add(1).max(now.as_millis() as u64)
    }

    /// Returns the time of a capture or checkpoint that is about to read the disk.
    pub(crate) fn advance_time(&self, incarnation: Incarnation, restore_point_ms: u64) -> u64 {
        let time_ms = self.next_time(incarnation, restore_point_ms);
        self.0.lock().entry(incarnation).or_default().time_ms = time_ms;
        time_ms
    }

    pub(super) fn head(&self, incarnation: Incarnation) -> Option<CheckpointTaken> {
        self.0.lock().get(&incarnation)?.head.as_ref().map(|(head, _)| head.clone())
    }

    /// Does nothing if the sandbox was removed since [`Chains::set_compacted`].
    pub(super) fn set_head(
        &self,
        incarnation: Incarnation,
        head: CheckpointTaken,
        guard: Option<InUseGuard>,
    ) {
        if let Some(chain) = self.0.lock().get_mut(&incarnation) {
            chain.head = Some((head, guard));
        }
    }

    /// Returns the compacted form of `base` that this sandbox uses, or else one that another sandbox uses. A
    /// sandbox whose compaction has failed uses `base` itself until its retry is due.
    pub(super) fn compacted(&self, incarnation: Incarnation, base: &[Layer]) -> Option<Vec<Layer>> {
        let chains = self.0.lock();
        let own =
            chains.get(&incarnation).filter(|chain| chain.retry_at.is_none_or(|at| Instant::now() < at));
        let mut candidates = own.into_iter().chain(chains.values().filter(|chain| chain.retry_at.is_none()));
        candidates.find(|chain| chain.base == base).map(|chain| chain.compacted.clone())
    }

    pub(super) fn set_compacted(&self, incarnation: Incarnation, base: Vec<Layer>, compacted: Vec<Layer>) {
        let mut chains = self.0.lock();
        let chain = chains.entry(incarnation).or_default();
        // Reusing the unmerged layers after a failure must not cancel the retry.
        chain.retry_at = chain.retry_at.filter(|_| compacted == base);
        (chain.base, chain.compacted) = (base, compacted);
    }

    pub(super) fn set_compaction_failed(&self, incarnation: Incarnation) {
        self.0.lock().entry(incarnation).or_default().retry_at =
            Some(Instant::now() + COMPACTION_RETRY_DELAY);
    }

    pub(super) fn remove(&self, incarnation: Incarnation) {
        self.0.lock().remove(&incarnation);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_increase_strictly_beyond_a_restore_point_from_the_future() {
        let (chains, incarnation) = (Chains::default(), Incarnation::for_build([1; 14]));
        let future_ms = u64::MAX / 2;

        assert_eq!(chains.advance_time(incarnation, future_ms), future_ms + 1);
        assert_eq!(chains.next_time(incarnation, 0), future_ms + 2);
        assert_eq!(chains.advance_time(incarnation, 0), future_ms + 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_compaction_is_retried_and_not_shared() {
        let chains = Chains::default();
        let (failed, other) = (Incarnation::for_build([1; 14]), Incarnation::for_build([2; 14]));
        chains.set_compaction_failed(failed);
        chains.set_compacted(failed, Vec::new(), Vec::new());
        assert!(chains.compacted(failed, &[]).is_some());
        assert!(chains.compacted(other, &[]).is_none());

        tokio::time::advance(COMPACTION_RETRY_DELAY).await;
        assert!(chains.compacted(failed, &[]).is_none());

        chains.set_compacted(other, Vec::new(), Vec::new());
        assert!(chains.compacted(failed, &[]).is_some(), "a success is shared");
    }
}
