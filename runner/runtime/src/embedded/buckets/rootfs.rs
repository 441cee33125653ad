//! The bucket client's minimal root file system: read-only binaries and libraries, its cache, and a
//! `fusermount` replacement that connects it to the relay instead of mounting.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::CWD;
use rustix::mount::{
    MountAttrFlags, MountFlags, MoveMountFlags, OpenTreeFlags, mount, move_mount, open_tree,
};

use crate::embedded::storage::mounts::read_only;
use crate::embedded::sys;

/// Mount point of the new root. It exists on every host, and the relay does not need it.
pub(super) const NEW_ROOT: &str = "/proc";
/// Paths inside the new root.
pub(super) const CACHE: &str = "/cache";
pub(super) const MOUNT_POINT: &str = "/mnt";
pub(super) const PATH: &str = "/helpers:/usr/local/bin:/usr/bin:/bin";

/// Builds the root file system. The caller must have its own mount namespace. `cache` is a detached mount.
pub(super) fn populate(cache: &OwnedFd, program: &[String], host: &str) -> io::Result<()> {
    let clone = OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::OPEN_TREE_CLONE;
    let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    sys::mount_setattr(cache, u64::from(attributes.bits()), None, false)?;
    let null = open_tree(CWD, "/dev/null", clone)?;
    let (binary, args) =
        program.split_first().ok_or_else(|| io::Error::other("no bucket client command is configured"))?;
    let binary = read_only(Path::new(binary))?;

    let new_root = Path::new(NEW_ROOT);
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount("atoll-room", new_root, "tmpfs", flags, Some(c"size=1m,mode=755"))?;
    for dir in ["usr", "etc", "dev", "helpers", "cache", "mnt"] {
        fs::create_dir(new_root.join(dir))?;
    }
    attach(&read_only(Path::new("/usr"))?, &new_root.join("usr"))?;
    for name in ["bin", "lib", "lib64", "etc/ssl", "etc/pki", "etc/ca-certificates"] {
        mirror(&Path::new("/").join(name), &new_root.join(name))?;
    }
    fs::write(new_root.join("etc/nsswitch.conf"), "hosts: files\n")?;
    // Any address works, because all of them lead to the proxy.
    fs::write(new_root.join("etc/hosts"), format!("127.0.0.1 localhost {host}\n"))?;
    fs::write(new_root.join("etc/resolv.conf"), "")?;
    attach_file(&null, &new_root.join("dev/null"))?;
    attach_file(&binary, &new_root.join("helpers/atoll"))?;
    for name in ["fusermount3", "fusermount"] {
        let path = new_root.join("helpers").join(name);
        fs::write(&path, format!("#!/bin/sh\nexec /helpers/atoll {} fusermount \"$@\"\n", args.join(" ")))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    attach(cache, &new_root.join("cache"))
}

/// Mirrors a host directory (read-only) or symlink into the new root, if it exists.
fn mirror(from: &Path, to: &PathBuf) -> io::Result<()> {
    match fs::symlink_metadata(from) {
        Ok(metadata) if metadata.is_symlink() => symlink(fs::read_link(from)?, to),
        Ok(metadata) if metadata.is_dir() => {
            fs::create_dir(to)?;
            attach(&read_only(from)?, to)
        }
        _ => Ok(()),
    }
}

fn attach_file(mount: &OwnedFd, target: &Path) -> io::Result<()> {
    File::create(target)?;
    attach(mount, target)
}

fn attach(mount: &OwnedFd, target: &Path) -> io::Result<()> {
    Ok(move_mount(mount, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}
