//! Directories for the daemon's runtime files, such as the scripts and FIFOs of session commands.
//!
//! They are normally on the sandbox's disk, where they use no memory. When the disk is full they are created in
//! `/dev/shm`, so that clients can still run the commands that free space.

use std::fs::{self, DirBuilder};
use std::io;
use std::ops::Deref;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The only tmpfs that every runtime provides.
pub const MEMORY_DIR: &str = "/dev/shm";
/// Users may traverse the directories, but not list or change them.
const MODE: u32 = 0o711;

#[derive(Clone)]
pub struct StateDir(PathBuf);

impl StateDir {
    /// Removes any files of an earlier run, because no state survives a daemon restart.
    pub fn new(path: PathBuf) -> StateDir {
        let state_dir = StateDir(path);
        state_dir.remove();
        state_dir
    }

    /// Creates a directory and fills it with `populate`. If that fails on disk, repeats both steps in memory.
    pub fn create<T>(&self, populate: impl Fn(&ScratchDir) -> io::Result<T>) -> io::Result<(ScratchDir, T)> {
        let populated = |dir: ScratchDir| populate(&dir).map(|files| (dir, files));
        self.on_disk().and_then(populated).or_else(|_| ScratchDir::in_memory().and_then(populated))
    }

    fn on_disk(&self) -> io::Result<ScratchDir> {
        let path = self.0.join(random_name());
        DirBuilder::new().recursive(true).mode(MODE).create(&path)?;
        Ok(ScratchDir(path))
    }

    pub fn remove(&self) {
        remove_tree(&self.0);
    }
}

/// A root-owned directory that is removed on drop.
pub struct ScratchDir(PathBuf);

impl ScratchDir {
    pub fn in_memory() -> io::Result<ScratchDir> {
        // The parent is world-writable, so the name must be unpredictable and must not exist yet.
        let path = Path::new(MEMORY_DIR).join(format!(".atoll-{}", random_name()));
        DirBuilder::new().mode(MODE).create(&path)?;
        Ok(ScratchDir(path))
    }

    /// Keeps the directory until the sandbox stops.
    pub fn keep(self) -> PathBuf {
        std::mem::take(&mut std::mem::ManuallyDrop::new(self).0)
    }

    /// Removes a directory that should be empty, with fewer system calls than a drop.
    pub fn remove_empty(self) {
        if fs::remove_dir(&self.0).is_ok() {
            self.keep();
        }
    }

    pub fn is_in_memory(&self) -> bool {
        self.parent() == Some(Path::new(MEMORY_DIR))
    }
}

impl Deref for ScratchDir {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        remove_tree(&self.0);
    }
}

/// Returns a short name, because it appears in socket paths and in the error messages of shells.
fn random_name() -> String {
    format!("{:x}", uuid::Uuid::new_v4().as_u64_pair().1)
}

fn remove_tree(dir: &Path) {
    if let Err(error) = fs::remove_dir_all(dir)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, dir = %dir.display(), "cannot remove runtime files");
    }
}
