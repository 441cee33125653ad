//! A user-space OOM killer for gVisor, which has none. Without it, the host's OOM killer terminates gVisor and
//! with it the whole sandbox.
//!
//! Like earlyoom, it polls more often as free memory shrinks, and kills the largest process shortly before the
//! limit. The host's limit still applies if a process allocates faster than this task can react, or if
//! several processes reach the limit only together.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal};

use crate::exec::reaper::Reaper;
use crate::metrics;
use crate::state_dir::MEMORY_DIR;
use crate::sys::process_table;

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
pub async fn run(reaper: Reaper) {
    loop {
        reaper.wait_for_children().await;
        // The limit changes when the sandbox is resized.
        let limit = metrics::memory_limit().filter(|limit| *limit > 2 * RESERVED_BYTES).unwrap_or(u64::MAX);
        let headroom = enforce(limit - RESERVED_BYTES - limit / RESERVED_DIVISOR).await;
        let interval = Duration::from_millis(headroom / FILL_BYTES_PER_MS);
        tokio::time::sleep(interval.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
    }
}

/// Kills the largest process if memory use has reached `threshold`. Returns the bytes left below it.
async fn enforce(threshold: u64) -> u64 {
    let system = rustix::system::sysinfo();
    let used = system.totalram.saturating_sub(system.freeram) * u64::from(system.mem_unit);
    if used < threshold {
        return threshold - used;
    }
    // That figure includes mapped files and freed pages, which the host can reclaim, so confirm it.
    // Only the largest process counts, because gVisor reports copy-on-write pages in full for every fork, and
    // a false kill is worse than a missed one.
    let largest = process_table::descendants()
        .into_iter()
        .map(|pid| (pid, anonymous_bytes(pid)))
        .max_by_key(|(_, bytes)| *bytes);
    let used = largest.map_or(0, |(_, bytes)| bytes)
        + anonymous_bytes(rustix::process::getpid())
        + shared_memory_bytes();
    if used >= threshold
        && let Some((victim, _)) = largest
    {
        kill(victim).await;
    }
    threshold.saturating_sub(used)
}

async fn kill(victim: Pid) {
    if rustix::process::kill_process(victim, Signal::KILL).is_err() {
        return;
    }
    KILLS.fetch_add(1, Ordering::Relaxed);
    let released = async {
        while anonymous_bytes(victim) > 0 {
            tokio::time::sleep(POLL_INTERVAL_MIN).await;
        }
    };
    let _ = tokio::time::timeout(EXIT_TIMEOUT, released).await;
}

/// Returns a process's resident anonymous memory, or an upper bound if the daemon may not inspect its mappings.
fn anonymous_bytes(pid: Pid) -> u64 {
    let read = |name| std::fs::read_to_string(format!("/proc/{}/{name}", pid.as_raw_nonzero()));
    let kib = match read("smaps") {
        Ok(mappings) => mappings.lines().filter_map(|line| metrics::field(line, "Anonymous:")).sum(),
        Err(_) => {
            let status = read("status").unwrap_or_default();
            metrics::field(&status, "VmRSS:").min(metrics::field(&status, "VmData:")).unwrap_or(0)
        }
    };
    kib * 1024
}

fn shared_memory_bytes() -> u64 {
    rustix::fs::statvfs(MEMORY_DIR).map_or(0, |shm| (shm.f_blocks - shm.f_bfree) * shm.f_frsize)
}
