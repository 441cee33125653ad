//! The directory that a sandbox sees at `/.atoll`. It is held open to prevent a race between validating and
//! mounting it.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, fstat, openat, openat2};
use rustix::io::Errno;

use crate::runtime::RuntimeError;

/// A directory under the node's data directory that holds the daemon, its configuration and the hello socket
/// (see `atoll_api::daemon`). They all have the same owner, which maps to root in the sandbox.
#[derive(Debug, Clone)]
pub struct MountDir {
    path: PathBuf,
    dir: Arc<OwnedFd>,
    owner_uid: u32,
}

impl MountDir {
    /// Where the node puts the daemon of a memory image before it imports that image.
    pub const SAVED_DAEMON: &'static str = "run/saved-daemon";
    /// Leaves room for a debug build.
    pub const DAEMON_BYTES_MAX: u64 = 256 << 20;

    /// Opens a trusted directory that the caller created.
    pub fn open(path: &Path) -> Result<MountDir, RuntimeError> {
        let dir = openat(CWD, path, OPEN, Mode::empty()).map_err(|error| unusable(path, error))?;
        MountDir::from_fd(path.to_owned(), dir)
    }

    /// Opens a directory named by a less trusted process. It must be under `root`, involve no symlinks, and
    /// belong to `owner`. Only the descriptor stays trustworthy, because that process may replace the path
    /// later.
    pub fn beneath(root: &Path, relative: &Path, owner: u32) -> Result<MountDir, RuntimeError> {
        let path = root.join(relative);
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        let root = openat(CWD, root, OPEN & !OFlags::NOFOLLOW, Mode::empty());
        let dir = root.and_then(|root| openat2(root, relative, OPEN, Mode::empty(), resolve));
        let opened = MountDir::from_fd(path.clone(), dir.map_err(|error| unusable(&path, error))?)?;
        if opened.owner_uid() != owner {
            return Err(RuntimeError::Host(format!(
                "{} belongs to uid {} instead of the node's uid {owner}",
                path.display(),
                opened.owner_uid()
            )));
        }
        Ok(opened)
    }

    fn from_fd(path: PathBuf, dir: OwnedFd) -> Result<MountDir, RuntimeError> {
        let stat = fstat(&dir).map_err(|error| unusable(&path, error))?;
        Ok(MountDir { path, dir: Arc::new(dir), owner_uid: stat.st_uid })
    }

    /// Returns the absolute path, for an engine that opens the directory itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns an `O_PATH` descriptor for use with `open_tree(2)` and `openat(2)`.
    pub fn dir(&self) -> BorrowedFd<'_> {
        self.dir.as_fd()
    }

    pub fn owner_uid(&self) -> u32 {
        self.owner_uid
    }
}

const OPEN: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

fn unusable(path: &Path, error: Errno) -> RuntimeError {
    let reason = match error {
        Errno::XDEV => "it is outside the node's data directory".to_owned(),
        Errno::LOOP => "its path contains a symbolic link".to_owned(),
        error => error.to_string(),
    };
    RuntimeError::Host(format!("the directory {} cannot be mounted into a sandbox: {reason}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    #[test]
    fn beneath_rejects_escapes_symlinks_and_wrong_owner() {
        let root = std::env::temp_dir().join(format!("atoll-mount-dir-{}", std::process::id()));
        fs::create_dir_all(root.join("data/a/mount")).unwrap();
        fs::create_dir_all(root.join("outside")).unwrap();
        symlink(root.join("outside"), root.join("data/absolute")).unwrap();
        symlink("a", root.join("data/inner")).unwrap();
        fs::write(root.join("data/file"), "").unwrap();
        let uid = fs::metadata(&root).unwrap().uid();
        let data = root.join("data");
        let open = |relative: &str, owner| MountDir::beneath(&data, Path::new(relative), owner);

        assert_eq!(open("a/mount", uid).unwrap().path(), data.join("a/mount"));
        for wrong in ["../outside", "/etc", "absolute", "inner/mount", "a/../../outside", "file", "none"] {
            assert!(matches!(open(wrong, uid), Err(RuntimeError::Host(_))), "{wrong}");
        }
        let foreign = open("a/mount", uid + 1).unwrap_err().to_string();
        assert!(foreign.contains("belongs to uid"), "{foreign}");
        fs::remove_dir_all(root).unwrap();
    }
}
