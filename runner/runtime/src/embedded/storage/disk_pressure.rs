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

use super::disk::fs_dir;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::runtime::Incarnation;

const LEFT_BYTES_MIN: u64 = 512 << 20;
/// Also the level below which [`crate::embedded::admission`] rejects new sandboxes.
const LEFT_BYTES_AGAIN: u64 = 1 << 30;
/// More than sandboxes can write between two checks.
const PLENTY_BYTES: u64 = 8 << 30;
const LOOK_EVERY: Duration = Duration::from_secs(1);
const LOOK_OFTEN: Duration = Duration::from_millis(100);
/// Sleep for at least this multiple of a check's duration, which bounds the overhead with many sandboxes.
const LOOKS_SHARE: u32 = 10;

#[derive(Default)]
pub(crate) struct DiskPressureMonitor {
    /// Disk usage at the last check, by sandbox directory.
    used: HashMap<PathBuf, u64>,
    held: Vec<(Arc<Sandbox>, Arc<Live>)>,
}

impl DiskPressureMonitor {
    /// Freezes or thaws sandboxes as needed and returns the delay until the next check. Blocks for a few
    /// milliseconds.
    pub(crate) fn look(
        &mut self,
        state_dir: &Path,
        sandboxes: &[(Incarnation, Arc<Sandbox>)],
    ) -> io::Result<Duration> {
        let began = Instant::now();
        let disk = statvfs(state_dir)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        // A lower bound, because the dirty data includes other processes and disks.
        let surely = free.saturating_sub(unwritten_bytes(&fs::read_to_string("/proc/meminfo")?));
        if surely >= LEFT_BYTES_AGAIN {
            self.let_go();
            self.used.clear();
            return Ok(if surely >= PLENTY_BYTES { LOOK_EVERY } else { LOOK_OFTEN });
        }
        let running: Vec<_> = sandboxes.iter().filter_map(|(_, sandbox)| sandbox.live()).collect();
        let unwritten: u64 = running.iter().filter_map(|live| live.cgroup.unwritten_bytes().ok()).sum();
        let left = free.saturating_sub(unwritten);
        let grown = self.grown(disk.f_fsid, sandboxes);
        if left >= LEFT_BYTES_AGAIN {
            self.let_go();
        } else if left < LEFT_BYTES_MIN {
            for (incarnation, sandbox) in sandboxes {
                if let Some(live) = sandbox.live().filter(|_| writes(*incarnation, sandbox, &grown))
                    && let Err(error) = self.hold(sandbox, live, *incarnation, left)
                {
                    tracing::error!(sandbox_id = %incarnation.sandbox_id, %error, "cannot freeze a sandbox that writes");
                }
            }
        }
        Ok(LOOK_OFTEN.max(began.elapsed() * LOOKS_SHARE))
    }

    /// Returns the sandboxes and volumes whose disk usage has grown since the last check.
    fn grown(&mut self, of_host: u64, sandboxes: &[(Incarnation, Arc<Sandbox>)]) -> Vec<Incarnation> {
        let mut used = HashMap::with_capacity(sandboxes.len());
        let mut grown = Vec::new();
        for (incarnation, sandbox) in sandboxes {
            // An unmounted disk cannot grow.
            let Some(disk) = statvfs(fs_dir(&sandbox.dir)).ok().filter(|disk| disk.f_fsid != of_host) else {
                continue;
            };
            // This includes blocks reserved for delayed allocation.
            let bytes = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize);
            if self.used.get(&sandbox.dir).is_some_and(|before| *before < bytes) {
                grown.push(*incarnation);
            }
            used.insert(sandbox.dir.clone(), bytes);
        }
        self.used = used;
        grown
    }

    fn hold(
        &mut self,
        sandbox: &Arc<Sandbox>,
        live: Arc<Live>,
        incarnation: Incarnation,
        left: u64,
    ) -> io::Result<()> {
        if live.waits_for_room() || live.is_unwanted.is_cancelled() {
            return Ok(());
        }
        let held = live.wait_for_room(true);
        if live.is_unwanted.is_cancelled() {
            // A concurrent stop may already have thawed the sandbox, so undo our freeze.
            return live.wait_for_room(false);
        }
        tracing::error!(
            sandbox_id = %incarnation.sandbox_id,
            left_mib = left >> 20,
            "the disk is nearly full; freezing a sandbox that writes until space is available"
        );
        self.held.push((sandbox.clone(), live));
        held
    }

    fn let_go(&mut self) {
        if !self.held.is_empty() {
            tracing::info!(sandboxes = self.held.len(), "disk space is available again; resuming sandboxes");
        }
        for (sandbox, live) in self.held.drain(..) {
            // If the run has exited, another sandbox may have reused its cgroup.
            if sandbox.live().is_some_and(|now| Arc::ptr_eq(&now, &live))
                && let Err(error) = live.wait_for_room(false)
            {
                tracing::error!(%error, "cannot thaw a sandbox that was waiting for disk space");
            }
        }
    }
}

impl Drop for DiskPressureMonitor {
    fn drop(&mut self) {
        self.let_go();
    }
}

fn writes(incarnation: Incarnation, sandbox: &Sandbox, grown: &[Incarnation]) -> bool {
    if grown.is_empty() {
        return false;
    }
    let record = sandbox.record();
    let mut mounted = record.spec.volumes.mounted().iter();
    grown.contains(&incarnation)
        || mounted.any(|volume| grown.iter().any(|grown| grown.sandbox_id == volume.volume))
}

/// Returns the host-wide size of pages that are dirty or under writeback.
fn unwritten_bytes(meminfo: &str) -> u64 {
    let fields = meminfo.lines().filter_map(|line| line.split_once(':'));
    let unwritten = fields.filter(|(name, _)| matches!(*name, "Dirty" | "Writeback"));
    let kib = unwritten.filter_map(|(_, value)| value.split_whitespace().next()?.parse::<u64>().ok());
    kib.sum::<u64>().saturating_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_waits_to_be_written_is_no_room() {
        let meminfo =
            "MemFree:  9 kB\nDirty:  3 kB\nWriteback:  2 kB\nWritebackTmp:  7 kB\nHugePages_Total: 1\n";

        assert_eq!(unwritten_bytes(meminfo), 5 * 1024);
    }
}
