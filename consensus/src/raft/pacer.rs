//! Schedules openraft's ticks, which would otherwise wake every replica several times a second.
//!
//! A leader sends heartbeats on each tick. While its group is idle, it ticks less often, and every append tells
//! the follower how much longer to wait for the next. Followers therefore tolerate the same delays in both
//! modes.
//!
//! ```text
//! active ──no write or failed append for IDLE_AFTER──▶ idle ──write, or failed append to a voter──▶ active
//! ```

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::consensus::Timings;

const IDLE_AFTER: Duration = Duration::from_secs(2);
/// Idle intervals are multiples of this, so that a node's groups and its other timers fire together.
const IDLE_STEP_MS: u64 = 500;

pub struct Pacer {
    interval: Duration,
    idle_interval: Duration,
    /// The origin of the idle schedule. `None` keeps the group active.
    idle_epoch: watch::Receiver<Option<Instant>>,
    ticks: Arc<Notify>,
    /// Notified when the next tick moves to an earlier time.
    recheck: Arc<Notify>,
    state: Mutex<State>,
}

struct State {
    ticked_at: Instant,
    next_tick: Instant,
    active_at: Instant,
    leader_log: Option<u64>,
    is_idle: bool,
}

/// Ends the idle mode if an append fails or is cancelled.
pub struct PendingAppend<'p>(Option<&'p Pacer>);

impl Pacer {
    pub fn new(
        timings: Timings,
        idle_epoch: watch::Receiver<Option<Instant>>,
        ticks: Arc<Notify>,
        recheck: Arc<Notify>,
    ) -> Pacer {
        // This is the interval that openraft would use.
        let interval_ms = (timings.heartbeat_ms * 3 / 2).max(1);
        // Node leases ignore one interval of silence, which is safe only as long as no other leader can be elected.
        let idle_ms = interval_ms.next_multiple_of(IDLE_STEP_MS).min(timings.election_max_ms);
        let (interval, now) = (Duration::from_millis(interval_ms), Instant::now());
        let idle_interval = Duration::from_millis(idle_ms).max(interval);
        let state = State {
            ticked_at: now,
            next_tick: now + interval,
            active_at: now,
            leader_log: None,
            is_idle: false,
        };
        Pacer { interval, idle_interval, idle_epoch, ticks, recheck, state: Mutex::new(state) }
    }

    /// Ticks if a tick is due, and returns the time of the next. `leader_log` is the last log index if this
    /// replica leads.
    pub fn tick_if_due(&self, leader_log: Option<u64>, now: Instant) -> Instant {
        let mut state = self.state.lock();
        if leader_log.is_none() || leader_log != state.leader_log {
            state.leader_log = leader_log;
            state.active_at = now;
        }
        if now >= state.next_tick {
            let epoch = if now - state.active_at >= IDLE_AFTER { *self.idle_epoch.borrow() } else { None };
            state.is_idle = epoch.is_some();
            state.ticked_at = now;
            state.next_tick = epoch.map_or(now + self.interval, |epoch| self.next_idle_tick(epoch, now));
            self.ticks.notify_one();
        }
        state.next_tick
    }

    /// Returns how much later than usual the next heartbeat may be sent, if the group is idle.
    pub fn heartbeat_delay(&self) -> Option<Duration> {
        self.state.lock().is_idle.then(|| self.idle_interval - self.interval)
    }

    /// Returns the time between two heartbeats in the current mode.
    pub fn current_interval(&self) -> Duration {
        if self.state.lock().is_idle { self.idle_interval } else { self.interval }
    }

    /// Tracks an append to a voter.
    pub fn begin_append(&self) -> PendingAppend<'_> {
        PendingAppend(Some(self))
    }

    /// Ends the idle mode.
    pub fn activate(&self) {
        let mut state = self.state.lock();
        state.active_at = Instant::now();
        if std::mem::take(&mut state.is_idle) {
            state.next_tick = state.ticked_at + self.interval;
            self.recheck.notify_one();
        }
    }

    fn next_idle_tick(&self, epoch: Instant, now: Instant) -> Instant {
        let phase = (now - epoch).as_nanos() % self.idle_interval.as_nanos();
        // openraft sends no heartbeat on a tick that closely follows another, so the gap between heartbeats
        // would exceed the announced delay.
        now + (self.idle_interval - Duration::from_nanos(phase as u64)).max(self.interval)
    }
}

impl PendingAppend<'_> {
    pub fn succeed(&mut self) {
        self.0 = None;
    }
}

impl Drop for PendingAppend<'_> {
    fn drop(&mut self) {
        if let Some(pacer) = self.0 {
            pacer.activate();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_idle_leader_with_responsive_voters_slows_down() {
        let start = Instant::now();
        let (epoch, receiver) = watch::channel(Some(start));
        let pacer = Pacer::new(Timings::default(), receiver, Arc::default(), Arc::default());
        let next_tick = |log: Option<u64>, now_ms: u64| {
            (pacer.tick_if_due(log, start + Duration::from_millis(now_ms)) - start).as_millis()
        };

        assert_eq!(next_tick(None, 3_000), 3_150);
        assert_eq!(next_tick(Some(1), 4_000), 4_150);
        assert_eq!(next_tick(Some(1), 6_100), 6_500);
        pacer.begin_append().succeed();
        assert_eq!(pacer.heartbeat_delay(), Some(Duration::from_millis(350)));

        assert_eq!(next_tick(Some(2), 6_500), 6_650, "a write ends the idle mode");
        assert_eq!(next_tick(Some(2), 9_000), 9_500);
        drop(pacer.begin_append());
        assert_eq!((next_tick(Some(2), 9_100), pacer.heartbeat_delay()), (9_150, None));

        assert_eq!(next_tick(Some(2), 12_450), 12_600, "a tick at 12,500 would send no heartbeat");
        assert_eq!(next_tick(Some(2), 12_600), 13_000);

        epoch.send_replace(None);
        assert_eq!(next_tick(Some(2), 20_000), 20_150);
    }
}
