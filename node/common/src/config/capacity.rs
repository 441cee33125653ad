//! A node's capacity and disk budgets, with defaults derived from the machine.

use std::path::Path;

use atoll_api::sandbox::Resources;
use atoll_consensus::state::cluster::NodeCapacity;
use serde::{Deserialize, Serialize};

use super::{Config, DEFAULT_RESOURCES};

const SANDBOXES_MAX: u32 = 1000;
/// Nodes on one host get their user IDs in blocks of this many slots.
const SLOTS_PER_UID_BLOCK: u32 = 1024;
const CPU_OVERCOMMIT: u32 = 256;
const MEMORY_OVERCOMMIT: u32 = 32;
const DISK_OVERCOMMIT: u32 = 16;
const EVICT_ABOVE_PERCENT: u8 = 85;

/// The total resources that this node offers to sandboxes. The defaults overcommit the machine for mostly idle
/// sandboxes; lower them for busy ones. The runner also rejects new sandboxes when the host is low on memory or disk
/// space.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Capacity {
    /// The number of CPUs. Default: 256 × the machine's.
    pub cpu: Option<u32>,
    /// Memory in GiB. Default: 32 × the machine's.
    pub memory_gib: Option<u32>,
    /// Disk space in GiB. Disks are sparse, so the default is 16 × the free space in `data_dir`, and at least 100.
    pub disk_gib: Option<u32>,
    /// While the disk of `runtime.state_dir` is fuller than this, idle sandboxes are [evicted](../operate/sizing.md#idle-sandboxes). Default: 85.
    pub evict_above_percent: Option<u8>,
    /// The maximum number of sandboxes that run or are frozen in memory, and of volumes. Default: 1000.
    pub sandboxes_max: Option<u32>,
    /// How many starts, stops, deletes and saves run at once. Default: one per CPU, from 16 to 128, and at least 4 × `concurrent_saves`.
    pub concurrent_operations: Option<u32>,
    /// How many restore points are saved at once. Forks and snapshots have a second limit of this size. Default: one per 4 CPUs, from 2 to 32.
    pub concurrent_saves: Option<u32>,
    /// How many images are built at once. Default: one per 8 CPUs, from 2 to 16.
    pub concurrent_builds: Option<u32>,
}

impl Capacity {
    /// Returns the capacity for `count` sandboxes with [`DEFAULT_RESOURCES`].
    pub fn for_default_sandboxes(count: u32) -> Capacity {
        let Resources { cpu, memory_gib, disk_gib } = DEFAULT_RESOURCES;
        Capacity {
            cpu: Some(cpu.saturating_mul(count)),
            memory_gib: Some(memory_gib.saturating_mul(count)),
            disk_gib: Some(disk_gib.saturating_mul(count)),
            sandboxes_max: Some(count),
            ..Capacity::default()
        }
    }
}

impl Config {
    pub fn capacity(&self) -> NodeCapacity {
        let cores = std::thread::available_parallelism().map_or(1, |n| n.get() as u32);
        NodeCapacity {
            total: Resources {
                cpu: self.capacity.cpu.unwrap_or(cores.saturating_mul(CPU_OVERCOMMIT)),
                memory_gib: self
                    .capacity
                    .memory_gib
                    .unwrap_or_else(|| memory_total_gib().max(1).saturating_mul(MEMORY_OVERCOMMIT)),
                disk_gib: self.capacity.disk_gib.unwrap_or_else(|| {
                    free_disk_gib(&self.data_dir).saturating_mul(DISK_OVERCOMMIT).max(100)
                }),
            },
            sandboxes_max: self.capacity.sandboxes_max.unwrap_or(SANDBOXES_MAX),
        }
    }

    /// Returns the size budget of the image blob store.
    pub fn store_budget_bytes(&self) -> u64 {
        let quarter = || {
            fs_stats(&self.data_dir).map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize) / 4)
        };
        self.runtime.store_budget_gib.map_or_else(quarter, |gib| u64::from(gib) << 30)
    }

    /// Returns the size budget for unpacked layers.
    pub fn layers_budget_bytes(&self) -> u64 {
        let fifth = || {
            fs_stats(&self.layers_dir())
                .map_or(u64::MAX, |disk| disk.f_blocks.saturating_mul(disk.f_frsize) / 5)
        };
        self.runtime.layers_budget_gib.map_or_else(fifth, |gib| u64::from(gib) << 30)
    }

    /// Returns a function that tells whether the sandboxes' disk is above [`Capacity::evict_above_percent`].
    pub fn disk_filling_check(&self) -> Box<dyn Fn() -> bool + Send + Sync> {
        let percent = u64::from(self.capacity.evict_above_percent.unwrap_or(EVICT_ABOVE_PERCENT));
        let state_dir = self.state_dir();
        Box::new(move || {
            fs_stats(&state_dir).is_some_and(|disk| {
                // As in `df`, the blocks that are reserved for root do not count.
                let used = disk.f_blocks.saturating_sub(disk.f_bfree);
                used.saturating_mul(100) > used.saturating_add(disk.f_bavail).saturating_mul(percent)
            })
        })
    }

    /// Returns the free space on the file system of `data_dir`, which need not exist yet.
    pub fn free_disk_gib(&self) -> u32 {
        free_disk_gib(&self.data_dir)
    }

    /// Returns the maximum number of running sandboxes, including those of build steps. Reserved slots never take
    /// user IDs from another node's block, or beyond the highest ID.
    pub fn slots_max(&self) -> u16 {
        let sandboxes = self.capacity.sandboxes_max.unwrap_or(SANDBOXES_MAX).min(u16::MAX.into());
        let available = (u32::MAX - self.runtime.uid_base) >> 16;
        let limit = sandboxes.next_multiple_of(SLOTS_PER_UID_BLOCK).min(available);
        // The region never assigns these slots: one for each concurrent build, and one for the node's health probe.
        let reserved = self.concurrency().builds.saturating_add(1);
        u16::try_from(sandboxes.saturating_add(reserved).min(limit).max(sandboxes)).unwrap_or(u16::MAX)
    }
}

fn memory_total_gib() -> u32 {
    let kib = std::fs::read_to_string("/proc/meminfo").ok().and_then(|text| {
        let line = text.lines().find(|line| line.starts_with("MemTotal:"))?;
        line.split_whitespace().nth(1)?.parse::<u64>().ok()
    });
    (kib.unwrap_or(0) / (1024 * 1024)) as u32
}

fn free_disk_gib(dir: &Path) -> u32 {
    fs_stats(dir).map_or(0, |disk| (disk.f_bavail * disk.f_frsize / (1 << 30)) as u32)
}

/// Returns file system statistics for `dir`, or for its nearest existing ancestor.
fn fs_stats(dir: &Path) -> Option<rustix::fs::StatVfs> {
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    rustix::fs::statvfs(existing).ok()
}
