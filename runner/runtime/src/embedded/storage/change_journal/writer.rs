//! A file that is open for writing, and so may change through a mapping without an event.
//!
//! gVisor keeps the last thousand files that it has written open, and every poll examines each of them. A descriptor
//! that stays open makes that several times as fast.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;

use rustix::process::{Resource, getrlimit};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::embedded::sys;

/// A descriptor delays the release of a deleted file's space, until its event is read.
const KEPT_BYTES_MAX: u64 = 256 << 10;

/// All disks together keep a quarter of the descriptors that this process may have.
static DESCRIPTORS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(getrlimit(Resource::Nofile).current.unwrap_or(0) as usize / 4));

#[derive(Debug, Default)]
pub(super) struct Writer {
    /// `None` if the file may change again without a new ctime.
    ctime_ns: Option<i64>,
    descriptor: Option<(File, SemaphorePermit<'static>)>,
}

impl Writer {
    /// Returns whether the file may have changed since the last call, or `None` if it is gone.
    pub(super) fn poll(&mut self, root: &File, inode: u64, now_ns: i64) -> io::Result<Option<bool>> {
        let (file, permit) = match self.descriptor.take() {
            Some((file, permit)) => (Some(file), Some(permit)),
            None => (sys::open_ext4_inode(root, inode, libc::O_PATH)?, DESCRIPTORS.try_acquire().ok()),
        };
        let Some(file) = file else { return Ok(None) };
        let metadata = file.metadata()?;
        let is_kept = metadata.nlink() > 0 && metadata.len() <= KEPT_BYTES_MAX;
        self.descriptor = permit.filter(|_| is_kept).map(|permit| (file, permit));
        let ctime_ns = metadata.ctime() * 1_000_000_000 + metadata.ctime_nsec();
        let before =
            std::mem::replace(&mut self.ctime_ns, Some(ctime_ns).filter(|ctime_ns| *ctime_ns < now_ns));
        Ok(Some(before != Some(ctime_ns)))
    }

    /// Call this for every change, because the file may have grown or been deleted.
    pub(super) fn close(&mut self) {
        self.descriptor = None;
    }
}
