//! A user-space OOM killer for gVisor, which has none. Without it, the host's OOM killer terminates gVisor and
//! with it the whole sandbox.
//!
//! Like earlyoom, it polls more often as free memory shrinks, and kills the largest process shortly before the
//! limit. The host's limit still applies if processes allocate faster than this task can react.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_api::daemon::GVISOR_PROC_DIR;
use rustix::process::{Pid, Signal};
use tokio::sync::watch;

use crate::state_dir::MEMORY_DIR;
use crate::sys::small_file::field;
use crate::sys::{process_table, resources};

/// Memory left for gVisor itself and as a margin: a fixed amount, plus a share of the limit for page tables.
const RESERVED_BYTES: u64 = 96 << 20;
const RESERVED_DIVISOR: u64 = 64;
/// The highest allocation rate that the polling interval allows for.
const FILL_BYTES_PER_MS: u64 = 4 << 20;
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// How long a victim may take to release its memory before another is chosen.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

static KILLS: AtomicU64 = AtomicU64::new(0);

/// Returns the number of processes killed so far.
pub fn kills() -> u64 {
    KILLS.load(Ordering::Relaxed)
}

/// Runs for the lifetime of the daemon. An idle sandbox is not polled.
pub async fn run(mut has_children: watch::Receiver<bool>) {
    while has_children.wait_for(|has_children| *has_children).await.is_ok() {
        // The limit changes when the sandbox is resized.
        let limit = resources::memory_limit().filter(|limit| *limit > 2 * RESERVED_BYTES).unwrap_or(u64::MAX);
        let headroom = enforce(limit - RESERVED_BYTES - limit / RESERVED_DIVISOR).await;
        let interval = Duration::from_millis(headroom / FILL_BYTES_PER_MS);
        tokio::time::sleep(interval.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
    }
}

/// Kills the largest process if memory use has reached `threshold`. Returns the bytes left below it.
async fn enforce(threshold: u64) -> u64 {
    let (used, largest) = measure(threshold);
    if used >= threshold
        && let Some(victim) = largest
    {
        kill(victim, threshold).await;
    }
    threshold.saturating_sub(used)
}

/// Returns the bytes in use, only as precisely as a comparison with `threshold` needs, and the largest process.
/// The cheapest figures come first.
fn measure(threshold: u64) -> (u64, Option<Pid>) {
    let total = total_bytes();
    if total < threshold {
        return (total, None);
    }
    let processes: Vec<_> =
        process_table::descendants().into_iter().map(|pid| (pid, anonymous_bytes(pid))).collect();
    let largest = processes.iter().copied().max_by_key(|(_, bytes)| *bytes);
    let base = anonymous_bytes(rustix::process::getpid()) + shared_memory_bytes();
    let at_least = base + largest.map_or(0, |(_, bytes)| bytes);
    // gVisor reports copy-on-write pages in full for every fork.
    let at_most = base + processes.iter().map(|(_, bytes)| bytes).sum::<u64>();
    let is_decided = at_least >= threshold || at_most < threshold;
    let used = if is_decided { at_most } else { unreclaimable_bytes().unwrap_or(at_least) };
    (used, largest.map(|(pid, _)| pid))
}

async fn kill(victim: Pid, threshold: u64) {
    if rustix::process::kill_process(victim, Signal::KILL).is_err() {
        return;
    }
    KILLS.fetch_add(1, Ordering::Relaxed);
    let released = async {
        while measure(threshold).0 >= threshold {
            tokio::time::sleep(POLL_INTERVAL_MIN).await;
        }
    };
    let _ = tokio::time::timeout(EXIT_TIMEOUT, released).await;
}

/// Includes mapped files, and freed pages that gVisor has not returned to the host yet.
fn total_bytes() -> u64 {
    let system = rustix::system::sysinfo();
    system.totalram.saturating_sub(system.freeram) * u64::from(system.mem_unit)
}

/// Counts shared pages once, and excludes mapped files. `AnonPages` is no substitute, because it can lag by
/// hundreds of milliseconds.
fn unreclaimable_bytes() -> Option<u64> {
    let before = total_bytes();
    let meminfo = std::fs::read_to_string(format!("{GVISOR_PROC_DIR}/meminfo")).ok()?;
    // A file may be mapped or unmapped during the read.
    Some(before.min(total_bytes()).saturating_sub(field(&meminfo, "Mapped:")? * 1024))
}

/// Returns a process's resident anonymous memory, or an upper bound if the daemon may not inspect its mappings.
fn anonymous_bytes(pid: Pid) -> u64 {
    let read = |name| std::fs::read_to_string(format!("/proc/{}/{name}", pid.as_raw_nonzero()));
    let kib = match read("smaps") {
        Ok(mappings) => mappings.lines().filter_map(|line| field(line, "Anonymous:")).sum(),
        Err(_) => {
            let status = read("status").unwrap_or_default();
            field(&status, "VmRSS:").min(field(&status, "VmData:")).unwrap_or(0)
        }
    };
    kib * 1024
}

fn shared_memory_bytes() -> u64 {
    rustix::fs::statvfs(MEMORY_DIR).map_or(0, |shm| (shm.f_blocks - shm.f_bfree) * shm.f_frsize)
}
