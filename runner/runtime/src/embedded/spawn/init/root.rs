//! Pivots into the sandbox's root file system, whose content (the image and the files of earlier runs) is
//! untrusted.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Uid, chownat, fstat, mkdirat, openat2, statat,
    unlinkat,
};
use rustix::io::Errno;
use rustix::mount::{
    MountAttrFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount,
};
use rustix::process::{chdir, chroot, fchdir, pivot_root};

use super::pseudo_fs::{self, PseudoMounts, attach_at, new_mount};
use super::{Fault, Step};
use crate::embedded::sandbox::cpu_dir::KERNEL_DIR;
use crate::embedded::sandbox::machine_files::{
    CGROUPS_OVERRIDE, CPU_DIR_OVERRIDE, PROC_OVERRIDES, STAT_OVERRIDE, SYS_OVERRIDES,
};
use crate::embedded::sys::mount_setattr;

/// Mount point of the daemon's directory in the sandbox.
pub const DAEMON_DIR: &str = ".atoll";
pub const ETC_FILES: [&str; 3] = ["hosts", "hostname", "resolv.conf"];

pub(super) const CLONE: OpenTreeFlags =
    OpenTreeFlags::OPEN_TREE_CLOEXEC.union(OpenTreeFlags::OPEN_TREE_CLONE);
const ONTO: MoveMountFlags =
    MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH.union(MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH);

/// Clones the staging directory, which is the working directory, and enters the clone. A mount inherited from
/// the zygote cannot become the root.
pub(crate) fn clone_staging() -> Result<OwnedFd, Fault> {
    let copy = open_tree(CWD, ".", CLONE | OpenTreeFlags::AT_RECURSIVE).step("copy the staging directory")?;
    pseudo_fs::attach(&copy, "root").step("attach the staging directory")?;
    fchdir(&copy).step("enter the staging directory")?;
    Ok(copy)
}

/// Attaches the mounts that both the shared kernel and gVisor need to `root`.
pub(crate) fn populate(
    root: &OwnedFd,
    volumes: &[(&str, OwnedFd)],
    program_dir: &OwnedFd,
    etc: &OwnedFd,
) -> Result<(), Fault> {
    pseudo_fs::attach(root, "/root").step("attach the root")?;
    // Kernels before 6.15 cannot mount onto a detached mount.
    for (path, volume) in volumes {
        attach_volume(root, path, volume)?;
    }
    attach(program_dir, root, DAEMON_DIR)?;
    // Attach temporarily, because kernels before 6.15 can only clone attached mounts.
    pseudo_fs::attach(etc, "/etc").step("attach the files for /etc")?;
    let etc_dir = ensure_top_level_dir(root, "etc")?;
    for name in ETC_FILES {
        let source = open_tree(etc, name, CLONE).step("clone the mount of a file for /etc")?;
        let target = ensure_file(&etc_dir, name)?;
        move_mount(&source, "", &target, "", ONTO).step("attach a file in /etc")?;
    }
    Ok(())
}

fn attach(mount: &OwnedFd, root: &OwnedFd, name: &str) -> Result<(), Fault> {
    move_mount(mount, "", &ensure_top_level_dir(root, name)?, "", ONTO).step("attach a mount")
}

/// Attaches the pseudo file systems and enters `root`, which must already be populated.
pub(crate) fn enter_root(
    root: &OwnedFd,
    etc: &OwnedFd,
    pseudo_mounts: &PseudoMounts,
    shared_memory_bytes: u64,
) -> Result<(), Fault> {
    let PseudoMounts { proc, sys, dev } = pseudo_mounts;
    for (mount, name) in [(proc, "proc"), (sys, "sys"), (dev, "dev")] {
        attach(mount, root, name)?;
    }
    attach_shared_memory(dev, shared_memory_bytes)?;
    let stat = statat(etc, STAT_OVERRIDE.0, AtFlags::SYMLINK_NOFOLLOW).is_ok().then_some(STAT_OVERRIDE);
    let in_proc = PROC_OVERRIDES.into_iter().chain([CGROUPS_OVERRIDE]).chain(stat);
    let overrides = in_proc.map(|entry| (proc, entry)).chain(SYS_OVERRIDES.map(|entry| (sys, entry)));
    for (mount, (name, path)) in overrides {
        let source = open_tree(etc, name, CLONE).step("clone the mount of a /proc or /sys override")?;
        match attach_at(&source, mount, path) {
            // Not every kernel has every file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            attached => attached.step("attach a /proc or /sys override")?,
        }
    }
    match override_cpu_dir(etc, sys) {
        // A full disk has prevented the directory's creation.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        attached => attached.step("attach the CPU topology")?,
    }
    overmount_root(root)
}

/// Mounts the generated CPU directory over the kernel's, which stays reachable in a subdirectory.
fn override_cpu_dir(etc: &OwnedFd, sys: &OwnedFd) -> io::Result<()> {
    let (name, path) = CPU_DIR_OVERRIDE;
    let generated = open_tree(etc, name, CLONE)?;
    let original = open_tree(sys, path, CLONE)?;
    mount_setattr(&generated, u64::from(MountAttrFlags::MOUNT_ATTR_RDONLY.bits()), None, false)?;
    attach_at(&generated, sys, path)?;
    attach_at(&original, &generated, KERNEL_DIR)
}

/// Mounts `root` over the staging directory, which is all that this namespace contains. No path can reach
/// underneath a mount on `/`, even after another `chroot`.
fn overmount_root(root: &OwnedFd) -> Result<(), Fault> {
    pseudo_fs::attach(root, "/").step("switch to the new root")?;
    fchdir(root).step("enter the root")?;
    chroot(".").step("enter the root")
}

/// Pivots into `root` and detaches all other file systems. `pivot_root` iterates over every thread on the
/// host, so this is done in advance, off the critical path.
pub(crate) fn pivot_into(root: &OwnedFd) -> Result<(), Fault> {
    fchdir(root).step("enter the root")?;
    pivot_root(".", ".").step("switch to the new root")?;
    unmount(".", UnmountFlags::DETACH).step("leave the old root")?;
    chdir("/").step("enter the root")
}

/// Mounts a volume, possibly within one that is already attached.
fn attach_volume(root: &OwnedFd, path: &str, volume: &OwnedFd) -> Result<(), Fault> {
    let mut target = root.try_clone().step("copy a descriptor")?;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        target = ensure_inherited_dir(&target, name).map_err(|error| match error {
            Errno::LOOP | Errno::NOTDIR => Fault::bad_image(format!(
                "cannot mount a volume at {path}, because {name} is not a directory"
            )),
            Errno::ROFS => Fault::bad_image(format!(
                "{path} does not exist in the read-only volume that contains it; create the directory first"
            )),
            error => Fault { image: false, reason: format!("cannot create {path}: {error}") },
        })?;
    }
    move_mount(volume, "", &target, "", ONTO).step("attach a volume")
}

/// Opens a subdirectory, crossing into a mount if there is one. If the directory is missing, it is created with the
/// owner of `parent`, so that a mount at `~/.cache/pip` leaves `~/.cache` to the user.
fn ensure_inherited_dir(parent: &OwnedFd, name: &str) -> Result<OwnedFd, Errno> {
    let is_new = match mkdirat(parent, name, Mode::from_raw_mode(0o755)) {
        Ok(()) => true,
        Err(Errno::EXIST) => false,
        Err(error) => return Err(error),
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let dir = openat2(parent, name, flags, Mode::empty(), no_symlinks() - ResolveFlags::NO_XDEV)?;
    if is_new {
        let owner = fstat(parent)?;
        let (uid, gid) = (Uid::from_raw(owner.st_uid), Gid::from_raw(owner.st_gid));
        chownat(&dir, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
    }
    Ok(dir)
}

fn attach_shared_memory(dev: &OwnedFd, bytes: u64) -> Result<(), Fault> {
    let options = [("size", &*bytes.to_string()), ("mode", "1777")];
    let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    let shm = new_mount("tmpfs", &options, attributes).step("mount /dev/shm")?;
    attach_at(&shm, dev, "shm").step("attach /dev/shm")
}

fn no_symlinks() -> ResolveFlags {
    ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV
}

/// Opens a top-level directory, creating it if needed.
pub(crate) fn ensure_top_level_dir(root: &OwnedFd, name: &str) -> Result<OwnedFd, Fault> {
    let path = format!("/{name}");
    match mkdirat(root, name, Mode::from_raw_mode(0o755)) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error).step(&format!("create {path}")),
    }
    let opened =
        openat2(root, name, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), no_symlinks());
    opened.map_err(|error| match error {
        Errno::LOOP | Errno::NOTDIR | Errno::XDEV => {
            Fault::bad_image(format!("{path} of the image is not a directory"))
        }
        error => Fault { image: false, reason: format!("cannot open {path}: {error}") },
    })
}

/// Opens a regular file, creating it if needed. Replaces a symlink, such as systemd's `resolv.conf`.
fn ensure_file(dir: &OwnedFd, name: &str) -> Result<OwnedFd, Fault> {
    let create = || -> io::Result<()> {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        openat2(dir, name, flags, Mode::from_raw_mode(0o644), no_symlinks())?;
        Ok(())
    };
    match statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) if FileType::from_raw_mode(stat.st_mode).is_symlink() => {
            unlinkat(dir, name, AtFlags::empty()).step("replace a symlink in /etc")?;
            create().step("create a file in /etc")?;
        }
        Ok(_) => {}
        Err(Errno::NOENT) => create().step("create a file in /etc")?,
        Err(error) => return Err(error).step("stat a file in /etc"),
    }
    let target =
        openat2(dir, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), no_symlinks())
            .step("open a file in /etc")?;
    let is_file =
        FileType::from_raw_mode(fstat(target.as_fd()).step("stat a file in /etc")?.st_mode).is_file();
    if is_file {
        Ok(target)
    } else {
        Err(Fault::bad_image(format!("/etc/{name} of the image is not a file")))
    }
}
