//! Keeps blobs and layers out of the disk reserve, which belongs to running sandboxes and to the Raft log.
//!
//! ```text
//! free space
//!   1 GiB    no new sandboxes, and no blob or layer above 4 MiB
//!   576 MiB  no blob or layer
//!   512 MiB  sandboxes that write are frozen
//! ```

use std::io;
use std::path::{Path, PathBuf};

pub(crate) const RESERVE_BYTES: u64 = 1 << 30;
pub(crate) const FREEZE_THRESHOLD_BYTES: u64 = 512 << 20;
/// Enough for a manifest or the checkpoint of a few edits, without which a sandbox could not leave a node that is
/// low on space.
const SMALL_WRITE_BYTES: u64 = 4 << 20;
/// Small writes never cause a freeze.
const SMALL_WRITE_RESERVE_BYTES: u64 = FREEZE_THRESHOLD_BYTES + (64 << 20);
/// A file system that is smaller than the reserve holds no sandbox disks, and reserves this fraction instead.
const SMALL_DISK_DIVISOR: u64 = 8;
/// A writer checks the free space again after this many bytes.
const STEP_BYTES: u64 = 1 << 20;

/// The size and free space of a file system.
#[derive(Debug, Clone, Copy)]
pub struct DiskSpace {
    total: u64,
    free: u64,
}

/// The payload of the [`io::ErrorKind::StorageFull`] error with which a write into the reserve fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the node's disk has {} MiB free and reserves {} MiB, so it cannot store {} MiB or more",
    .free >> 20,
    .reserve >> 20,
    .bytes.div_ceil(1 << 20)
)]
pub struct NoSpace {
    /// A lower bound for the size of the blob or layer.
    pub bytes: u64,
    free: u64,
    reserve: u64,
}

impl NoSpace {
    pub fn of(error: &io::Error) -> Option<NoSpace> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl DiskSpace {
    pub fn of(dir: &Path) -> io::Result<DiskSpace> {
        let stat = rustix::fs::statvfs(dir)?;
        Ok(match stat.f_blocks {
            // Some network and FUSE file systems report no size.
            0 => DiskSpace { total: u64::MAX, free: u64::MAX },
            blocks => DiskSpace {
                total: blocks.saturating_mul(stat.f_frsize),
                free: stat.f_bavail.saturating_mul(stat.f_frsize),
            },
        })
    }

    /// Returns the size of the largest blob or layer that fits.
    pub fn writable_bytes(self) -> u64 {
        self.available(u64::MAX).max(self.available(0).min(SMALL_WRITE_BYTES))
    }

    /// Fails unless a new blob or layer of this size fits.
    pub fn ensure(self, bytes: u64) -> io::Result<()> {
        self.ensure_rest(0, bytes)
    }

    fn ensure_rest(self, written: u64, remaining: u64) -> io::Result<()> {
        let bytes = written.saturating_add(remaining);
        if remaining <= self.available(bytes) {
            return Ok(());
        }
        // The written bytes are about to be deleted.
        let no_space =
            NoSpace { bytes, free: self.free.saturating_add(written), reserve: self.reserve(bytes) };
        Err(io::Error::new(io::ErrorKind::StorageFull, no_space))
    }

    /// Returns the space that a blob or layer of this size may take. One step is left for the bytes that a writer
    /// adds before its next check.
    fn available(self, bytes: u64) -> u64 {
        self.free.saturating_sub(self.reserve(bytes) + STEP_BYTES)
    }

    fn reserve(self, bytes: u64) -> u64 {
        match bytes {
            _ if self.total <= RESERVE_BYTES => self.total / SMALL_DISK_DIVISOR,
            ..=SMALL_WRITE_BYTES => SMALL_WRITE_RESERVE_BYTES,
            _ => RESERVE_BYTES,
        }
    }
}

/// Counts the bytes of one blob or layer, and fails before they reach the reserve.
#[derive(Debug)]
pub struct SpaceMeter {
    dir: PathBuf,
    written: u64,
    /// The size up to which no further check is needed.
    checked: u64,
}

impl SpaceMeter {
    pub fn new(dir: &Path) -> SpaceMeter {
        SpaceMeter::resume(dir, 0)
    }

    /// Continues a blob of which `written` bytes are already on the disk.
    pub fn resume(dir: &Path, written: u64) -> SpaceMeter {
        SpaceMeter { dir: dir.to_owned(), written, checked: 0 }
    }

    /// Fails unless `bytes` more would fit. Call this as soon as a size is known.
    pub fn ensure(&self, bytes: u64) -> io::Result<()> {
        DiskSpace::of(&self.dir)?.ensure_rest(self.written, bytes)
    }

    /// Counts bytes that are about to be written.
    pub fn charge(&mut self, bytes: u64) -> io::Result<()> {
        let written = self.written.saturating_add(bytes);
        if written > self.checked {
            self.ensure(bytes)?;
            self.checked = written.saturating_add(STEP_BYTES);
            if written <= SMALL_WRITE_BYTES {
                self.checked = self.checked.min(SMALL_WRITE_BYTES);
            }
        }
        self.written = written;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_writes_fit_below_the_reserve_and_none_near_the_freeze_threshold() {
        for (total, free, writable) in
            [(4096, 2048, 1023), (4096, 1026, 4), (4096, 620, 4), (4096, 577, 0), (64, 64, 55)]
        {
            let space = DiskSpace { total: total << 20, free: free << 20 };
            assert_eq!(space.writable_bytes(), writable << 20, "{space:?}");
            space.ensure(space.writable_bytes()).unwrap();
            space.ensure(space.writable_bytes() + 1).unwrap_err();
        }
    }

    #[test]
    fn the_error_is_typed_and_names_the_sizes() {
        let error = DiskSpace { total: 4 << 30, free: 620 << 20 }.ensure(700 << 20).unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(NoSpace::of(&error).unwrap().bytes, 700 << 20);
        assert_eq!(
            error.to_string(),
            "the node's disk has 620 MiB free and reserves 1024 MiB, so it cannot store 700 MiB or more"
        );
    }
}
