//! Shares the CPU between organizations first, and then between each organization's sandboxes.
//!
//! A cgroup for each organization would do this, but a parked init is in its cgroup before its organization is known,
//! and moving a process takes tens of milliseconds. Instead, all sandboxes of an organization get the same weight: the
//! full weight, divided by the number of them that are active. Usage is measured only while a CPU is saturated.
//!
//! An equal share would still slow a short command down severalfold, so an organization that keeps using the CPU gets
//! a smaller weight than one that needs it only briefly.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::OrganizationId;
use parking_lot::Mutex;

use crate::embedded::isolation::cgroup::CpuWeight;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::runtime::Incarnation;

const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(900);
const ROUND_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Rounds are this many times their own duration apart, which bounds their cost with many sandboxes.
const PAUSE_FACTOR: u32 = 50;
/// An organization is busy if it uses at least this many CPUs during a round.
const BUSY_CPUS_MIN: f64 = 0.1;
/// The weight of a busy organization is divided by this.
const BUSY_DIVISOR: f64 = 8.0;
/// The kernel's share of each busy sandbox varies from round to round. Smaller changes are not worth the writes.
const CHANGE_MIN: f64 = 0.1;

/// Sandboxes without a known organization share one weight.
type Organization = Option<OrganizationId>;

#[derive(Default)]
pub(crate) struct CpuShares {
    /// The numbers by which the full weight is divided, where they exceed 1.
    divisors: Mutex<HashMap<Organization, f64>>,
}

/// The state that one round passes to the next.
#[derive(Default)]
pub(crate) struct Rounds {
    next_at: Option<Instant>,
    measured_at: Option<Instant>,
    /// By the PID of each sandbox's first process.
    cpu_times: HashMap<i32, Duration>,
    weights: HashMap<i32, CpuWeight>,
}

impl CpuShares {
    /// Returns the current weight of the organization's sandboxes.
    pub(crate) fn weight(&self, organization: Organization) -> CpuWeight {
        CpuWeight::FULL.divided_by(self.divisors.lock().get(&organization).copied().unwrap_or(1.0))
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
        if !is_saturated && self.divisors.lock().is_empty() {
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
        let (before, previous) = (std::mem::take(&mut rounds.cpu_times), self.divisors.lock().clone());
        let elapsed = rounds.measured_at.replace(Instant::now()).map_or(Duration::MAX, |at| at.elapsed());
        let mut divisors = HashMap::new();
        for (organization, running) in organizations {
            let mut usage = Vec::new();
            for live in running.iter().filter(|_| is_saturated) {
                // The sandbox may have exited.
                let Ok(cpu_time) = live.cgroup.cpu_time() else { continue };
                rounds.cpu_times.insert(live.run.pid, cpu_time);
                let used = before.get(&live.run.pid).map(|old| cpu_time.saturating_sub(*old));
                usage.extend(used.map(|used| used.div_duration_f64(elapsed)));
            }
            let divisor = next_divisor(previous.get(organization).copied().unwrap_or(1.0), &usage);
            if divisor > 1.0 {
                divisors.insert(*organization, divisor.min(running.len() as f64 * BUSY_DIVISOR));
            }
        }
        *self.divisors.lock() = divisors;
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

/// Returns the number by which the full weight is divided for each of an organization's sandboxes, given the CPUs that
/// each has used. It falls by at most half in a round, so that short bursts do not each begin at the full weight.
fn next_divisor(previous: f64, usage: &[f64]) -> f64 {
    let is_busy = usage.iter().sum::<f64>() >= BUSY_CPUS_MIN;
    let measured = active_count(usage) * if is_busy { BUSY_DIVISOR } else { 1.0 };
    match measured.max(previous / 2.0) {
        divisor if divisor < 1.0 + CHANGE_MIN => 1.0,
        divisor if (divisor / previous - 1.0).abs() < CHANGE_MIN => previous,
        divisor => divisor,
    }
}

/// Returns `(Σu)² / Σu²`. It is `n` for `n` equally active sandboxes, and nearly idle ones hardly change it.
fn active_count(usage: &[f64]) -> f64 {
    let squares: f64 = usage.iter().map(|cpus| cpus * cpus).sum();
    if squares > 0.0 { usage.iter().sum::<f64>().powi(2) / squares } else { 1.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn active_sandboxes_count_and_nearly_idle_ones_do_not() {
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
            assert_eq!(active_count(&usage).round(), expected, "{usage:?}");
        }
    }

    #[test]
    fn busy_organizations_get_equal_weights_and_others_get_more() {
        let total_weight = |usage: &[f64]| usage.len() as f64 / next_divisor(1.0, usage);

        assert_eq!([total_weight(&[1.0]), total_weight(&[0.0625; 16])], [0.125; 2]);
        assert_eq!([total_weight(&[0.0625]), total_weight(&[0.015_625; 4])], [1.0; 2]);
    }

    #[test]
    fn the_divisor_rises_at_once_and_falls_gradually_to_one() {
        let mut divisors = vec![next_divisor(1.0, &[0.5; 2])];
        for _ in 0..5 {
            divisors.push(next_divisor(divisors[divisors.len() - 1], &[]));
        }

        assert_eq!(divisors, [16.0, 8.0, 4.0, 2.0, 1.0, 1.0]);
    }

    #[test]
    fn small_fluctuations_change_nothing() {
        assert_eq!(next_divisor(800.0, &[0.02; 95]), 800.0);
    }
}
