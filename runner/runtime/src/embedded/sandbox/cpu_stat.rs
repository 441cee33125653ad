//! Generates `/proc/stat` for sandboxes on the shared kernel. Node.js counts its lines to size worker pools.
//!
//! The file changes only while the sandbox is busy, because any write makes the next checkpoint scan the disk.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use super::machine_files::{STAT_OVERRIDE, overwrite};
use crate::uptime::uptime;

/// The unit of the file's times, `USER_HZ`.
const TICK_MS: u128 = 10;
/// A sandbox is busy while it uses more than one part in this many of a CPU.
const BUSY_DIVISOR: u32 = 20;

/// `ps` adds the start times of processes to the host's boot time.
static BOOT_TIME: LazyLock<u64> = LazyLock::new(|| {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    stat.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok()).unwrap_or(0)
});

/// Detects whether a sandbox is busy from samples of its CPU time.
#[derive(Default)]
pub(super) struct BusyMeter {
    last: Option<(Instant, Duration)>,
}

impl BusyMeter {
    /// Returns whether the sandbox was busy since the previous sample.
    pub(super) fn record(&mut self, used: Duration, now: Instant) -> bool {
        let last = self.last.replace((now, used));
        last.is_some_and(|(at, before)| now > at && used.saturating_sub(before) > (now - at) / BUSY_DIVISOR)
    }
}

/// Writes the file. If a full disk prevents its creation, the sandbox starts with the host's file.
pub(super) fn write(dir: &Path, cpus: u32, used: Duration) {
    let path = dir.join(STAT_OVERRIDE.0);
    if overwrite(&path, &text(cpus, used, uptime(), *BOOT_TIME)).is_err() {
        let _ = fs::remove_file(path);
    }
}

/// Reports all of the `used` time as user time, spread evenly over the CPUs.
fn text(cpus: u32, used: Duration, uptime: Duration, boot_time: u64) -> String {
    let user = (used / cpus).as_millis() / TICK_MS;
    let idle = (uptime.as_millis() / TICK_MS).saturating_sub(user);
    let times = |count: u128| format!("{} 0 0 {} 0 0 0 0 0 0", user * count, idle * count);
    let mut text = format!("cpu  {}\n", times(u128::from(cpus)));
    for cpu in 0..cpus {
        text += &format!("cpu{cpu} {}\n", times(1));
    }
    format!(
        "{text}intr 0\nctxt 0\nbtime {boot_time}\nprocesses 0\nprocs_running 1\nprocs_blocked 0\nsoftirq 0\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_spread_over_the_cpus_of_the_sandbox() {
        let text = text(2, Duration::from_secs(2), Duration::from_secs(10), 7);

        let cpus =
            "cpu  200 0 0 1800 0 0 0 0 0 0\ncpu0 100 0 0 900 0 0 0 0 0 0\ncpu1 100 0 0 900 0 0 0 0 0 0\nintr";
        assert!(text.starts_with(cpus) && text.contains("\nbtime 7\n"), "{text}");
    }

    #[test]
    fn a_nearly_idle_sandbox_is_not_busy() {
        let (mut meter, start) = (BusyMeter::default(), Instant::now());

        for (seconds, used_ms, expected) in [(0, 900, false), (1, 910, false), (2, 1500, true), (3, 0, false)]
        {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(meter.record(Duration::from_millis(used_ms), now), expected, "{seconds}");
        }
    }
}
