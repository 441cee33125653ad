//! Temporary file systems for tests.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::mount::{UnmountFlags, unmount};

use super::disk::{self, Disks};
use crate::embedded::sys::SYSTEM_PATH;

/// A file system that stays mounted until dropped.
pub(crate) struct TestMount {
    dir: tempfile::TempDir,
}

impl TestMount {
    /// Mounts a new file system on a loop device.
    pub(crate) fn format(file_system: &str, bytes: u64) -> TestMount {
        let image = tempfile::NamedTempFile::new().unwrap();
        format(image.path(), file_system, bytes);
        TestMount::new(image.path(), &["-o", "loop"])
    }

    /// Runs `mount ARGUMENTS… SOURCE`.
    pub(crate) fn new(source: &Path, arguments: &[&str]) -> TestMount {
        let mount = TestMount { dir: tempfile::tempdir().unwrap() };
        run(Command::new("mount").args(arguments).arg(source).arg(mount.path()));
        mount
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.path().to_owned()
    }
}

impl Drop for TestMount {
    fn drop(&mut self) {
        let _ = unmount(self.dir.path(), UnmountFlags::DETACH);
    }
}

pub(crate) fn format(image: &Path, file_system: &str, bytes: u64) {
    File::create(image).unwrap().set_len(bytes).unwrap();
    run(Command::new(format!("mkfs.{file_system}")).arg("-q").arg(image));
}

/// Calls `read` with the directory of a copy of the disk, which lacks everything that is only in the page cache.
pub(crate) fn after_power_cut<T>(disks: &Disks, dir: &Path, read: impl FnOnce(&Path) -> T) -> T {
    let copy = dir.with_extension("copy");
    fs::create_dir(&copy).unwrap();
    disk::copy_sparse(&disk::image(dir), &disk::image(&copy)).unwrap();
    disks.mount(&copy).unwrap();
    let found = read(&copy);
    disks.destroy(&copy).unwrap();
    found
}

fn run(command: &mut Command) {
    let output = command.env("PATH", SYSTEM_PATH).output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
