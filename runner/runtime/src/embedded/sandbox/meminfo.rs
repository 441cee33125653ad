//! Keeps each running sandbox's `/proc/meminfo` and `/proc/stat` in step with its cgroup.
//!
//! Each round reads the sandboxes whose usage has changed recently, and the parent cgroup. The difference is
//! the usage of all idle sandboxes together. A sweep reads them individually when that difference changes.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use super::Sandbox;
use super::cpu_stat::{self, BusyMeter};
use super::kernel::Kernel;
use super::live::Live;
use super::machine_files::overwrite;
use super::size::{cpus, memory_bytes};
use crate::embedded::isolation::cgroup::{Cgroup, MemoryGauge};
use crate::embedded::storage::disk::fs_dir;
use crate::runtime::Incarnation;

pub(crate) const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time between sweeps, because simultaneous changes in idle sandboxes can cancel each other out.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// The change that triggers a sweep, which is the resolution of [`MemInfo`].
const SWEEP_THRESHOLD_BYTES: u64 = 1 << 20;
/// A sandbox is idle once its statistics have been constant for this long.
const IDLE_AFTER: Duration = Duration::from_secs(5);

static HOST_CPUS: LazyLock<u32> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, |count| count.get() as u32));

/// Fields that parsers expect to find.
const ZERO_FIELDS: [&str; 14] = [
    "Buffers",
    "SwapCached",
    "Active",
    "Inactive",
    "SwapTotal",
    "SwapFree",
    "Dirty",
    "Writeback",
    "AnonPages",
    "Mapped",
    "Shmem",
    "Slab",
    "SReclaimable",
    "SUnreclaim",
];

/// Memory statistics in whole MiB, so that small fluctuations cause no disk writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemInfo {
    total_mib: u64,
    /// Includes the page cache.
    charged_mib: u64,
    cached_mib: u64,
}

impl MemInfo {
    pub(crate) fn unused(total_bytes: u64) -> MemInfo {
        MemInfo { total_mib: total_bytes >> 20, charged_mib: 0, cached_mib: 0 }
    }

    /// `total_bytes` is the sandbox's memory. The cgroup may have headroom above it, which the page cache can fill.
    pub(crate) fn read(cgroup: &Cgroup, total_bytes: u64) -> io::Result<MemInfo> {
        let charged_bytes = cgroup.memory_bytes()?;
        let excess_bytes = charged_bytes.saturating_sub(total_bytes);
        Ok(MemInfo {
            total_mib: total_bytes >> 20,
            charged_mib: charged_bytes.div_ceil(1 << 20),
            cached_mib: cgroup.reclaimable_bytes()?.saturating_sub(excess_bytes) >> 20,
        })
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_mib << 20
    }

    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        overwrite(&dir.join("meminfo"), &self.text())
    }

    /// Near the limit, the charge stays constant while programs displace the page cache.
    fn is_near_limit(&self) -> bool {
        self.charged_mib >= self.total_mib * 9 / 10
    }

    fn text(&self) -> String {
        let free_mib = self.total_mib.saturating_sub(self.charged_mib);
        let fields = [
            ("MemTotal", self.total_mib),
            ("MemFree", free_mib),
            ("MemAvailable", self.total_mib.min(free_mib + self.cached_mib)),
            ("Cached", self.cached_mib),
        ];
        let line = |(name, mib): (&str, u64)| format!("{:<15} {:>8} kB\n", format!("{name}:"), mib << 10);
        fields.into_iter().chain(ZERO_FIELDS.map(|name| (name, 0))).map(line).collect()
    }
}

#[derive(Default)]
pub(crate) struct MemInfoUpdater {
    /// The running sandboxes, by the PID of their first process.
    tracked: HashMap<i32, Tracked>,
    /// The sandboxes that every round reads.
    active: Vec<Weak<Sandbox>>,
    /// `None` if the last sweep could not update every running sandbox.
    last_sweep: Option<Sweep>,
}

#[derive(Clone, Copy)]
struct Sweep {
    at: Instant,
    sandboxes: usize,
    /// The usage of the parent cgroup without the active sandboxes.
    idle_bytes: u64,
}

impl Sweep {
    fn is_current(self, now: Instant, sandboxes: usize, idle_bytes: u64) -> bool {
        now - self.at < SWEEP_INTERVAL
            && self.sandboxes == sandboxes
            && self.idle_bytes.abs_diff(idle_bytes) < SWEEP_THRESHOLD_BYTES
    }
}

impl MemInfoUpdater {
    /// Runs one round. `total_bytes` is the usage of the parent cgroup, if it is known. Blocking.
    pub(crate) fn update(&mut self, total_bytes: Option<u64>, sandboxes: &[(Incarnation, Arc<Sandbox>)]) {
        let now = Instant::now();
        if let Some(sweep) = self.last_sweep
            && let Some(idle_bytes) =
                total_bytes.and_then(|total| total.checked_sub(self.update_active(now)?))
            && sweep.is_current(now, sandboxes.len(), idle_bytes)
        {
            return;
        }
        let active_bytes = self.sweep(sandboxes, now);
        let idle_bytes = total_bytes.and_then(|total| total.checked_sub(active_bytes?));
        self.last_sweep =
            idle_bytes.map(|idle_bytes| Sweep { at: now, sandboxes: sandboxes.len(), idle_bytes });
    }

    /// Updates the active sandboxes and returns their usage, or `None` if an update fails.
    fn update_active(&mut self, now: Instant) -> Option<u64> {
        let mut bytes = 0;
        for sandbox in &self.active {
            let sandbox = sandbox.upgrade()?;
            let live = sandbox.live()?;
            bytes += self.tracked.get_mut(&live.run.pid)?.update(&sandbox, &live, now)?;
        }
        Some(bytes)
    }

    /// Updates all sandboxes and returns the usage of the active ones, or `None` if an update fails.
    fn sweep(&mut self, sandboxes: &[(Incarnation, Arc<Sandbox>)], now: Instant) -> Option<u64> {
        let mut previous = std::mem::replace(&mut self.tracked, HashMap::with_capacity(sandboxes.len()));
        self.active.clear();
        let (mut active_bytes, mut is_complete) = (0, true);
        for (_, sandbox) in sandboxes {
            let Some(live) = sandbox.live() else { continue };
            if let Some(mut tracked) = previous.remove(&live.run.pid).or_else(|| Tracked::open(&live, now))
                && let Some(bytes) = tracked.update(sandbox, &live, now)
            {
                if tracked.is_active(now) {
                    self.active.push(Arc::downgrade(sandbox));
                    active_bytes += bytes;
                }
                self.tracked.insert(live.run.pid, tracked);
            } else {
                is_complete = false;
            }
        }
        is_complete.then_some(active_bytes)
    }
}

struct Tracked {
    gauge: MemoryGauge,
    busy: BusyMeter,
    written: Option<MemInfo>,
    changed_at: Instant,
}

impl Tracked {
    fn open(live: &Live, now: Instant) -> Option<Tracked> {
        Some(Tracked {
            gauge: live.cgroup.memory_gauge().ok()?,
            busy: BusyMeter::default(),
            written: None,
            changed_at: now,
        })
    }

    fn is_active(&self, now: Instant) -> bool {
        now - self.changed_at < IDLE_AFTER || self.written.is_some_and(|written| written.is_near_limit())
    }

    /// Updates the file and returns the sandbox's usage, or `None` if the sandbox is busy or has exited.
    fn update(&mut self, sandbox: &Sandbox, live: &Live, now: Instant) -> Option<u64> {
        if live.is_waiting_for_disk() {
            return None;
        }
        if live.run.kernel == Kernel::Host
            && let Ok(used) = live.cgroup.cpu_time()
            && self.busy.record(used, now)
            && let Ok(_guard) = sandbox.operation_lock.try_lock()
        {
            cpu_stat::write(
                &fs_dir(&sandbox.dir).join("etc"),
                cpus(&sandbox.record().spec, *HOST_CPUS),
                used,
            );
            self.changed_at = now;
        }
        let bytes = self.gauge.bytes().ok()?;
        let charged_mib = bytes.div_ceil(1 << 20);
        if self.written.is_some_and(|written| written.charged_mib == charged_mib && !written.is_near_limit())
        {
            return Some(bytes);
        }
        // A concurrent resize writes the file too.
        let _guard = sandbox.operation_lock.try_lock().ok()?;
        let current = MemInfo::read(&live.cgroup, memory_bytes(&sandbox.record().spec)).ok()?;
        if self.written != Some(current) {
            current.write(&fs_dir(&sandbox.dir).join("etc")).ok()?;
            (self.written, self.changed_at) = (Some(current), now);
        }
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_matches_kernel_format_and_counts_the_cache_as_available() {
        let text = MemInfo { total_mib: 2048, charged_mib: 1024, cached_mib: 512 }.text();

        let start = "MemTotal:        2097152 kB\nMemFree:         1048576 kB\nMemAvailable:    1572864 kB\n";
        assert!(text.starts_with(start), "{text}");
        assert!(text.contains("\nSwapTotal:             0 kB\n"), "{text}");
    }

    #[test]
    fn a_sweep_is_repeated_after_a_change_or_its_interval() {
        let sweep = Sweep { at: Instant::now(), sandboxes: 9, idle_bytes: 50 << 20 };
        let next_round = sweep.at + UPDATE_INTERVAL;

        assert!(sweep.is_current(next_round, 9, (50 << 20) + 4096));
        assert!(!sweep.is_current(next_round, 9, 51 << 20));
        assert!(!sweep.is_current(next_round, 9, 49 << 20));
        assert!(!sweep.is_current(next_round, 8, 50 << 20));
        assert!(!sweep.is_current(sweep.at + SWEEP_INTERVAL, 9, 50 << 20));
    }
}
