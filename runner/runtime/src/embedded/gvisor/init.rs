//! The gVisor-specific steps of the init process. `runsc` gets a minimal root file system that contains the
//! sandbox's root as a subdirectory.

use std::convert::Infallible;
use std::ffi::CString;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, Mode, chmodat, mkdirat};
use rustix::mount::MountAttrFlags;
use rustix::thread::set_no_new_privs;

use super::{BUNDLE, GvisorCommand, MACHINE, PROGRAMS, SANDBOX, SCRATCH, TRUSTED};
use crate::embedded::isolation::seccomp::Filters;
use crate::embedded::spawn::init::pseudo_fs::{PseudoMounts, attach, attach_at, new_mount};
use crate::embedded::spawn::init::root::{self, directory};
use crate::embedded::spawn::init::{Fault, Step, c_strings};

/// Size of the root tmpfs, which only holds the container state of `runsc`.
const WORLD_BYTES: &str = "16m";

/// Builds the root file system for `runsc` and pivots into it. `root` must already be populated, and
/// `machine` holds the generated CPU and memory files.
pub(crate) fn move_in(
    root: &OwnedFd,
    programs: &OwnedFd,
    machine: &OwnedFd,
    pseudo_mounts: &PseudoMounts,
    spec: &str,
) -> Result<(), Fault> {
    for name in ["proc", "sys", "dev"] {
        directory(root, name)?;
    }
    keep_tmp_on_disk(root);
    // gVisor mounts its own /proc, which the kernel only allows if an unmasked /proc is visible.
    let proc = new_mount("proc", &[], MountAttrFlags::empty()).step("mount /proc for gVisor")?;
    let plain = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    let world = new_mount("tmpfs", &[("size", WORLD_BYTES), ("mode", "755")], plain)
        .step("create a root for gVisor")?;
    // Mount over a directory that this process no longer needs.
    attach(&world, "/sys").step("attach a root for gVisor")?;
    for name in TRUSTED {
        mkdirat(&world, name, Mode::from_raw_mode(0o755)).step("create a directory for gVisor")?;
    }
    for (mount, name) in [
        (&proc, "proc"),
        (&pseudo_mounts.dev, "dev"),
        (root, SANDBOX),
        (programs, PROGRAMS),
        (machine, MACHINE),
    ] {
        attach_at(mount, &world, name).step("attach a directory for gVisor")?;
    }
    root::pivot_into(&world)?;
    // Ignore errors, so that a full disk only affects sandboxes that need this directory.
    let _ = fs::remove_dir_all(SCRATCH);
    let _ = fs::create_dir(SCRATCH);
    fs::write(Path::new("/").join(BUNDLE).join("config.json"), spec).step("write gVisor's configuration")
}

/// Makes `/tmp` non-empty, because gVisor mounts a tmpfs over an empty `/tmp` and its files would not reach
/// the disk. The X11 socket directory is a conventional entry. Errors are ignored, since the image may have
/// something else at that path.
fn keep_tmp_on_disk(root: &OwnedFd) {
    const SOCKETS_OF_DISPLAYS: &str = ".X11-unix";
    let everybodys = Mode::from_raw_mode(0o1777);
    if let Ok(tmp) = directory(root, "tmp")
        && mkdirat(&tmp, SOCKETS_OF_DISPLAYS, everybodys).is_ok()
    {
        // The mode given to `mkdirat` is subject to the umask.
        let _ = chmodat(&tmp, SOCKETS_OF_DISPLAYS, everybodys, AtFlags::empty());
    }
}

/// Executes `runsc`, which drops its own privileges and restricts the sandbox's processes according to the
/// OCI configuration.
pub(crate) fn exec(kernel: &GvisorCommand, filters: &Filters) -> Result<Infallible, Fault> {
    set_no_new_privs(true).step("forbid new privileges")?;
    filters.install_below_gvisor().step("install a seccomp filter")?;
    let program = CString::new(kernel.program.as_str()).step("encode the runsc path")?;
    let arguments = c_strings(&kernel.arguments)?;
    match nix::unistd::execve(&program, &arguments, &[c"PATH=/"]) {
        Ok(never) => match never {},
        Err(errno) => Err(errno).step("start gVisor"),
    }
}
