//! An in-memory FUSE file system for fault injection. It simulates slow fsync, a full disk, and a power loss
//! that discards unsynced data and directory entries. Requires `/dev/fuse` and permission to mount.

mod files;
mod fuse;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fuser::{BackgroundSession, Config, MountOption, SessionACL};
use rustix::mount::{UnmountFlags, unmount};

use files::Files;
use fuse::FuseServer;

/// Number of FUSE threads. Once this many slow syncs are in progress, all other requests block.
const QUEUE_DEPTH: usize = 4;

/// A file system that stays mounted until dropped.
pub struct FaultyDisk {
    server: FuseServer,
    path: PathBuf,
    _session: BackgroundSession,
}

/// The state of a disk just before one of its syncs.
pub struct CrashPoint(Files);

/// What happens to unsynced changes at a [`CrashPoint`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// The process is killed. The changes stay visible, but a later power loss can still discard them.
    Kill,
    /// All changes are lost.
    PowerLoss,
    /// The power fails during writeback. Each file loses every other dirty page, starting with the first.
    TornWrite,
}

impl CrashPoint {
    /// Mounts a copy of the disk at `path`, as it would be after the crash.
    pub fn mount(&self, crash: Crash, path: &Path) -> io::Result<FaultyDisk> {
        let mut files = self.0.clone();
        match crash {
            Crash::Kill => {}
            Crash::PowerLoss => files.lose_power(),
            Crash::TornWrite => files.tear(),
        }
        FaultyDisk::mount_with(files, path)
    }
}

impl FaultyDisk {
    /// Mounts an empty disk at `path`.
    pub fn mount(path: &Path) -> io::Result<FaultyDisk> {
        FaultyDisk::mount_with(Files::default(), path)
    }

    fn mount_with(files: Files, path: &Path) -> io::Result<FaultyDisk> {
        let server = FuseServer::new(files);
        let mut config = Config::default();
        config.mount_options =
            vec![MountOption::DefaultPermissions, MountOption::FSName("faulty-disk".to_owned())];
        config.acl = SessionACL::All;
        config.n_threads = Some(QUEUE_DEPTH);
        let session = fuser::spawn_mount(server.clone(), path, &config)?;
        Ok(FaultyDisk { server, path: path.to_owned(), _session: session })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Discards all unsynced changes. Processes with open files must have exited.
    pub fn lose_power(&self) {
        self.server.files().lose_power();
    }

    /// Mounts a copy of this disk at `path`, as it would be after a power loss.
    pub fn after_power_loss(&self, path: &Path) -> io::Result<FaultyDisk> {
        let mut files = self.server.files().clone();
        files.lose_power();
        FaultyDisk::mount_with(files, path)
    }

    /// Starts to record a [`CrashPoint`] at each sync. Each one is a copy of the whole disk.
    pub fn record_crash_points(&self) {
        *self.server.crash_points() = Some(Vec::new());
    }

    pub fn crash_point_count(&self) -> usize {
        self.server.crash_points().as_ref().map_or(0, Vec::len)
    }

    /// Stops recording. Returns the recorded crash points, followed by one for the current state.
    pub fn take_crash_points(&self) -> Vec<CrashPoint> {
        let current = self.server.files().clone();
        let recorded = self.server.crash_points().take().unwrap_or_default();
        recorded.into_iter().chain([current]).map(CrashPoint).collect()
    }

    /// Sets the minimum duration of each sync.
    pub fn set_sync_latency(&self, latency: Duration) {
        self.server.set_sync_latency(latency);
    }

    /// Reserves all free space. Existing pages can be overwritten, but no new ones can be allocated.
    pub fn fill(&self) {
        self.server.files().fill();
    }

    /// Releases the space reserved by [`FaultyDisk::fill`].
    pub fn free_space(&self) {
        self.server.files().free_space();
    }
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        // Unmount lazily, because the session's own unmount fails while files are open.
        // Also abort the connection. Otherwise a process that exits with such a file waits forever for its own server
        // threads to flush it, and cannot be killed.
        let _ = unmount(&self.path, UnmountFlags::DETACH | UnmountFlags::FORCE);
    }
}

#[cfg(test)]
mod tests;
