//! Shares the CPU between organizations first, and then between each organization's sandboxes.
//!
//! A cgroup for each organization would do this, but a parked init is in its cgroup before its organization is known,
//! and moving a process takes tens of milliseconds. Instead, all sandboxes of an organization get the same weight: the
//! full weight, divided by the number of them that are busy. Usage is measured only while a CPU is saturated.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::OrganizationId;
use parking_lot::Mutex;

use super::cgroup::CpuWeight;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::runtime::Incarnation;

const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(900);
const ROUND_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Rounds are this many times their own duration apart, which bounds their cost with many sandboxes.
const PAUSE_FACTOR: u32 = 50;
/// The kernel's share of each busy sandbox varies from round to round. Smaller changes are not worth the writes.
const CHANGE_MIN: f64 = 0.1;

/// Sandboxes without a known organization share one weight.
type Organization = Option<OrganizationId>;

#[derive(Default)]
pub(crate) struct CpuShares {
    /// The number of busy sandboxes of each organization that has had more than one.
    busy: Mutex<HashMap<Organization, f64>>,
}

/// The state that one round passes to the next.
#[derive(Default)]
pub(crate) struct Rounds {
    next_at: Option<Instant>,
    /// By the PID of each sandbox's first process.
    cpu_times: HashMap<i32, Duration>,
    weights: HashMap<i32, CpuWeight>,
}

impl CpuShares {
    /// Returns the current weight of the organization's sandboxes.
    pub(crate) fn weight(&self, organization: Organization) -> CpuWeight {
        CpuWeight::FULL.divided_by(self.busy.lock().get(&organization).copied().unwrap_or(1.0))
    }

    /// Measures the sandboxes and updates their weights, if a round is due. Blocking.
    pub(crate) fn update(
        &self,
        is_saturated: bool,
        rounds: &mut Rounds,
        sandboxes: &[(Incarnation, Arc<Sandbox>)],
    ) {
        let started_at = Instant::now();
        if rounds.next_at.is_some_and(|at| started_at < at) {
            return;
        }
        if !is_saturated && self.busy.lock().is_empty() {
            rounds.cpu_times.clear();
            return;
        }
        let mut organizations: HashMap<Organization, Vec<Arc<Live>>> = HashMap::new();
        for (_, sandbox) in sandboxes {
            if let Some(live) = sandbox.live() {
                organizations.entry(sandbox.organization()).or_default().push(live);
            }
        }
        self.measure(is_saturated, rounds, &organizations);
        self.apply(rounds, &organizations);
        let pause = (started_at.elapsed() * PAUSE_FACTOR).clamp(ROUND_INTERVAL_MIN, ROUND_INTERVAL_MAX);
        rounds.next_at = Some(started_at + pause);
    }

    /// Without saturation, nothing is measured and the weights return to the full weight.
    fn measure(
        &self,
        is_saturated: bool,
        rounds: &mut Rounds,
        organizations: &HashMap<Organization, Vec<Arc<Live>>>,
    ) {
        let (before, previous) = (std::mem::take(&mut rounds.cpu_times), self.busy.lock().clone());
        let mut busy = HashMap::new();
        for (organization, running) in organizations.iter().filter(|(_, running)| running.len() > 1) {
            let mut usage = Vec::new();
            for live in running.iter().filter(|_| is_saturated) {
                // The sandbox may have exited.
                let Ok(cpu_time) = live.cgroup.cpu_time() else { continue };
                rounds.cpu_times.insert(live.run.pid, cpu_time);
                usage
                    .extend(before.get(&live.run.pid).map(|old| cpu_time.saturating_sub(*old).as_secs_f64()));
            }
            let count = next_busy_count(previous.get(organization).copied().unwrap_or(1.0), &usage);
            if count > 1.0 {
                busy.insert(*organization, count.min(running.len() as f64));
            }
        }
        *self.busy.lock() = busy;
    }

    fn apply(&self, rounds: &mut Rounds, organizations: &HashMap<Organization, Vec<Arc<Live>>>) {
        let applied = std::mem::take(&mut rounds.weights);
        for (organization, running) in organizations {
            let weight = self.weight(*organization);
            for live in running {
                if applied.get(&live.run.pid) == Some(&weight) || live.cgroup.set_cpu_weight(weight).is_ok() {
                    rounds.weights.insert(live.run.pid, weight);
                }
            }
        }
    }
}

/// Returns the number by which an organization's weight is divided, given each of its sandboxes' recent CPU time.
///
/// The measure is `(Σu)² / Σu²`. It is `n` for `n` equally busy sandboxes, and nearly idle ones hardly change it. It
/// falls by at most half in a round, so that short bursts do not each begin at the full weight.
fn next_busy_count(previous: f64, usage: &[f64]) -> f64 {
    let squares: f64 = usage.iter().map(|time| time * time).sum();
    let measured = if squares > 0.0 { usage.iter().sum::<f64>().powi(2) / squares } else { 1.0 };
    match measured.max(previous / 2.0) {
        count if count < 1.0 + CHANGE_MIN => 1.0,
        count if (count / previous - 1.0).abs() < CHANGE_MIN => previous,
        count => count,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_sandboxes_count_and_nearly_idle_ones_do_not() {
        let with_idle = |busy: usize| [vec![1.0 / busy as f64; busy], vec![0.000_1; 100]].concat();
        for (usage, expected) in [
            (vec![], 1.0),
            (vec![0.0; 100], 1.0),
            (vec![0.02; 100], 100.0),
            (with_idle(1), 1.0),
            (with_idle(10), 10.0),
            // A sandbox with four CPUs may use more than one with a single CPU.
            (vec![4.0, 1.0], 1.0),
        ] {
            assert_eq!(next_busy_count(1.0, &usage).round(), expected, "{usage:?}");
        }
    }

    #[test]
    fn the_count_rises_at_once_and_falls_gradually_to_one() {
        let mut counts = vec![next_busy_count(1.0, &[0.5; 16])];
        for _ in 0..5 {
            counts.push(next_busy_count(counts[counts.len() - 1], &[]));
        }

        assert_eq!(counts, [16.0, 8.0, 4.0, 2.0, 1.0, 1.0]);
    }

    #[test]
    fn small_fluctuations_change_nothing() {
        assert_eq!(next_busy_count(100.0, &[0.02; 95]), 100.0);
    }
}
