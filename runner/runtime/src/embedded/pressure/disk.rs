//! Freezes sandboxes that are writing while the host's disk is nearly full.
//!
//! Sandbox disks are sparse files on the host. If the host's disk fills up, the kernel drops their writes and
//! reports the error only to processes that sync. The node usually keeps its own state on the same disk, and
//! exits when that is full.
//!
//! ```text
//! available = free space − dirty data of sandboxes
//! available < FREEZE_THRESHOLD_BYTES: freeze sandboxes whose disk usage grows
//! available ≥ THAW_THRESHOLD_BYTES:   thaw all
//! ```

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::statvfs;

use crate::disk_space::{FREEZE_THRESHOLD_BYTES, RESERVE_BYTES};
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::embedded::storage::disk::fs_dir;
use crate::embedded::storage::trim::footprint_bytes;
use crate::runtime::Incarnation;

/// Also the level below which [`crate::embedded::admission`] rejects new sandboxes.
const THAW_THRESHOLD_BYTES: u64 = RESERVE_BYTES;
/// More than sandboxes can write between two checks.
const FAST_CHECK_THRESHOLD_BYTES: u64 = 8 << 30;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const FAST_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Sleep for at least this multiple of a check's duration, which bounds the overhead with many sandboxes.
const SLEEP_FACTOR: u32 = 10;

#[derive(Default)]
pub(crate) struct DiskPressureMonitor {
    /// Disk usage at the last check, by sandbox directory.
    used: HashMap<PathBuf, u64>,
    frozen: Vec<(Incarnation, Arc<Live>)>,
}

impl DiskPressureMonitor {
    /// Freezes or thaws sandboxes as needed and returns the delay until the next check. Blocks for a few
    /// milliseconds.
    pub(crate) fn check(
        &mut self,
        state_dir: &Path,
        sandboxes: &[(Incarnation, Arc<Sandbox>)],
    ) -> io::Result<Duration> {
        let start = Instant::now();
        let disk = statvfs(state_dir)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        // A lower bound, because the dirty data includes other processes and disks.
        let min_available = free.saturating_sub(dirty_bytes(&fs::read_to_string("/proc/meminfo")?));
        if min_available >= THAW_THRESHOLD_BYTES {
            self.thaw_all();
            self.used.clear();
            return Ok(if min_available >= FAST_CHECK_THRESHOLD_BYTES {
                CHECK_INTERVAL
            } else {
                FAST_CHECK_INTERVAL
            });
        }
        let running: Vec<_> = sandboxes.iter().filter_map(|(_, sandbox)| sandbox.live()).collect();
        let dirty: u64 = running.iter().filter_map(|live| live.cgroup.dirty_bytes().ok()).sum();
        let available = free.saturating_sub(dirty);
        let grown = self.grown(disk.f_fsid, sandboxes);
        if available >= THAW_THRESHOLD_BYTES {
            self.thaw_all();
        } else if available < FREEZE_THRESHOLD_BYTES {
            for (incarnation, sandbox) in sandboxes {
                if let Some(live) = sandbox.live().filter(|_| is_writing(*incarnation, sandbox, &grown))
                    && let Err(error) = self.freeze(live, *incarnation, available)
                {
                    tracing::error!(sandbox_id = %incarnation.sandbox_id, %error, "cannot freeze a sandbox that writes");
                }
            }
        }
        Ok(FAST_CHECK_INTERVAL.max(start.elapsed() * SLEEP_FACTOR))
    }

    /// Returns the sandboxes that are frozen, in order.
    pub(crate) fn frozen(&self) -> Vec<Incarnation> {
        let running = self.frozen.iter().filter(|(.., live)| live.exit.borrow().is_none());
        let mut frozen: Vec<Incarnation> = running.map(|(incarnation, ..)| *incarnation).collect();
        frozen.sort_unstable();
        frozen
    }

    /// Returns the sandboxes and volumes whose disk usage has grown since the last check.
    fn grown(&mut self, host_fsid: u64, sandboxes: &[(Incarnation, Arc<Sandbox>)]) -> Vec<Incarnation> {
        let mut used = HashMap::with_capacity(sandboxes.len());
        let mut grown = Vec::new();
        for (incarnation, sandbox) in sandboxes {
            // An unmounted disk cannot grow.
            let Some(disk) = statvfs(fs_dir(&sandbox.dir)).ok().filter(|disk| disk.f_fsid != host_fsid)
            else {
                continue;
            };
            // This includes blocks reserved for delayed allocation.
            let used_bytes = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize);
            let bytes = footprint_bytes(&sandbox.dir, used_bytes);
            if self.used.get(&sandbox.dir).is_some_and(|before| *before < bytes) {
                grown.push(*incarnation);
            }
            used.insert(sandbox.dir.clone(), bytes);
        }
        self.used = used;
        grown
    }

    fn freeze(&mut self, live: Arc<Live>, incarnation: Incarnation, available: u64) -> io::Result<()> {
        // Waiting for another freeze would delay the other writers. A later check sees if this one continues.
        if live.is_waiting_for_disk() || live.is_freezing() || live.stop_requested.is_cancelled() {
            return Ok(());
        }
        let result = live.set_waiting_for_disk(true);
        if live.stop_requested.is_cancelled() {
            // A concurrent stop may already have thawed the sandbox, so undo our freeze.
            return live.set_waiting_for_disk(false);
        }
        tracing::error!(
            sandbox_id = %incarnation.sandbox_id,
            left_mib = available >> 20,
            "the disk is nearly full; freezing a sandbox that writes until space is available"
        );
        self.frozen.push((incarnation, live));
        result
    }

    fn thaw_all(&mut self) {
        if !self.frozen.is_empty() {
            tracing::info!(
                sandboxes = self.frozen.len(),
                "disk space is available again; resuming sandboxes"
            );
        }
        for (_, live) in self.frozen.drain(..) {
            if let Err(error) = live.set_waiting_for_disk(false) {
                tracing::error!(%error, "cannot thaw a sandbox that was waiting for disk space");
            }
        }
    }
}

impl Drop for DiskPressureMonitor {
    fn drop(&mut self) {
        self.thaw_all();
    }
}

fn is_writing(incarnation: Incarnation, sandbox: &Sandbox, grown: &[Incarnation]) -> bool {
    if grown.is_empty() {
        return false;
    }
    let record = sandbox.record();
    let mut mounted = record.spec.kind.mounts().iter();
    grown.contains(&incarnation)
        || mounted.any(|volume| grown.iter().any(|grown| grown.sandbox_id == volume.volume))
}

/// Returns the host-wide size of pages that are dirty or under writeback.
fn dirty_bytes(meminfo: &str) -> u64 {
    let fields = meminfo.lines().filter_map(|line| line.split_once(':'));
    let dirty = fields.filter(|(name, _)| matches!(*name, "Dirty" | "Writeback"));
    let kib = dirty.filter_map(|(_, value)| value.split_whitespace().next()?.parse::<u64>().ok());
    kib.sum::<u64>().saturating_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dirty_bytes_sums_dirty_and_writeback() {
        let meminfo =
            "MemFree:  9 kB\nDirty:  3 kB\nWriteback:  2 kB\nWritebackTmp:  7 kB\nHugePages_Total: 1\n";

        assert_eq!(dirty_bytes(meminfo), 5 * 1024);
    }
}
