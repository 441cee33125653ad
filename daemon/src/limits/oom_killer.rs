//! A user-space OOM killer for gVisor, which has none. Without it, the host's OOM killer terminates gVisor and
//! with it the whole sandbox.
//!
//! Like earlyoom, it polls more often as free memory shrinks, and kills the largest process shortly before the
//! limit. Fast allocations overshoot the limit, so the host's cgroup has headroom above it, and a [`Brake`] keeps them
//! within that headroom.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::process::{Pid, Signal};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::brake::{Brake, GROWTH_BYTES};
use super::memory_usage;
use super::task_limit::{self, TaskSampler};
use crate::sys::{process_table, resources};

/// Memory left for gVisor itself and as a margin: a fixed amount, plus a share of the limit for page tables.
const RESERVED_BYTES: u64 = 96 << 20;
const RESERVED_DIVISOR: u64 = 64;
/// The highest allocation rate that the polling interval allows for.
const FILL_BYTES_PER_MS: u64 = 4 << 20;
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// How long victims may take to exit before others are chosen.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// gVisor returns freed pages to the host in the background. It gets a fixed time, plus the time at this low rate.
const RELEASE_TIMEOUT_MIN: Duration = Duration::from_millis(200);
const RELEASE_BYTES_PER_MS: u64 = 512 << 10;

static KILLS: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Process {
    pid: Pid,
    bytes: u64,
}

/// Returns the number of processes killed so far.
pub fn kills() -> u64 {
    KILLS.load(Ordering::Relaxed)
}

/// Starts a thread that runs for the lifetime of the daemon, so that the OOM killer and the event loop do not delay
/// each other. An idle sandbox is not polled.
pub fn spawn(mut has_children: watch::Receiver<bool>) -> io::Result<()> {
    let runtime = Handle::current();
    let run = move || {
        let (mut sampler, mut used) = (TaskSampler::new(task_limit::limit()), 0);
        while runtime.block_on(has_children.wait_for(|has_children| *has_children)).is_ok() {
            // The limit changes when the sandbox is resized.
            let limit =
                resources::memory_limit().filter(|limit| *limit > 2 * RESERVED_BYTES).unwrap_or(u64::MAX);
            let threshold = limit - RESERVED_BYTES - limit / RESERVED_DIVISOR;
            used = enforce(threshold, Brake::new(limit, used));
            let interval = Duration::from_millis(threshold.saturating_sub(used) / FILL_BYTES_PER_MS);
            let is_forking = sampler.record(rustix::system::sysinfo().procs.into(), Instant::now());
            let interval_max = if is_forking { POLL_INTERVAL_MIN } else { POLL_INTERVAL_MAX };
            thread::sleep(interval.clamp(POLL_INTERVAL_MIN, interval_max));
        }
    };
    thread::Builder::new().name("oom-killer".to_owned()).spawn(run).map(drop)
}

/// Kills processes until memory use is below `threshold`, or none are left. Returns the bytes in use.
fn enforce(threshold: u64, mut brake: Brake) -> u64 {
    let (mut has_waited, mut killed) = (false, Vec::new());
    loop {
        let used = brake.check(threshold);
        if used < threshold {
            return used;
        }
        let mut processes = measure_processes(threshold, &mut brake);
        let attributed = memory_usage::process_bytes(rustix::process::getpid())
            + memory_usage::shared_memory_bytes()
            + processes.iter().map(|process| process.bytes).sum::<u64>();
        let used = brake.check(threshold);
        if used < threshold {
            return used;
        }
        let unattributed = used.saturating_sub(attributed);
        if attributed < threshold && !has_waited {
            // The rest may have been freed already. If the usage grows instead, measure again.
            has_waited = wait_for_release(unattributed, threshold..used + GROWTH_BYTES, &mut brake);
            continue;
        }
        // A victim that is blocked on I/O must not keep the other processes stopped.
        processes.retain(|process| !killed.contains(&process.pid));
        // Growth since the measurement must not be made up for by killing small processes.
        let excess = used.min(attributed).saturating_sub(threshold);
        let victims = choose_victims(processes, excess, unattributed);
        if victims.is_empty() {
            return used;
        }
        // Count first, because the event loop may report an exit before this thread runs again.
        KILLS.fetch_add(victims.len() as u64, Ordering::Relaxed);
        for victim in &victims {
            let _ = rustix::process::kill_process(victim.pid, Signal::KILL);
            killed.push(victim.pid);
        }
        crate::incidents::record_oom_kills(kills());
        let deadline = Instant::now() + EXIT_TIMEOUT;
        for victim in &victims {
            while process_table::is_alive(victim.pid) && Instant::now() < deadline {
                brake.check(threshold);
                thread::sleep(POLL_INTERVAL_MIN);
            }
        }
        wait_for_release(victims.iter().map(|victim| victim.bytes).sum(), threshold..u64::MAX, &mut brake);
        has_waited = false;
    }
}

/// Measures all live processes except the daemon. This takes long if they compete for the CPU.
fn measure_processes(threshold: u64, brake: &mut Brake) -> Vec<Process> {
    let own_pid = rustix::process::getpid();
    let mut processes = Vec::new();
    for pid in process_table::pids().filter(|pid| *pid != own_pid && !pid.is_init()) {
        brake.check(threshold);
        processes.push(Process { pid, bytes: memory_usage::process_bytes(pid) });
    }
    // Zombies have no memory.
    processes.retain(|process| process.bytes > 0);
    processes
}

/// Chooses the largest processes, as many as it takes to free `excess` bytes.
///
/// gVisor does not tell which process holds a memfd or a shared mapping. If such `unattributed` memory outweighs the
/// processes, the newest process is the likeliest owner.
fn choose_victims(mut processes: Vec<Process>, excess: u64, unattributed: u64) -> Vec<Process> {
    if unattributed > processes.iter().map(|process| process.bytes).sum() {
        return Vec::from_iter(processes.into_iter().max_by_key(|process| process.pid.as_raw_nonzero()));
    }
    processes.sort_by_key(|process| Reverse(process.bytes));
    let mut freed = 0;
    processes.retain(|process| {
        let is_needed = freed <= excess;
        freed += process.bytes;
        is_needed
    });
    processes
}

/// Gives gVisor enough time to release `bytes`. Returns `false` early if the memory use leaves `range`.
fn wait_for_release(bytes: u64, range: Range<u64>, brake: &mut Brake) -> bool {
    let deadline = Instant::now() + RELEASE_TIMEOUT_MIN + Duration::from_millis(bytes / RELEASE_BYTES_PER_MS);
    while range.contains(&brake.check(range.start)) {
        if Instant::now() >= deadline {
            return true;
        }
        thread::sleep(POLL_INTERVAL_MIN);
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the victims' PIDs. The processes have the PIDs 2, 3 and so on.
    fn victims(sizes: &[u64], excess: u64, unattributed: u64) -> Vec<i32> {
        let process = |(pid, bytes): (i32, &u64)| Process { pid: Pid::from_raw(pid).unwrap(), bytes: *bytes };
        let chosen = choose_victims((2..).zip(sizes).map(process).collect(), excess, unattributed);
        chosen.iter().map(|victim| victim.pid.as_raw_nonzero().get()).collect()
    }

    #[test]
    fn the_largest_processes_are_killed_until_they_cover_the_excess() {
        assert_eq!(victims(&[10, 50, 30], 0, 0), [3]);
        assert_eq!(victims(&[10, 50, 30], 49, 60), [3]);
        assert_eq!(victims(&[10, 50, 30], 50, 0), [3, 4]);
        assert!(victims(&[], 50, 0).is_empty());
    }

    #[test]
    fn only_the_newest_process_is_killed_for_unattributed_memory() {
        assert_eq!(victims(&[10, 50, 3], 100, 900), [4]);
    }
}
