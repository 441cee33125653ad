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
    swap_cache: SwapCacheFields,
}

/// The names of the statistics that measure swapped-out pages that are still in memory.
struct SwapCacheFields {
    cached: &'static str,
    /// The LRU lists of all pages that can be swapped.
    swappable: [&'static str; 2],
    /// The swappable pages that are mapped or belong to a tmpfs.
    in_use: [&'static str; 2],
}

impl SwapCacheFields {
    /// The kernel frees these pages only on demand, and does not report them as available. Pages that were
    /// read again also stay in the cache, and do not count.
    fn reclaimable(&self, statistics: &str) -> u64 {
        let unused = sum(statistics, self.swappable).saturating_sub(sum(statistics, self.in_use));
        unused.min(field(statistics, self.cached).unwrap_or(0))
    }
}

const HOST_SWAP_CACHE: SwapCacheFields = SwapCacheFields {
    cached: "SwapCached:",
    swappable: ["Active(anon):", "Inactive(anon):"],
    in_use: ["AnonPages:", "Shmem:"],
};
const CGROUP_V1: CgroupFiles = CgroupFiles {
    limit: "memory.limit_in_bytes",
    usage: "memory.usage_in_bytes",
    page_cache: ["total_active_file", "total_inactive_file"],
    swap_cache: SwapCacheFields {
        cached: "total_swapcached",
        swappable: ["total_active_anon", "total_inactive_anon"],
        in_use: ["total_rss", "total_shmem"],
    },
};
const CGROUP_V2: CgroupFiles = CgroupFiles {
    limit: "memory.max",
    usage: "memory.current",
    page_cache: ["active_file", "inactive_file"],
    swap_cache: SwapCacheFields {
        cached: "swapcached",
        swappable: ["active_anon", "inactive_anon"],
        in_use: ["anon", "shmem"],
    },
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
            available: bytes("MemAvailable:")? + HOST_SWAP_CACHE.reclaimable(&meminfo) * 1024,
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
    Some(usage.saturating_sub(sum(&stat, files.page_cache) + files.swap_cache.reclaimable(&stat)))
}

fn sum(text: &str, names: [&str; 2]) -> u64 {
    names.iter().filter_map(|name| field(text, name)).sum()
}

/// Returns the number that follows `name` at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swapped_out_pages_are_available_until_they_are_read_again() {
        let cgroup = tempfile::tempdir().unwrap();
        fs::write(cgroup.path().join(CGROUP_V1.usage), "210").unwrap();
        let used = |mapped: u64, cached: u64| {
            let stat = format!("total_rss {mapped}\ntotal_swapcached {cached}\ntotal_inactive_anon 200\n");
            fs::write(cgroup.path().join("memory.stat"), stat).unwrap();
            unreclaimable_bytes(cgroup.path(), &CGROUP_V1).unwrap()
        };

        assert_eq!([used(200, 0), used(0, 200), used(150, 200)], [210, 10, 160]);
    }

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
