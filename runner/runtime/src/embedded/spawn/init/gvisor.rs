//! The gVisor-specific steps of the init process. `runsc` gets a minimal root file system that contains the
//! sandbox's root as a subdirectory.

use std::convert::Infallible;
use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{AtFlags, Mode, OFlags, chmodat, mkdirat, openat};
use rustix::mount::{MountAttrFlags, OpenTreeFlags, open_tree};
use rustix::thread::set_no_new_privs;
use serde::{Deserialize, Serialize};

use super::pseudo_fs::{PseudoMounts, attach, attach_at, new_mount};
use super::root::{self, ensure_top_level_dir};
use super::{Fault, Step, c_strings};
use crate::embedded::isolation::seccomp::Filters;

/// Directories that the init creates in the root file system of `runsc`.
pub(crate) const ROOTFS_DIR: &str = "root";
pub(crate) const BINARIES_DIR: &str = "gvisor";
pub(crate) const BUNDLE_DIR: &str = "bundle";
pub(crate) const MACHINE_DIR: &str = "machine";
pub(crate) const STATE_DIR: &str = "run";
/// Scratch space on the sandbox's disk. It is excluded from checkpoints and emptied on each start.
pub(crate) const SCRATCH: &str = "/machine/scratch";
const RUNSC_DIRS: [&str; 8] =
    ["proc", "dev", "tmp", ROOTFS_DIR, BINARIES_DIR, BUNDLE_DIR, MACHINE_DIR, STATE_DIR];

/// Size of the root tmpfs, which only holds the container state of `runsc`.
const RUNSC_ROOT_SIZE: &str = "16m";

/// gVisor uses huge pages only if it can read these settings of the host. It gets copies, and nothing else of `/sys`.
const HUGE_PAGE_DIR: &str = "kernel/mm/transparent_hugepage";
const HUGE_PAGE_SETTINGS: [&str; 2] = ["shmem_enabled", "defrag"];

/// The `runsc` command that a sandbox's init process executes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct GvisorCommand {
    pub(crate) program: String,
    pub(crate) arguments: Vec<String>,
    /// The OCI runtime configuration, as JSON.
    pub(crate) spec: String,
}

/// Returns the directory that has a copy of a volume's mount, without the mounts within it.
pub(crate) fn volume_dir(index: usize) -> String {
    format!("volume-{index}")
}

/// Builds the root file system for `runsc` and pivots into it. `root` must already be populated, and
/// `machine` holds the generated CPU and memory files.
pub(crate) fn enter_root(
    root: &OwnedFd,
    binaries: &OwnedFd,
    machine: &OwnedFd,
    volumes: &[(&str, OwnedFd)],
    pseudo_mounts: &PseudoMounts,
    spec: &str,
) -> Result<(), Fault> {
    for name in ["proc", "sys", "dev"] {
        ensure_top_level_dir(root, name)?;
    }
    keep_tmp_on_disk(root);
    // gVisor mounts its own /proc, which the kernel only allows if an unmasked /proc is visible.
    let proc = new_mount("proc", &[], MountAttrFlags::empty()).step("mount /proc for gVisor")?;
    let plain = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    let runsc_root = new_mount("tmpfs", &[("size", RUNSC_ROOT_SIZE), ("mode", "755")], plain)
        .step("create a root for gVisor")?;
    // Mount over a directory that this process no longer needs.
    attach(&runsc_root, "/sys").step("attach a root for gVisor")?;
    for name in RUNSC_DIRS {
        mkdirat(&runsc_root, name, Mode::from_raw_mode(0o755)).step("create a directory for gVisor")?;
    }
    for (mount, name) in [
        (&proc, "proc"),
        (&pseudo_mounts.dev, "dev"),
        (root, ROOTFS_DIR),
        (binaries, BINARIES_DIR),
        (machine, MACHINE_DIR),
    ] {
        attach_at(mount, &runsc_root, name).step("attach a directory for gVisor")?;
    }
    for (index, (_, volume)) in volumes.iter().enumerate() {
        let name = volume_dir(index);
        mkdirat(&runsc_root, &name, Mode::from_raw_mode(0o755)).step("create a directory for gVisor")?;
        let copy = open_tree(volume, "", root::CLONE | OpenTreeFlags::AT_EMPTY_PATH)
            .step("clone a volume's mount")?;
        attach_at(&copy, &runsc_root, &name).step("attach a volume for gVisor")?;
    }
    root::pivot_into(&runsc_root)?;
    // Not every kernel has huge pages.
    let _ = copy_huge_page_settings(&pseudo_mounts.sys);
    // Ignore errors, so that a full disk only affects sandboxes that need this directory.
    let _ = fs::remove_dir_all(SCRATCH);
    let _ = fs::create_dir(SCRATCH);
    fs::write(Path::new("/").join(BUNDLE_DIR).join("config.json"), spec).step("write gVisor's configuration")
}

fn copy_huge_page_settings(sysfs: &OwnedFd) -> io::Result<()> {
    let dir = Path::new("/sys").join(HUGE_PAGE_DIR);
    fs::create_dir_all(&dir)?;
    for name in HUGE_PAGE_SETTINGS {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let setting = openat(sysfs, format!("{HUGE_PAGE_DIR}/{name}"), flags, Mode::empty())?;
        fs::write(dir.join(name), io::read_to_string(fs::File::from(setting))?)?;
    }
    Ok(())
}

/// Makes `/tmp` non-empty, because gVisor mounts a tmpfs over an empty `/tmp` and its files would not reach
/// the disk. The X11 socket directory is a conventional entry. Errors are ignored, since the image may have
/// something else at that path.
fn keep_tmp_on_disk(root: &OwnedFd) {
    const X11_SOCKET_DIR: &str = ".X11-unix";
    let world_writable = Mode::from_raw_mode(0o1777);
    if let Ok(tmp) = ensure_top_level_dir(root, "tmp")
        && mkdirat(&tmp, X11_SOCKET_DIR, world_writable).is_ok()
    {
        // The mode given to `mkdirat` is subject to the umask.
        let _ = chmodat(&tmp, X11_SOCKET_DIR, world_writable, AtFlags::empty());
    }
}

/// Executes `runsc`, which drops its own privileges and restricts the sandbox's processes according to the
/// OCI configuration.
pub(crate) fn exec(command: &GvisorCommand, filters: &Filters) -> Result<Infallible, Fault> {
    set_no_new_privs(true).step("forbid new privileges")?;
    filters.install_for_gvisor().step("install a seccomp filter")?;
    let program = CString::new(command.program.as_str()).step("encode the runsc path")?;
    let arguments = c_strings(&command.arguments)?;
    match nix::unistd::execve(&program, &arguments, &[c"PATH=/"]) {
        Ok(never) => match never {},
        Err(errno) => Err(errno).step("start gVisor"),
    }
}
