//! The retry schedule for builds and pulls on a node that is low on disk space or memory.

use std::time::Duration;

use tokio::time::Instant;

/// Limit for the sum of all delays, so that an image that never fits does not keep its slot.
const MAX_WAIT: Duration = Duration::from_secs(15 * 60);
const INITIAL_DELAY: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A slow retry has probably filled the disk itself, so the next delay is at least this many times as long.
const SLOW_RETRY_FACTOR: u32 = 4;

/// Exponential backoff with a limit on the total wait.
#[derive(Debug, Default)]
pub struct ShortageBackoff {
    waited: Duration,
    backoff: Duration,
    /// When the last delay ends. The first attempt is not timed, because retries reuse its completed work.
    retry_at: Option<Instant>,
}

impl ShortageBackoff {
    /// Returns the delay after an attempt that failed at `now`, or `None` if the wait has reached its limit.
    pub fn next_delay(&mut self, now: Instant) -> Option<Duration> {
        let remaining = MAX_WAIT.saturating_sub(self.waited);
        if remaining.is_zero() {
            return None;
        }
        let retry_time = self.retry_at.map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        self.backoff = (self.backoff * 2).clamp(INITIAL_DELAY, MAX_BACKOFF);
        let delay = self.backoff.max(retry_time * SLOW_RETRY_FACTOR).min(remaining);
        self.waited += delay;
        self.retry_at = Some(now + delay);
        Some(delay)
    }

    /// Returns the failure reason for a shortage that outlasted the wait.
    pub fn timeout_reason(&self, shortage: &str) -> String {
        format!("gave up after waiting for {} minutes: {shortage}", self.waited.as_secs() / 60)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns all delays in seconds, if every attempt fails after `attempt_s` seconds.
    fn delays(attempt_s: u64) -> Vec<u64> {
        let (mut backoff, mut now) = (ShortageBackoff::default(), Instant::now());
        let mut delays = Vec::new();
        while let Some(delay) = backoff.next_delay(now) {
            now += delay + Duration::from_secs(attempt_s);
            delays.push(delay.as_secs());
        }
        delays
    }

    #[test]
    fn delays_double_up_to_a_minute_and_end_at_the_limit() {
        let delays = delays(0);

        assert_eq!(delays[..6], [5, 10, 20, 40, 60, 60]);
        assert_eq!(delays.iter().sum::<u64>(), MAX_WAIT.as_secs());
    }

    #[test]
    fn slow_attempts_are_repeated_rarely() {
        assert_eq!(delays(100), [5, 400, 400, 95]);
    }
}
