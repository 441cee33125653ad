//! Periodic timers that fire together. Waking a thread costs an idle node more than the work of most ticks.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

pub(crate) static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns an interval that ticks immediately, and then at multiples of `period` on a process-wide schedule.
pub(crate) fn ticker(period: Duration) -> Interval {
    let mut interval = interval_at(*EPOCH, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}
