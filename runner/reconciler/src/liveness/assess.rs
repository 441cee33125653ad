//! Decides when to probe a daemon, and whether a daemon that does not respond to the probe is hung.

use std::time::Duration;

use atoll_runtime::DaemonSample;
use tokio::time::Instant;

/// How long a daemon may send nothing after a request before it is probed.
pub(super) const PROBE_DELAY: Duration = Duration::from_secs(3);
/// The interval between probes while a request, such as a long command, waits for its response.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A daemon is hung once it has been able to respond to a probe for this long.
const HUNG_AFTER: Duration = Duration::from_secs(15);
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A longer gap between two samples means that this process was stalled, and possibly the daemon too.
const SAMPLE_GAP_MAX: Duration = Duration::from_secs(3);
/// A runnable daemon that gets one part in this many of a CPU is not considered starved.
const CPU_SHARE_DIVISOR: u32 = 10;
/// Time in uninterruptible sleep counts this many times less, so that a daemon that never wakes is still detected.
const BLOCKED_DIVISOR: u32 = 8;
/// A start that is past its deadline fails once the sandbox has been idle for this long.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(5);
/// An idle gVisor's timers use less CPU time than this in [`STALLED_AFTER`].
const BOOT_CPU_TIME_MIN: Duration = Duration::from_millis(100);

/// The traffic on all connections to one daemon.
#[derive(Debug, Clone, Copy)]
pub(super) struct Traffic {
    /// When the daemon last sent anything.
    pub(super) heard_at: Instant,
    /// When the first request after `heard_at` was sent or failed.
    pub(super) unanswered_since: Option<Instant>,
    /// The number of connections that wait for their first response, or for the daemon to read.
    pub(super) waiting: usize,
}

impl Traffic {
    /// Returns when to probe the daemon, or `None` if no request is waiting for it.
    pub(super) fn probe_at(&self) -> Option<Instant> {
        let after_request = self.unanswered_since.map(|since| since + PROBE_DELAY);
        after_request.or_else(|| (self.waiting > 0).then(|| self.heard_at + PROBE_INTERVAL))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Undecided,
    Hung,
}

/// The evidence against a daemon that has not responded to a probe.
#[derive(Debug, Default)]
pub(super) struct Silence {
    last: Option<(Instant, DaemonSample)>,
    /// The total time in which the daemon could have responded.
    unexcused: Duration,
}

impl Silence {
    /// Adds an observation. `sample` is `None` if the runtime cannot deliver the probe or sample the daemon, which says
    /// nothing about the daemon.
    pub(super) fn observe(&mut self, sample: Option<DaemonSample>, now: Instant) -> Verdict {
        if let (Some((sampled_at, before)), Some(after)) = (self.last, sample) {
            self.unexcused += unexcused_time(&before, &after, (now - sampled_at).min(SAMPLE_GAP_MAX));
        }
        self.last = sample.map(|sample| (now, sample));
        if self.unexcused >= HUNG_AFTER { Verdict::Hung } else { Verdict::Undecided }
    }
}

/// Returns whether the daemon was unable to respond for most of the time between two samples.
pub(super) fn is_starved(before: &DaemonSample, after: &DaemonSample, elapsed: Duration) -> bool {
    unexcused_time(before, after, elapsed) < elapsed / 2
}

/// Returns whether a starting sandbox has worked between two samples, or is waiting for a CPU or the disk.
pub(super) fn is_booting(before: &DaemonSample, after: &DaemonSample) -> bool {
    // The sum falls when a thread exits, which is progress too.
    after.cpu_time.abs_diff(before.cpu_time) >= BOOT_CPU_TIME_MIN && !after.is_frozen
        || after.runnable + after.blocked > 0
}

/// Returns the part of the time between two samples in which a healthy daemon could have responded.
fn unexcused_time(before: &DaemonSample, after: &DaemonSample, elapsed: Duration) -> Duration {
    let is_paging = after.major_faults > before.major_faults;
    if before.is_frozen || after.is_frozen || is_paging {
        return Duration::ZERO;
    }
    if before.blocked > 0 || after.blocked > 0 {
        return elapsed / BLOCKED_DIVISOR;
    }
    match before.runnable.max(after.runnable) {
        // A probe wakes a healthy daemon, so this daemon is stopped or deadlocked.
        0 => elapsed,
        // The daemon is either spinning or waiting for a CPU. On gVisor, it is any one of the runnable threads.
        runnable => {
            elapsed.min(after.cpu_time.saturating_sub(before.cpu_time) * CPU_SHARE_DIVISOR / runnable)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sample that is taken a number of seconds into a probe.
    type Scenario = fn(u64) -> Option<DaemonSample>;

    fn asleep() -> DaemonSample {
        DaemonSample::default()
    }

    fn running(runnable: u32, cpu_ms: u64) -> DaemonSample {
        DaemonSample { runnable, cpu_time: Duration::from_millis(cpu_ms), ..asleep() }
    }

    /// Returns the second at which the daemon is found to be hung, within four minutes.
    fn hung_at(scenario: Scenario) -> Option<u64> {
        let (start, mut silence) = (Instant::now(), Silence::default());
        (0..240).find(|&s| silence.observe(scenario(s), start + Duration::from_secs(s)) == Verdict::Hung)
    }

    #[test]
    fn only_time_in_which_the_daemon_could_respond_counts_against_it() {
        let cases: [(&str, Scenario, Option<u64>); 14] = [
            ("stopped or deadlocked", |_| Some(asleep()), Some(15)),
            ("spinning", |s| Some(running(1, s * 1_000)), Some(15)),
            ("spinning on a loaded host", |s| Some(running(1, s * 100)), Some(15)),
            ("spinning on gVisor beside three programs", |s| Some(running(4, s * 1_000)), Some(15)),
            ("blocked forever", |_| Some(DaemonSample { blocked: 1, ..asleep() }), Some(120)),
            ("throttled", |_| Some(running(1, 0)), None),
            ("starved", |s| Some(running(1, s * 2)), None),
            ("on gVisor beside 500 programs", |s| Some(running(500, s * 1_000)), None),
            ("swapping in", |s| Some(DaemonSample { blocked: 1, major_faults: s, ..asleep() }), None),
            ("thrashing", |s| Some(DaemonSample { major_faults: s, ..running(1, s * 1_000) }), None),
            ("frozen", |_| Some(DaemonSample { is_frozen: true, ..asleep() }), None),
            ("hung after a freeze", |s| Some(DaemonSample { is_frozen: s < 60, ..asleep() }), Some(75)),
            ("without a runner", |_| None, None),
            ("hung while the runner restarts", |s| (!(5..30).contains(&s)).then(asleep), Some(41)),
        ];
        for (name, scenario, expected) in cases {
            assert_eq!(hung_at(scenario), expected, "{name}");
        }
    }

    #[test]
    fn a_daemon_is_starved_if_it_could_hardly_run() {
        for (after, expected) in [
            (asleep(), false),
            (running(1, 3_000), false),
            (running(1, 10), true),
            (DaemonSample { major_faults: 1, ..asleep() }, true),
        ] {
            assert_eq!(is_starved(&asleep(), &after, Duration::from_secs(3)), expected, "{after:?}");
        }
    }

    #[test]
    fn a_stall_of_the_node_does_not_count_against_the_daemon() {
        let (start, mut silence) = (Instant::now(), Silence::default());
        silence.observe(Some(asleep()), start);

        assert_eq!(silence.observe(Some(asleep()), start + Duration::from_secs(600)), Verdict::Undecided);
    }

    #[test]
    fn a_daemon_is_probed_only_while_a_request_waits_for_it() {
        let heard_at = Instant::now();
        let at = |seconds| heard_at + Duration::from_secs(seconds);
        for (name, unanswered_since, waiting, expected) in [
            ("idle", None, 0, None),
            ("a request has failed", Some(at(100)), 0, Some(at(103))),
            ("a request has no response", Some(at(100)), 1, Some(at(103))),
            ("a long command", None, 1, Some(at(10))),
        ] {
            assert_eq!(Traffic { heard_at, unanswered_since, waiting }.probe_at(), expected, "{name}");
        }
    }
}
