//! The steps of the init process that are specific to a virtual machine.

use std::convert::Infallible;
use std::os::fd::OwnedFd;
use std::process::Command;

use rustix::fs::{Mode, OFlags, openat};
use rustix::mount::MountAttrFlags;

use super::pseudo_fs::{PseudoMounts, attach, attach_at, new_mount};
use super::root::{ensure_top_level_dir, pivot_into};
use super::{Fault, Step, exec_daemon};
use crate::embedded::isolation::seccomp::Filters;
use crate::embedded::spawn::messages::StartRequest;

/// The shell that runs the scripts, as the sandbox's first process sees it.
pub(crate) const BUSYBOX: &str = "/bin/busybox";
/// The scripts and their settings, relative to that process's root.
pub(crate) const BOOT_DIR: &str = "share/boot";

/// Completes the root file system from `vm::root`, and pivots into it. `root` is the sandbox's, and must already
/// be populated. `machine` is a directory on the sandbox's disk.
pub(crate) fn enter_root(
    root: &OwnedFd,
    [vmm_root, components]: [&OwnedFd; 2],
    machine: &OwnedFd,
    pseudo_mounts: &PseudoMounts,
) -> Result<(), Fault> {
    for name in ["proc", "sys", "dev"] {
        ensure_top_level_dir(root, name)?;
    }
    enable_forwarding().step("enable forwarding to the guest")?;
    let no_programs = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    let run = new_mount("tmpfs", &[("size", "64k"), ("mode", "1777")], no_programs)
        .step("create a directory for QEMU's sockets")?;
    // Mount over a directory that this process no longer needs.
    attach(vmm_root, "/sys").step("attach a root for QEMU")?;
    for (mount, path) in [
        (&pseudo_mounts.proc, "proc"),
        (&run, "run"),
        (machine, "machine"),
        (components, "share/components"),
        (root, "share/root"),
    ] {
        attach_at(mount, vmm_root, path).step(&format!("attach /{path} for QEMU"))?;
    }
    pivot_into(vmm_root)
}

/// Uses a temporary procfs, because the settings are read-only in the sandbox's own.
fn enable_forwarding() -> std::io::Result<()> {
    let proc = new_mount("proc", &[], MountAttrFlags::empty())?;
    let setting = openat(&proc, "sys/net/ipv4/ip_forward", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::io::write(setting, b"1")?;
    Ok(())
}

/// Creates the guest's network device, which needs the privileges that the init still has. Then drops them as for a
/// daemon on the host's kernel, and executes the script that `request` names.
pub(crate) fn exec(request: &StartRequest, filters: &Filters) -> Result<Infallible, Fault> {
    const ACTION: &str = "set up the guest's network";
    let script = format!("/{BOOT_DIR}/network.sh");
    let output = Command::new(BUSYBOX).arg("sh").arg(script).env_clear().output().step(ACTION)?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim()).step(ACTION);
    }
    exec_daemon(request, filters)
}
