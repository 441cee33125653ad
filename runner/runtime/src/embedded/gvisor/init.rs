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

/// For what `runsc` notes about its one sandbox.
const WORLD_BYTES: &str = "16m";

/// `root` is furnished, and `machine` has the files about the machine.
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
    // gVisor mounts /proc for itself, which the kernel allows only to who sees all of it.
    let proc = new_mount("proc", &[], MountAttrFlags::empty()).step("mount /proc for gVisor")?;
    let plain = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    let world = new_mount("tmpfs", &[("size", WORLD_BYTES), ("mode", "755")], plain)
        .step("create a root for gVisor")?;
    // Over a folder that this process does not need any more.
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
    // On a full disk, only a sandbox that needs the folder fails.
    let _ = fs::remove_dir_all(SCRATCH);
    let _ = fs::create_dir(SCRATCH);
    fs::write(Path::new("/").join(BUNDLE).join("config.json"), spec).step("write gVisor's configuration")
}

/// gVisor puts memory over an empty /tmp, and what is written there would not be on the sandbox's disk. Machines with a display have this folder.
/// An image may have something else there.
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

/// It gives up by itself what it does not need, and lets the sandbox's programs have only what its configuration says.
pub(crate) fn exec(kernel: &GvisorCommand, filters: &Filters) -> Result<Infallible, Fault> {
    set_no_new_privs(true).step("forbid new privileges")?;
    filters.install_below_gvisor().step("install a seccomp filter")?;
    let program = CString::new(kernel.program.as_str()).step("name gVisor's program")?;
    let arguments = c_strings(&kernel.arguments)?;
    match nix::unistd::execve(&program, &arguments, &[c"PATH=/"]) {
        Ok(never) => match never {},
        Err(errno) => Err(errno).step("start gVisor"),
    }
}
