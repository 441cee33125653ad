//! Pins each sandbox to as many host CPUs as it has, and moves busy sandboxes that compete for a CPU.
//!
//! Many programs size their thread pools by `sched_getaffinity`, and would otherwise start one worker for
//! each CPU of the host. The cgroup's quota is the actual limit, so a program may widen its own affinity.
//! Nothing is stored: a sandbox's CPUs are those of its first process.

pub(crate) mod colocation;
mod plan;

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::seq::SliceRandom;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::load::{Loads, SATURATED};
use crate::embedded::isolation::cgroup::Cgroup;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::runtime::Incarnation;
use plan::{ACTIVE_USAGE_MIN, Cpus, Workload};

pub(crate) const BALANCE_INTERVAL: Duration = Duration::from_millis(250);
/// The load assumed for a new sandbox until the next sample, which spreads a burst of them.
const NEW_SANDBOX_LOAD: f64 = 0.5;
/// An idle sandbox is sampled again after a tenth of the time that it has been idle, up to this long.
const IDLE_SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(5);

pub(crate) struct CpuAllocator {
    loads: Mutex<Loads>,
}

/// The counters of the previous balancing round.
#[derive(Default)]
pub(crate) struct Samples {
    /// The sandboxes that have been on saturated CPUs, by the PID of their first process.
    sandboxes: HashMap<i32, Sample>,
}

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    cpu_time: Duration,
    active_at: Instant,
    /// The number of samples since one of the sandbox's CPUs became saturated.
    count: u8,
}

impl Sample {
    /// Any sandbox may have caused a new saturation, so the backoff applies only after two samples.
    fn is_due(self, now: Instant) -> bool {
        self.count < 2 || now - self.at >= ((self.at - self.active_at) / 10).min(IDLE_SAMPLE_INTERVAL_MAX)
    }

    /// Returns the following sample, and the CPU usage in between. Usage from before the saturation is ignored.
    fn next(self, at: Instant, cpu_time: Duration) -> (Sample, f64) {
        let usage = cpu_time.saturating_sub(self.cpu_time).div_duration_f64(at - self.at);
        let active_at = if usage >= ACTIVE_USAGE_MIN { at } else { self.active_at };
        let next = Sample { at, cpu_time, active_at, count: self.count.saturating_add(1) };
        (next, if self.count == 0 { 0.0 } else { usage })
    }
}

impl CpuAllocator {
    /// Creates an allocator for the CPUs that this process may use.
    pub(crate) fn new() -> io::Result<CpuAllocator> {
        let cpus = affinity(rustix::process::getpid().as_raw_pid())?;
        Ok(CpuAllocator { loads: Mutex::new(cpus.into_iter().map(|cpu| (cpu, 0.0)).collect()) })
    }

    /// Pins a sandbox to the `count` least loaded CPUs. A failure only leaves its affinity unchanged.
    pub(crate) fn pin(&self, pid: i32, cgroup: &Cgroup, count: u32) {
        if let Err(error) = move_sandbox(pid, cgroup, &self.allocate(count as usize)) {
            tracing::warn!(%error, "cannot set the CPU affinity of a sandbox");
        }
    }

    fn allocate(&self, count: usize) -> Cpus {
        let mut loads = self.loads.lock();
        let mut ranked: Vec<_> = loads.iter_mut().collect();
        ranked.shuffle(&mut rand::rng());
        ranked.sort_by(|(_, left), (_, right)| left.total_cmp(right));
        let mut cpus = BTreeSet::new();
        for (cpu, load) in ranked.into_iter().take(count) {
            *load += NEW_SANDBOX_LOAD;
            cpus.insert(*cpu);
        }
        cpus
    }

    /// Runs one balancing round. Sandboxes are inspected only while a CPU is saturated. Blocking.
    pub(crate) fn balance(
        &self,
        measured: &Loads,
        samples: &mut Samples,
        sandboxes: &[(Incarnation, Arc<Sandbox>)],
    ) {
        let loads = self.update_loads(measured);
        let saturated: Cpus =
            loads.iter().filter(|(_, load)| **load >= SATURATED).map(|(cpu, _)| *cpu).collect();
        if saturated.is_empty() {
            samples.sandboxes.values_mut().for_each(|sample| sample.count = 0);
            return;
        }
        let previous = std::mem::replace(&mut samples.sandboxes, HashMap::with_capacity(sandboxes.len()));
        let sampled = sandboxes.iter().filter_map(|(_, sandbox)| {
            let live = sandbox.live().filter(|live| is_pinned(live, *live.colocation.is_active.lock()))?;
            let (now, previous) = (Instant::now(), previous.get(&live.run.pid));
            if let Some(sample) = previous.filter(|sample| !sample.is_due(now)) {
                samples.sandboxes.insert(live.run.pid, *sample);
                return None;
            }
            let cpus = affinity(live.run.pid).ok()?;
            if cpus.is_disjoint(&saturated) {
                samples.sandboxes.insert(live.run.pid, Sample { count: 0, ..*previous? });
                return None;
            }
            let cpu_time = live.cgroup.cpu_time().ok()?;
            let first = (Sample { at: now, cpu_time, active_at: now, count: 1 }, 0.0);
            let (sample, usage) = previous.map_or(first, |previous| previous.next(now, cpu_time));
            samples.sandboxes.insert(live.run.pid, sample);
            Some((live, Workload { cpus, usage }))
        });
        let (running, workloads): (Vec<_>, Vec<_>) = sampled.unzip();
        for (index, cpus) in plan::moves(&loads, &workloads) {
            let live = &running[index];
            // A resize may have released the sandbox since it was sampled.
            let is_colocated = live.colocation.is_active.lock();
            if is_pinned(live, *is_colocated) {
                // The sandbox may have exited.
                let _ = move_sandbox(live.run.pid, &live.cgroup, &cpus);
            }
        }
    }

    fn update_loads(&self, measured: &Loads) -> Loads {
        let mut loads = self.loads.lock();
        for (cpu, load) in loads.iter_mut() {
            *load = measured.get(cpu).copied().unwrap_or(*load);
        }
        loads.clone()
    }
}

fn is_pinned(live: &Live, is_colocated: bool) -> bool {
    is_colocated || live.run.kernel.properties().exposes_host_affinity
}

fn affinity(pid: i32) -> io::Result<Cpus> {
    let set = sched_getaffinity(Pid::from_raw(pid))?;
    Ok((0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).take(set.count() as usize).collect())
}

/// Moves all threads of a sandbox, except those that have chosen a different number of CPUs.
fn move_sandbox(pid: i32, cgroup: &Cgroup, cpus: &Cpus) -> io::Result<()> {
    let old_count = sched_getaffinity(Pid::from_raw(pid))?.count();
    let mut set = CpuSet::new();
    cpus.iter().for_each(|cpu| set.set(*cpu));
    for thread in cgroup.threads()?.into_iter().filter_map(Pid::from_raw) {
        // The thread may exit at any time.
        if sched_getaffinity(Some(thread)).is_ok_and(|old| old.count() == old_count) {
            let _ = sched_setaffinity(Some(thread), &set);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampling_backs_off_until_a_sandbox_becomes_active() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let first = Sample { at: start, cpu_time: Duration::ZERO, active_at: start, count: 1 };

        let (idle, _) = first.next(at(600), Duration::ZERO);
        assert!(!idle.is_due(at(604)) && idle.is_due(at(605)));
        let (active, _) = idle.next(at(605), Duration::from_secs(1));
        assert!(active.is_due(at(605) + BALANCE_INTERVAL));
    }

    #[test]
    fn a_new_saturation_measures_an_idle_sandbox_once_and_keeps_its_backoff() {
        let start = Instant::now();
        let at = |round: u32| start + Duration::from_secs(600) + BALANCE_INTERVAL * round;
        let old = Sample { at: at(0), cpu_time: Duration::ZERO, active_at: start, count: 0 };

        let (baseline, _) = old.next(at(2), Duration::ZERO);
        assert!(old.is_due(at(2)) && baseline.is_due(at(3)));
        assert!(baseline.next(at(3), BALANCE_INTERVAL).1 > SATURATED);
        let (idle, _) = baseline.next(at(3), Duration::ZERO);
        assert!(!idle.is_due(at(22)) && idle.is_due(at(23)));
    }
}
