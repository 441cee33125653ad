//! Measures the memory that sandboxes can use: the host's, or less if a cgroup limits all sandboxes together.
//!
//! As available memory shrinks, the runner first swaps out idle sandboxes. Then placement skips the node, and
//! finally the runner rejects sandboxes that were already placed.

use std::fs;
use std::path::Path;

const GIB: u64 = 1 << 30;

/// The names of a memory cgroup's files and statistics.
struct CgroupFiles {
    limit: &'static str,
    usage: &'static str,
    page_cache: [&'static str; 2],
}

const CGROUP_V1: CgroupFiles = CgroupFiles {
    limit: "memory.limit_in_bytes",
    usage: "memory.usage_in_bytes",
    page_cache: ["total_active_file", "total_inactive_file"],
};
const CGROUP_V2: CgroupFiles = CgroupFiles {
    limit: "memory.max",
    usage: "memory.current",
    page_cache: ["active_file", "inactive_file"],
};

/// Amounts are in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostMemory {
    pub total: u64,
    /// Free memory and reclaimable caches.
    pub available: u64,
    pub swap_total: u64,
    pub swap_free: u64,
}

impl HostMemory {
    pub fn read() -> Option<HostMemory> {
        let meminfo = fs::read_to_string("/proc/meminfo").ok()?;
        let bytes = |name| field(&meminfo, name)?.checked_mul(1024);
        Some(HostMemory {
            total: bytes("MemTotal:")?,
            available: bytes("MemAvailable:")?,
            swap_total: bytes("SwapTotal:")?,
            swap_free: bytes("SwapFree:")?,
        })
    }

    /// Applies the limits of a memory cgroup and its ancestors.
    pub fn within(mut self, cgroup: &Path) -> HostMemory {
        let files = if cgroup.join(CGROUP_V2.limit).exists() { CGROUP_V2 } else { CGROUP_V1 };
        let host_total = self.total;
        for dir in cgroup.ancestors() {
            let Ok(limit) = fs::read_to_string(dir.join(files.limit)) else { break };
            if let Some(limit) = limit.trim().parse::<u64>().ok().filter(|limit| *limit < host_total)
                && let Some(used) = unreclaimable_bytes(dir, &files)
            {
                self.total = self.total.min(limit);
                self.available = self.available.min(limit.saturating_sub(used));
            }
        }
        self
    }

    pub fn used_percent(&self) -> u8 {
        (self.total.saturating_sub(self.available) * 100 / self.total.max(1)) as u8
    }

    /// Returns whether idle sandboxes should be swapped out.
    pub(crate) fn needs_reclaim(&self) -> bool {
        self.available < self.total / 4
    }

    /// Returns whether there is swap for idle sandboxes. The last quarter is left to the kernel, so that the
    /// node stops admitting sandboxes before their growth can cause an OOM kill.
    pub(crate) fn has_spare_swap(&self) -> bool {
        self.swap_free > self.swap_total / 4
    }

    /// Returns whether placement should skip this node.
    pub fn is_low(&self) -> bool {
        self.available < self.reserve()
    }

    /// Returns whether the runner should reject new sandboxes.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.available < self.reserve() / 2
    }

    /// Returns the memory that is kept for the growth of running sandboxes and for the node itself.
    fn reserve(&self) -> u64 {
        GIB.min(self.total / 8)
    }
}

fn unreclaimable_bytes(cgroup: &Path, files: &CgroupFiles) -> Option<u64> {
    let usage: u64 = fs::read_to_string(cgroup.join(files.usage)).ok()?.trim().parse().ok()?;
    let stat = fs::read_to_string(cgroup.join("memory.stat")).ok()?;
    Some(usage.saturating_sub(files.page_cache.iter().filter_map(|name| field(&stat, name)).sum()))
}

/// Returns the number that follows `name` at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ancestor_limit_applies_and_its_page_cache_is_available() {
        let host = HostMemory { total: 64_000, available: 32_000, ..HostMemory::default() };
        for (files, unlimited) in [(CGROUP_V1, "9223372036854771712\n"), (CGROUP_V2, "max\n")] {
            let parent = tempfile::tempdir().unwrap();
            let cgroup = parent.path().join("node");
            fs::create_dir(&cgroup).unwrap();
            fs::write(cgroup.join(files.limit), unlimited).unwrap();
            assert_eq!(host.within(&cgroup), host);

            let stat = files.page_cache.map(|name| format!("{name} 150\n")).concat();
            for (file, text) in [(files.limit, "4000\n"), (files.usage, "3900\n"), ("memory.stat", &stat)] {
                fs::write(parent.path().join(file), text).unwrap();
            }
            let limited = host.within(&cgroup);

            assert_eq!((limited.total, limited.available, limited.used_percent()), (4000, 400, 90));
            assert!(limited.is_low() && !limited.is_exhausted());
        }
    }
}
