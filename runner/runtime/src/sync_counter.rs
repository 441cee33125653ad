//! Tells whether a program has synced a file on a sandbox's disk, without a call to the runner.
//!
//! Every `fsync`, `fdatasync`, `msync` and synchronous write flushes the disk's device, and the kernel counts a flush
//! before the call returns.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use serde::{Deserialize, Serialize};

/// The index of "flush I/Os" in Documentation/block/stat.rst.
const FLUSHES_FIELD: usize = 15;

/// A reading of a [`SyncCounter`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncCount {
    pub device: u64,
    flushes: u64,
}

/// The number of flushes of a block device. Reading it needs no privileges, and does not block.
#[derive(Debug)]
pub struct SyncCounter {
    device: u64,
    stat: File,
}

impl SyncCounter {
    pub fn open(device: u64) -> io::Result<SyncCounter> {
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        Ok(SyncCounter { device, stat: File::open(format!("/sys/dev/block/{major}:{minor}/stat"))? })
    }

    /// Returns `None` if the device is gone.
    pub fn read(&self) -> Option<SyncCount> {
        let mut buffer = [0; 512];
        let length = self.stat.read_at(&mut buffer, 0).ok()?;
        let field = str::from_utf8(&buffer[..length]).ok()?.split_ascii_whitespace().nth(FLUSHES_FIELD)?;
        Some(SyncCount { device: self.device, flushes: field.parse().ok()? })
    }
}
