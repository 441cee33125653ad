//! Unmounts the disks of sandboxes that do not run. systemd rereads all mounts whenever one changes, and a mounted
//! disk needs a check after a crash of the host.
//!
//! A disk stays mounted while its sandbox runs, while its operation lock is held, and while a [`DiskHold`] exists.

use std::io;
use std::sync::Arc;

use super::Sandbox;
use crate::embedded::storage::disk::{DiskHold, Disks, device, has_failed};

#[derive(Default)]
pub(super) struct DiskUse {
    hold: DiskHold,
    /// Whether nothing has used the disk since the last round.
    is_idle: bool,
    is_discarded: bool,
}

impl DiskUse {
    fn hold(&mut self) -> DiskHold {
        self.is_idle = false;
        self.hold.clone()
    }

    /// Ends a round, and returns whether the disk was unused throughout it.
    fn end_round(&mut self, is_running: bool) -> bool {
        let is_idle = !is_running && !self.is_discarded && Arc::strong_count(&self.hold.0) == 1;
        std::mem::replace(&mut self.is_idle, is_idle) && is_idle
    }
}

impl Sandbox {
    /// Mounts the disk if necessary. Blocking.
    pub(crate) fn mount_disk(&self, disks: &Disks) -> io::Result<DiskHold> {
        let hold = self.disk_use.lock().hold();
        disks.mount(&self.dir).map(|()| hold)
    }

    /// Call this before the directory is removed, because a new sandbox may get the same path.
    pub(crate) fn mark_disk_discarded(&self) {
        self.disk_use.lock().is_discarded = true;
    }

    /// Unmounts the disk if nothing has used it since the previous call, and returns whether that is so. Blocking.
    pub(crate) fn unmount_disk_if_idle(&self, disks: &Disks) -> io::Result<bool> {
        let Ok(_operation) = self.operation_lock.try_lock() else { return Ok(false) };
        let mut disk_use = self.disk_use.lock();
        // Other sandboxes write to a volume's disk.
        let is_idle = disk_use.end_round(self.live().is_some()) && !self.record().spec.kind.is_volume();
        if is_idle && device(&self.dir)?.is_some() {
            self.unmount_disk(disks)?;
        }
        Ok(is_idle)
    }

    /// Unmounts a disk that an I/O error has made read-only, so that the next mount repairs it. The sandbox must not be
    /// running. Blocking.
    pub(crate) fn unmount_disk_if_failed(&self, disks: &Disks) -> io::Result<()> {
        if has_failed(&self.dir) { self.unmount_disk(disks) } else { Ok(()) }
    }

    fn unmount_disk(&self, disks: &Disks) -> io::Result<()> {
        // The next loop device has another write counter.
        self.disk_activity().reset(&self.dir);
        disks.release(&self.dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_idle_after_a_whole_round_without_a_run_or_a_hold() {
        let mut disk = DiskUse::default();
        let two_rounds = |disk: &mut DiskUse, is_running: bool| [(); 2].map(|()| disk.end_round(is_running));
        assert_eq!(two_rounds(&mut disk, false), [false, true]);
        assert_eq!(two_rounds(&mut disk, true), [false, false]);

        let hold = disk.hold();
        assert_eq!(two_rounds(&mut disk, false), [false, false]);
        drop(hold);
        assert_eq!(two_rounds(&mut disk, false), [false, true]);
        drop(disk.hold());
        assert_eq!(two_rounds(&mut disk, false), [false, true]);

        disk.is_discarded = true;
        assert_eq!(two_rounds(&mut disk, false), [false, false]);
    }
}
