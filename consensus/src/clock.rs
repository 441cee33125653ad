//! Decides whether a timer has expired, although wall clocks can be wrong. A timer may fire late, but not early.
//!
//! Timestamps come from the wall clock of any node in the region, so a [`TimerClock`] applies three rules:
//!
//! - A node whose clock disagrees with the majority fires no timers.
//! - The other nodes follow the slowest clock, because its timestamps look older than they are.
//! - A forward step of the local clock does not count as elapsed time.

/// Clocks agree if they differ by at most this much.
pub const SKEW_MAX_MS: u64 = 5_000;
/// A change of the wall clock relative to the monotonic clock counts as a step from this size on.
const STEP_MIN_MS: u64 = 2_000;
const STEPS_MAX: usize = 16;

/// The result of comparing this node's clock with those of its peers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Skew {
    /// How far this node's clock is ahead of the median of its peers.
    pub offset_ms: i64,
    /// Whether this node's clock lacks a majority, in which the node counts itself.
    pub is_outvoted: bool,
    /// How far the slowest clock is behind this one, or 0 if it is within [`SKEW_MAX_MS`].
    pub lag_ms: u64,
}

impl Skew {
    /// Compares readings that refer to the same instant.
    pub fn measure(local_ms: u64, peers_ms: &[u64]) -> Skew {
        let mut offsets: Vec<i64> = peers_ms.iter().map(|peer_ms| difference(local_ms, *peer_ms)).collect();
        offsets.sort_unstable();
        let agrees = |offset_ms: &&i64| offset_ms.unsigned_abs() <= SKEW_MAX_MS;
        let agreeing = 1 + offsets.iter().filter(agrees).count();
        // Of two middle values, the one closer to this clock is the median.
        let middle = [offsets.len().saturating_sub(1) / 2, offsets.len() / 2];
        let median = middle.iter().filter_map(|at| offsets.get(*at)).min_by_key(|it| it.unsigned_abs());
        let largest = offsets.last().filter(|offset_ms| !agrees(offset_ms));
        Skew {
            offset_ms: median.copied().unwrap_or(0),
            is_outvoted: agreeing * 2 <= 1 + offsets.len(),
            lag_ms: largest.and_then(|offset_ms| u64::try_from(*offset_ms).ok()).unwrap_or(0),
        }
    }
}

/// The steps of the local wall clock since this process started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClockSteps {
    /// The wall clock minus the monotonic clock, at the last reading.
    base_ms: Option<i64>,
    steps: Vec<Step>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Step {
    /// No timestamp from before the step is later than this.
    before_ms: u64,
    /// The first reading after the step.
    after_ms: u64,
    base_before_ms: i64,
}

impl ClockSteps {
    /// Records a reading of both clocks. Returns the size of the step since the last reading, if there was one.
    pub fn observe(&mut self, wall_ms: u64, monotonic_ms: u64) -> Option<i64> {
        let base_ms = difference(wall_ms, monotonic_ms);
        let base_before_ms = self.base_ms.replace(base_ms)?;
        let size_ms = base_ms.saturating_sub(base_before_ms);
        if size_ms.unsigned_abs() < STEP_MIN_MS {
            return None;
        }
        if self.steps.len() == STEPS_MAX {
            // Merging the two oldest steps can only delay timers.
            let oldest = self.steps.remove(0);
            let next = &mut self.steps[0];
            next.before_ms = next.before_ms.max(oldest.before_ms);
            next.base_before_ms = next.base_before_ms.min(oldest.base_before_ms);
        }
        let before_ms = (monotonic_ms + SKEW_MAX_MS).saturating_add_signed(base_before_ms);
        self.steps.push(Step { before_ms, after_ms: wall_ms, base_before_ms });
        Some(size_ms)
    }

    /// Returns how far the clock has stepped forward, in total, since it may have produced the timestamp.
    fn skipped_since(&self, timestamp_ms: u64) -> u64 {
        let later_steps = self.steps.iter().filter(|step| timestamp_ms <= step.before_ms);
        let skipped = later_steps.filter_map(|step| self.base_ms?.checked_sub(step.base_before_ms)).max();
        skipped.and_then(|skipped_ms| u64::try_from(skipped_ms).ok()).unwrap_or(0)
    }
}

/// The time against which timers are checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimerClock {
    /// The local wall clock.
    pub now_ms: u64,
    /// `None` until the peers have had time to report their clocks.
    pub skew: Option<Skew>,
    pub steps: ClockSteps,
}

impl TimerClock {
    /// Returns a clock that has never stepped and agrees with its peers.
    pub fn synchronized(now_ms: u64) -> TimerClock {
        TimerClock { now_ms, skew: Some(Skew::default()), steps: ClockSteps::default() }
    }

    /// Returns a time that every clock in the region has reached, or `None` while timers are suspended.
    pub fn region_now_ms(&self) -> Option<u64> {
        self.skew.filter(|skew| !skew.is_outvoted).map(|skew| self.now_ms.saturating_sub(skew.lag_ms))
    }

    /// Returns whether a deadline that was set at or after `set_at_ms` has certainly passed.
    pub fn has_passed(&self, deadline_ms: u64, set_at_ms: u64) -> bool {
        let deadline_ms = deadline_ms.saturating_add(self.steps.skipped_since(set_at_ms));
        self.region_now_ms().is_some_and(|now_ms| deadline_ms <= now_ms)
    }

    /// Returns whether the duration has certainly elapsed. A duration of zero needs no clock.
    pub fn has_elapsed(&self, since_ms: u64, duration_ms: u64) -> bool {
        duration_ms == 0 || self.has_passed(since_ms.saturating_add(duration_ms), since_ms)
    }

    /// Returns the time of the last step.
    pub fn stepped_at_ms(&self) -> Option<u64> {
        self.steps.steps.last().map(|step| step.after_ms)
    }
}

fn difference(one_ms: u64, other_ms: u64) -> i64 {
    let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    signed(one_ms) - signed(other_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_800_000_000_000;
    const MINUTE_MS: u64 = 60_000;
    const HOUR_MS: i64 = 3_600_000;

    /// Returns the skew of a node whose peers are ahead of it by the given amounts.
    fn skew(peers_ahead_ms: &[i64]) -> Skew {
        let peers_ms: Vec<u64> =
            peers_ahead_ms.iter().map(|ms| START_MS.saturating_add_signed(*ms)).collect();
        Skew::measure(START_MS, &peers_ms)
    }

    #[test]
    fn a_clock_needs_a_majority_and_waits_for_the_slowest_peer() {
        let cases: [(&[i64], i64, bool, i64); 10] = [
            (&[], 0, false, 0),
            (&[5_000], -5_000, false, 0),
            (&[-5_001], 5_001, true, 5_001),
            (&[HOUR_MS], -HOUR_MS, true, 0),
            (&[-HOUR_MS, -HOUR_MS], HOUR_MS, true, HOUR_MS),
            (&[HOUR_MS, HOUR_MS], -HOUR_MS, true, 0),
            (&[10, HOUR_MS], -10, false, 0),
            (&[10, -HOUR_MS], -10, false, HOUR_MS),
            (&[0, HOUR_MS, HOUR_MS], -HOUR_MS, true, 0),
            (&[0, 0, HOUR_MS, -HOUR_MS], 0, false, HOUR_MS),
        ];
        for (peers, offset_ms, is_outvoted, lag_ms) in cases {
            assert_eq!(skew(peers), Skew { offset_ms, is_outvoted, lag_ms: lag_ms as u64 }, "{peers:?}");
        }
    }

    #[test]
    fn skew_suspends_or_delays_timers() {
        for (skew, age_minutes, has_elapsed) in [
            (Some(skew(&[0, 0])), 14, false),
            (Some(skew(&[0, 0])), 15, true),
            (Some(skew(&[0, HOUR_MS])), 15, true),
            (Some(skew(&[0, -HOUR_MS])), 74, false),
            (Some(skew(&[0, -HOUR_MS])), 75, true),
            (Some(skew(&[-HOUR_MS, -HOUR_MS])), 10_000, false),
            (None, 10_000, false),
        ] {
            let clock = TimerClock { skew, ..TimerClock::synchronized(START_MS) };
            let since_ms = START_MS - age_minutes * MINUTE_MS;
            assert_eq!(clock.has_elapsed(since_ms, 15 * MINUTE_MS), has_elapsed, "{skew:?} {age_minutes}");
            assert!(clock.has_elapsed(since_ms, 0));
        }
    }

    /// Steps the clock once a minute. Returns the real minutes until a 30-minute timer fires, which starts just
    /// before the step with the given index.
    fn minutes_until_due(steps_ms: &[i64], starts_before: usize) -> u64 {
        let (mut clock, mut since_ms) = (TimerClock::synchronized(START_MS), None);
        for minute in 0.. {
            clock.steps.observe(clock.now_ms, minute as u64 * MINUTE_MS);
            since_ms = since_ms.or((minute == starts_before).then_some(clock.now_ms));
            if since_ms.is_some_and(|since_ms| clock.has_elapsed(since_ms, 30 * MINUTE_MS)) {
                return (minute - starts_before) as u64;
            }
            clock.now_ms =
                (clock.now_ms + MINUTE_MS).saturating_add_signed(*steps_ms.get(minute).unwrap_or(&0));
        }
        unreachable!()
    }

    #[test]
    fn steps_never_make_a_timer_fire_early() {
        let cases: [(&[i64], usize, u64); 9] = [
            (&[], 0, 30),
            (&[HOUR_MS], 0, 30),
            (&[HOUR_MS], 1, 30),
            (&[HOUR_MS, 24 * HOUR_MS], 0, 30),
            (&[HOUR_MS, 24 * HOUR_MS], 1, 30),
            (&[HOUR_MS, -HOUR_MS], 0, 30),
            (&[-HOUR_MS, HOUR_MS], 1, 30),
            (&[HOUR_MS; STEPS_MAX + 4], 0, 30),
            // A backward step delays the timers that are running.
            (&[-HOUR_MS], 0, 90),
        ];
        for (steps_ms, starts_before, minutes) in cases {
            assert_eq!(minutes_until_due(steps_ms, starts_before), minutes, "{steps_ms:?} {starts_before}");
        }
    }
}
