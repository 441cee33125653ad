//! Swaps out paused and idle sandboxes while memory is short.
//!
//! The kernel swaps only when an allocation needs it, which stalls the busy sandboxes and leaves no memory
//! available for admitting new ones.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::HostMemory;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::runtime::Incarnation;

/// The interval between checks, which is also the minimum time that a sandbox must be idle.
pub(crate) const RECLAIM_INTERVAL: Duration = Duration::from_secs(2);
/// A sandbox is idle if it uses less than 1/20 of a CPU.
const IDLE_CPU_DIVISOR: u32 = 20;
/// Smaller sandboxes are not worth the page faults.
const SWAPPABLE_BYTES_MIN: u64 = 8 << 20;
/// Minimum delay before a sandbox is swapped out again, which limits thrashing and futile attempts.
const COOLDOWN: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(crate) struct SwapReclaimer(HashMap<Incarnation, Activity>);

#[derive(Debug, Clone, Copy)]
struct Activity {
    sampled_at: Instant,
    cpu_time: Duration,
    idle_for: Duration,
    swapped_at: Option<Instant>,
}

impl Activity {
    fn sample(previous: Option<&Activity>, cpu_time: Duration, now: Instant) -> Activity {
        let idle_for = previous.and_then(|previous| {
            let elapsed = now - previous.sampled_at;
            (cpu_time.abs_diff(previous.cpu_time) < elapsed / IDLE_CPU_DIVISOR)
                .then(|| previous.idle_for + elapsed)
        });
        let swapped_at = previous.and_then(|previous| previous.swapped_at).filter(|at| now - *at < COOLDOWN);
        Activity { sampled_at: now, cpu_time, idle_for: idle_for.unwrap_or_default(), swapped_at }
    }

    fn is_eligible(&self) -> bool {
        !self.idle_for.is_zero() && self.swapped_at.is_none()
    }
}

impl SwapReclaimer {
    /// Blocking. Visits no sandbox unless the host has swap and is short of memory.
    pub(crate) fn reclaim(&mut self, cgroup: &Path, sandboxes: &[(Incarnation, Arc<Sandbox>)]) {
        let is_due = || {
            HostMemory::read()
                .is_some_and(|host| host.has_spare_swap() && host.within(cgroup).needs_reclaim())
        };
        if sandboxes.is_empty() || !is_due() {
            self.0.retain(|_, activity| activity.sampled_at.elapsed() < COOLDOWN);
            return;
        }
        for (incarnation, live) in self.candidates(sandboxes).into_iter().take_while(|_| is_due()) {
            if let Err(error) = self.swap_out(incarnation, &live) {
                tracing::debug!(sandbox_id = %incarnation.sandbox_id, %error, "cannot swap out the sandbox");
            }
        }
    }

    /// Samples the sandboxes and returns the eligible ones: paused first, then by decreasing idle time.
    fn candidates(&mut self, sandboxes: &[(Incarnation, Arc<Sandbox>)]) -> Vec<(Incarnation, Arc<Live>)> {
        let (previous, mut candidates) = (std::mem::take(&mut self.0), Vec::new());
        for (incarnation, sandbox) in sandboxes {
            let is_large = |live: &Arc<Live>| {
                live.cgroup.swappable_bytes().is_ok_and(|bytes| bytes >= SWAPPABLE_BYTES_MIN)
            };
            let Some(live) = sandbox.live() else { continue };
            let Ok(cpu_time) = live.cgroup.cpu_time() else { continue };
            let activity = Activity::sample(previous.get(incarnation), cpu_time, Instant::now());
            self.0.insert(*incarnation, activity);
            if activity.is_eligible() && is_large(&live) {
                candidates.push((*incarnation, live));
            }
        }
        candidates.sort_by_cached_key(|(incarnation, live)| {
            Reverse((live.is_paused().unwrap_or(false), self.0[incarnation].idle_for))
        });
        candidates
    }

    fn swap_out(&mut self, incarnation: Incarnation, live: &Live) -> io::Result<()> {
        self.0.entry(incarnation).and_modify(|activity| activity.swapped_at = Some(Instant::now()));
        // Another sandbox may have taken over the cgroup of one that has exited.
        let has_exited = live.exit.borrow().is_some();
        if has_exited { Ok(()) } else { live.cgroup.swap_out() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_idle_sandboxes_outside_their_cooldown_are_eligible() {
        let next = |previous: Activity, elapsed, cpu_ms| {
            let cpu_time = previous.cpu_time + Duration::from_millis(cpu_ms);
            Activity::sample(Some(&previous), cpu_time, previous.sampled_at + elapsed)
        };
        let first = Activity::sample(None, Duration::ZERO, Instant::now());
        let idle = next(first, RECLAIM_INTERVAL, 10);
        assert!(!first.is_eligible() && idle.is_eligible());
        assert!(!next(idle, RECLAIM_INTERVAL, 500).is_eligible());

        let swapped = Activity { swapped_at: Some(idle.sampled_at), ..idle };
        assert!(!next(swapped, RECLAIM_INTERVAL, 0).is_eligible());
        assert!(next(swapped, COOLDOWN, 0).is_eligible());
    }
}
