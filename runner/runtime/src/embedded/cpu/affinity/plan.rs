//! Decides which sandboxes move to which CPUs.

use std::collections::BTreeSet;

use crate::embedded::cpu::load::{Loads, SATURATED};

pub(super) type Cpus = BTreeSet<usize>;

/// A sandbox that uses less of a CPU than this is idle.
pub(super) const ACTIVE_USAGE_MIN: f64 = 0.02;
/// If sandboxes use less of a saturated CPU than this, they compete with another process of the host.
const EXCLUSIVE_USAGE_MIN: f64 = 0.7;
/// A move shifts one competitor, so a difference of exactly one would move sandboxes back and forth.
const IMBALANCE_MIN: f64 = 1.25;

pub(super) struct Workload {
    pub(super) cpus: Cpus,
    /// CPU seconds per second, on all of its CPUs together.
    pub(super) usage: f64,
}

/// Returns the new CPUs of each workload that should move, by index.
pub(super) fn moves(loads: &Loads, workloads: &[Workload]) -> Vec<(usize, Cpus)> {
    let active: Vec<_> =
        workloads.iter().enumerate().filter(|(_, workload)| workload.usage >= ACTIVE_USAGE_MIN).collect();
    // The estimated length of each CPU's run queue.
    let mut demand = loads.clone();
    for (cpu, demand) in demand.iter_mut().filter(|(_, load)| **load >= SATURATED) {
        let here = active.iter().filter(|(_, workload)| workload.cpus.contains(cpu));
        let usage: f64 = here.clone().map(|(_, workload)| workload.usage).sum();
        *demand = (here.count() + usize::from(usage < EXCLUSIVE_USAGE_MIN)) as f64;
    }
    let moved = active
        .into_iter()
        .filter_map(|(index, workload)| Some((index, relieve(&mut demand, &workload.cpus)?)));
    moved.collect()
}

/// Replaces the most contended of `cpus` with the least contended other CPU, if that is an improvement.
fn relieve(demand: &mut Loads, cpus: &Cpus) -> Option<Cpus> {
    let (own, other): (Vec<_>, Vec<_>) = demand.iter_mut().partition(|(cpu, _)| cpus.contains(cpu));
    let (from, from_demand) = own.into_iter().max_by(|(_, left), (_, right)| left.total_cmp(right))?;
    let (to, to_demand) = other.into_iter().min_by(|(_, left), (_, right)| left.total_cmp(right))?;
    if *from_demand - *to_demand < IMBALANCE_MIN {
        return None;
    }
    *from_demand -= 1.0;
    *to_demand += 1.0;
    Some(cpus.iter().map(|cpu| if cpu == from { *to } else { *cpu }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(loads: &[f64], workloads: &[(usize, f64)]) -> Vec<(usize, Cpus)> {
        let workloads: Vec<_> =
            workloads.iter().map(|&(cpu, usage)| Workload { cpus: [cpu].into(), usage }).collect();
        moves(&loads.iter().copied().enumerate().collect(), &workloads)
    }

    #[test]
    fn competing_sandboxes_spread_over_idle_cpus() {
        assert_eq!(plan(&[1.0, 0.2, 0.0, 0.3], &[(0, 0.33); 3]), [(0, [2].into()), (1, [1].into())]);
    }

    #[test]
    fn busy_sandbox_stays_beside_idle_ones() {
        assert_eq!(plan(&[1.0, 0.0], &[(0, 1.0), (0, 0.0), (0, 0.001)]), []);
    }

    #[test]
    fn sandbox_moves_away_from_a_host_process() {
        assert_eq!(plan(&[1.0, 0.0], &[(0, 0.5)]), [(0, [1].into())]);
    }

    #[test]
    fn saturated_host_is_evened_out_without_oscillating() {
        assert_eq!(plan(&[1.0, 1.0], &[(0, 0.33), (0, 0.33), (0, 0.33), (1, 1.0)]), [(0, [1].into())]);
        assert_eq!(plan(&[1.0, 1.0], &[(0, 0.5), (0, 0.5), (1, 1.0)]), []);
    }
}
