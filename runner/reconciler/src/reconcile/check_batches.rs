//! Coalesces the checkpoint timers of idle sandboxes.
//!
//! Checking an unchanged disk is little work, but wakes several threads in the node and the runner. Checks
//! that run back to back share those wakeups.

use std::collections::BTreeMap;
use std::time::Instant;

/// A check runs early by at most its delay divided by this.
const SLACK_DIVISOR: u32 = 10;
/// Bounds the time for which a batch holds up other checkpoints.
const BATCH_SIZE_MAX: usize = 16;

/// The number of checks scheduled for each future time.
#[derive(Debug, Default)]
pub(super) struct CheckBatches(BTreeMap<Instant, usize>);

impl CheckBatches {
    /// Adds a check to a batch and returns the batch's time, which is never after `deadline`.
    pub(super) fn join(&mut self, deadline: Instant, now: Instant) -> Instant {
        self.0 = self.0.split_off(&now);
        let earliest = deadline - deadline.saturating_duration_since(now) / SLACK_DIVISOR;
        let open = self.0.range(earliest..=deadline).find(|(_, size)| **size < BATCH_SIZE_MAX);
        let at = open.map_or(deadline, |(at, _)| *at);
        *self.0.entry(at).or_default() += 1;
        at
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn checks_share_bounded_batches_and_are_never_late() {
        let (mut batches, start) = (CheckBatches::default(), Instant::now());
        let at = |seconds: u64| start + Duration::from_secs(seconds);

        assert_eq!(batches.join(at(60), start), at(60));
        assert_eq!(batches.join(at(67), at(7)), at(67), "the first batch is too early");
        for _ in 1..BATCH_SIZE_MAX {
            assert_eq!(batches.join(at(65), at(7)), at(60));
        }
        assert_eq!(batches.join(at(65), at(7)), at(65), "one batch is full, and the other too late");

        batches.join(at(160), at(100));
        assert_eq!(batches.0.len(), 1, "past batches are dropped");
    }
}
