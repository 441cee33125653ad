//! Builds the root file system of QEMU and virtiofsd. The runner does that, because a user namespace cannot create
//! devices. The host's root owns every file, so the sandbox can change none.
//!
//! ```text
//! /dev/                  with the tap driver, and KVM unless the guest is emulated
//! /machine/vm/           on the sandbox's disk, outside of checkpoints: Docker's disk, and the reason for an exit
//! /run/                  the sockets of virtiofsd and QEMU
//! /share/                all that the guest can see
//!     boot/              the scripts and their settings
//!     components/        read-only; /usr is a link into it
//!     root/              the sandbox's root file system, with its volumes
//! ```

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, FileType, Mode, OFlags, chmodat, makedev, mkdirat, mknodat, openat, symlinkat};
use rustix::mount::MountAttrFlags;

use super::VmConfig;
use crate::embedded::spawn::init::pseudo_fs::new_mount;
use crate::embedded::spawn::init::vm::BOOT_DIR;

const SCRIPTS: [(&str, &str); 3] = [
    ("network.sh", include_str!("network.sh")),
    ("vmm.sh", include_str!("vmm.sh")),
    ("guest.sh", include_str!("guest.sh")),
];
const DIRS: [&str; 9] =
    ["dev", "dev/net", "machine", "proc", "run", "share", BOOT_DIR, "share/components", "share/root"];
const LINKS: [(&str, &str); 4] =
    [("usr", "share/components/usr"), ("bin", "usr/bin"), ("lib", "usr/lib"), ("lib64", "usr/lib64")];
/// Each has a path, a major and a minor number.
const DEVICES: [(&str, u32, u32); 4] =
    [("dev/null", 1, 3), ("dev/zero", 1, 5), ("dev/urandom", 1, 9), ("dev/net/tun", 10, 200)];
const KVM: (&str, u32, u32) = ("dev/kvm", 10, 232);

/// Returns a detached mount.
pub(super) fn create(config: &VmConfig, settings: &str) -> io::Result<OwnedFd> {
    let root = new_mount("tmpfs", &[("size", "2m"), ("mode", "755")], MountAttrFlags::MOUNT_ATTR_NOSUID)?;
    // The mode of a new file is subject to the umask.
    let set_mode = |path: &str, mode| chmodat(&root, path, Mode::from_raw_mode(mode), AtFlags::empty());
    for dir in DIRS {
        mkdirat(&root, dir, Mode::empty())?;
        set_mode(dir, 0o755)?;
    }
    for (path, target) in LINKS {
        symlinkat(target, &root, path)?;
    }
    for (path, major, minor) in DEVICES.into_iter().chain((!config.emulated).then_some(KVM)) {
        mknodat(&root, path, FileType::CharacterDevice, Mode::empty(), makedev(major, minor))?;
        set_mode(path, 0o666)?;
    }
    let write = |name: &str, text: &str| -> io::Result<()> {
        let path = format!("{BOOT_DIR}/{name}");
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::CLOEXEC;
        File::from(openat(&root, path.as_str(), flags, Mode::empty())?).write_all(text.as_bytes())?;
        Ok(set_mode(&path, 0o644)?)
    };
    for (name, script) in SCRIPTS {
        write(name, script)?;
    }
    write("settings.sh", settings)?;
    Ok(root)
}
