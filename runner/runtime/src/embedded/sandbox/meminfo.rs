//! Keeps each running sandbox's `/proc/meminfo` in step with its cgroup.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::Sandbox;
use super::live::Live;
use super::machine_files::overwrite;
use crate::embedded::isolation::cgroup::{Cgroup, MemoryGauge};
use crate::embedded::storage::disk::fs_dir;
use crate::runtime::Incarnation;

pub(crate) const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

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

    pub(crate) fn read(cgroup: &Cgroup) -> io::Result<MemInfo> {
        Ok(MemInfo {
            total_mib: cgroup.memory_limit_bytes()? >> 20,
            charged_mib: cgroup.memory_bytes()?.div_ceil(1 << 20),
            cached_mib: cgroup.reclaimable_bytes()? >> 20,
        })
    }

    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        overwrite(&dir.join("meminfo"), &self.text())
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
    /// The last values written, by the PID of the sandbox's first process.
    written: HashMap<i32, (MemoryGauge, MemInfo)>,
}

impl MemInfoUpdater {
    /// Blocking. Skips sandboxes that exit meanwhile.
    pub(crate) fn update(&mut self, sandboxes: &[(Incarnation, Arc<Sandbox>)]) {
        let updated = sandboxes.iter().filter_map(|(_, sandbox)| {
            let live = sandbox.live().filter(|live| !live.is_waiting_for_disk())?;
            let (gauge, previous) = self.written.remove(&live.run.pid).unzip();
            let gauge = gauge.or_else(|| live.cgroup.memory_gauge().ok())?;
            let current = Self::update_one(sandbox, &live, &gauge, previous).ok()?;
            Some((live.run.pid, (gauge, current)))
        });
        self.written = updated.collect();
    }

    fn update_one(
        sandbox: &Sandbox,
        live: &Live,
        gauge: &MemoryGauge,
        previous: Option<MemInfo>,
    ) -> io::Result<MemInfo> {
        let charged_mib = gauge.bytes()?.div_ceil(1 << 20);
        // An idle sandbox costs one read. Near the limit, the charge stays constant while programs displace
        // the page cache.
        if let Some(previous) = previous
            && previous.charged_mib == charged_mib
            && charged_mib < previous.total_mib * 9 / 10
        {
            return Ok(previous);
        }
        // A concurrent resize writes the file too.
        let _guard = sandbox.operation_lock.try_lock().map_err(io::Error::other)?;
        let current = MemInfo::read(&live.cgroup)?;
        if previous != Some(current) {
            current.write(&fs_dir(&sandbox.dir).join("etc"))?;
        }
        Ok(current)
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
}
