//! A file system that a test can fill up without affecting the host.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::mount::{UnmountFlags, unmount};

/// An ext4 file system in a sparse file, with a file that can take up its free space.
pub struct SmallDisk {
    filler: File,
    dir: tempfile::TempDir,
}

impl SmallDisk {
    pub fn mount(size_gib: u32) -> SmallDisk {
        let dir = tempfile::tempdir().unwrap();
        let script = format!(
            "truncate -s {size_gib}G image && mkfs.ext4 -q -m 0 image && mkdir disk && mount -o loop image disk"
        );
        assert!(Command::new("sh").args(["-c", &script]).current_dir(&dir).status().unwrap().success());
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
        SmallDisk { filler: File::create(dir.path().join("disk/filler")).unwrap(), dir }
    }

    pub fn path(&self) -> PathBuf {
        self.dir.path().join("disk")
    }

    pub fn free_bytes(&self) -> u64 {
        let stat = statvfs(self.path()).unwrap();
        stat.f_bavail * stat.f_frsize
    }

    pub fn leave_free(&self, bytes: u64) {
        self.clear();
        fallocate(&self.filler, FallocateFlags::empty(), 0, self.free_bytes() - bytes).unwrap();
    }

    /// Releases the space that [`SmallDisk::leave_free`] has taken.
    pub fn clear(&self) {
        self.filler.set_len(0).unwrap();
        rustix::fs::syncfs(&self.filler).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = unmount(self.path(), UnmountFlags::DETACH);
    }
}
