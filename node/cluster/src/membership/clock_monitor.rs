//! Watches this node's wall clock for steps and for skew against its peers, and logs the changes.
//! [`atoll_consensus::clock`] has the rules.

use std::time::Duration;

use atoll_consensus::clock::{ClockSteps, Skew, TimerClock};
use tracing::{info, warn};

/// A starting node waits this long for the clock of a peer, and then trusts its own.
const PEER_WAIT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct ClockMonitor {
    first_reading: Option<Duration>,
    steps: ClockSteps,
    last_skew: Skew,
}

impl ClockMonitor {
    /// Records readings of the wall clock, the monotonic clock and the peers' clocks, all for the same instant.
    pub(super) fn observe(&mut self, now_ms: u64, uptime: Duration, peers_ms: &[u64]) -> TimerClock {
        if let Some(step_ms) = self.steps.observe(now_ms, uptime.as_millis() as u64) {
            warn!(step_ms, "the system clock jumped; sandbox timers may fire late");
        }
        let skew = Skew::measure(now_ms, peers_ms);
        self.log_change(skew);
        let has_waited = uptime.saturating_sub(*self.first_reading.get_or_insert(uptime)) >= PEER_WAIT;
        let skew = (has_waited || !peers_ms.is_empty()).then_some(skew);
        TimerClock { now_ms, skew, steps: self.steps.clone() }
    }

    fn log_change(&mut self, skew: Skew) {
        let status = |skew: Skew| (skew.is_outvoted, !skew.is_outvoted && skew.lag_ms > 0);
        if status(std::mem::replace(&mut self.last_skew, skew)) == status(skew) {
            return;
        }
        if skew.is_outvoted {
            warn!(
                offset_ms = skew.offset_ms,
                "this node's clock disagrees with its peers, so its sandbox timers are suspended; synchronize the clocks"
            );
        } else if skew.lag_ms > 0 {
            warn!(
                lag_ms = skew.lag_ms,
                "a peer's clock is behind, which delays sandbox timers; synchronize the clocks"
            );
        } else {
            info!("the clocks agree again; sandbox timers run normally");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_starting_node_waits_for_the_clock_of_a_peer() {
        let (mut monitor, uptime) = (ClockMonitor::default(), Duration::from_secs(100));

        assert_eq!(monitor.observe(1_000, uptime, &[]).region_now_ms(), None);
        assert_eq!(monitor.observe(1_000, uptime, &[1_000]).region_now_ms(), Some(1_000));
        assert_eq!(monitor.observe(6_000, uptime + PEER_WAIT, &[]).region_now_ms(), Some(6_000));
    }
}
