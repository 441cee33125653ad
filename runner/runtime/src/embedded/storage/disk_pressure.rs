//! Freezes sandboxes that are writing while the host's disk is nearly full.
//!
//! Sandbox disks are sparse files on the host. If the host's disk fills up, the kernel drops their writes and
//! reports the error only to processes that sync. The node usually keeps its own state on the same disk, and
//! exits when that is full.
//!
//! ```text
//! left = free space − dirty data of sandboxes
//! left < LEFT_BYTES_MIN: freeze sandboxes whose files grow      left ≥ LEFT_BYTES_AGAIN: thaw all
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
/// Whoever is asked for a new sandbox refuses it below that: see [`crate::embedded::admission`].
const LEFT_BYTES_AGAIN: u64 = 1 << 30;
/// More than sandboxes can write between two looks.
const PLENTY_BYTES: u64 = 8 << 30;
const LOOK_EVERY: Duration = Duration::from_secs(1);
const LOOK_OFTEN: Duration = Duration::from_millis(100);
/// With many sandboxes, a look takes this part of the time at most.
const LOOKS_SHARE: u32 = 10;

#[derive(Default)]
pub(crate) struct DiskPressureMonitor {
    /// What the files of each sandbox took at the last look, by its folder.
    used: HashMap<PathBuf, u64>,
    held: Vec<(Arc<Sandbox>, Arc<Live>)>,
}

impl DiskPressureMonitor {
    /// Returns when to look again. Blocks for some milliseconds.
    pub(crate) fn look(
        &mut self,
        state_dir: &Path,
        sandboxes: &[(Incarnation, Arc<Sandbox>)],
    ) -> io::Result<Duration> {
        let began = Instant::now();
        let disk = statvfs(state_dir)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        // Not all of it is the sandboxes', or for this disk.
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

    /// The sandboxes and volumes whose files take more than at the last look.
    fn grown(&mut self, of_host: u64, sandboxes: &[(Incarnation, Arc<Sandbox>)]) -> Vec<Incarnation> {
        let mut used = HashMap::with_capacity(sandboxes.len());
        let mut grown = Vec::new();
        for (incarnation, sandbox) in sandboxes {
            // One that is not mounted does not grow.
            let Some(disk) = statvfs(fs_dir(&sandbox.dir)).ok().filter(|disk| disk.f_fsid != of_host) else {
                continue;
            };
            // Counts what is promised to files and not written yet.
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
            // Whoever ends it has thawed it already, maybe.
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
            // The control group of one that has ended may be another's by now.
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

/// What all programs of the host have written to files and the kernel not yet to a disk.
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
