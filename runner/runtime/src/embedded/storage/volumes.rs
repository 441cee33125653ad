//! Volumes: directories that several sandboxes on this host mount at the same time.
//!
//! A volume is implemented as a sandbox that accepts no connections. Its files are in its writable layer,
//! under [`VOLUME_DIR`], so they are checkpointed, moved and size-limited like any sandbox's. Other sandboxes
//! mount that directory directly. The volume's own processes never read it, because their overlay would not
//! see the changes.
//!
//! A read-only version of a volume is an overlay of the layers of one of its restore points, on any host.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use atoll_api::sandbox::VolumeMount;
use rustix::fs::{
    AtFlags, CWD, Gid, Mode, OFlags, ResolveFlags, Uid, XattrFlags, chownat, lsetxattr, mkdirat, open,
    openat2, syncfs,
};
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, OpenTreeFlags, open_tree};

use super::disk::fs_dir;
use super::layers::OPAQUE_XATTR;
use super::mounts::Mounter;
use crate::embedded::isolation::IDS_PER_SANDBOX;
use crate::embedded::sys;
use crate::runtime::{RuntimeError, host};

/// The data directory, relative to the volume's root.
const VOLUME_DIR: &str = "volume";
/// Lies next to [`VOLUME_DIR`], so that it moves with the volume but no sandbox can reach it.
const LOCK_TOKEN_FILE: &str = "lock-token";
/// The on-disk UID that maps to each sandbox's user, regardless of that user's UID in the sandbox.
const OWNER: u32 = 1000;
const DIR_FLAGS: OFlags =
    OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const PASSWD_BYTES_MAX: u64 = 1 << 20;
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin";

fn data_dir(dir: &Path) -> PathBuf {
    fs_dir(dir).join("upper").join(VOLUME_DIR)
}

/// See [`crate::embedded::saved_memory::volume_locks`].
pub(crate) fn lock_token_path(dir: &Path) -> PathBuf {
    data_dir(dir).with_file_name(LOCK_TOKEN_FILE)
}

/// Creates the data directory on a new disk and copies in its contents from `layers` (lowest first).
/// Sandboxes mount it directly, so they cannot see lower layers.
pub(crate) fn create(mounter: &Mounter, dir: &Path, layers: &[PathBuf]) -> io::Result<()> {
    let volume_dir = data_dir(dir);
    fs::create_dir(&volume_dir)?;
    fs::set_permissions(&volume_dir, Permissions::from_mode(0o755))?;
    chownat(CWD, &volume_dir, Some(Uid::from_raw(OWNER)), Some(Gid::from_raw(OWNER)), AtFlags::empty())?;
    if layers.iter().any(|layer| layer.join(VOLUME_DIR).exists()) {
        mounter.with_merged(layers, |root| {
            if root.join(LOCK_TOKEN_FILE).is_file() {
                copy(&root.join(LOCK_TOKEN_FILE), &lock_token_path(dir))?;
            }
            copy(&root.join(VOLUME_DIR), &volume_dir)
        })?;
    }
    lsetxattr(&volume_dir, OPAQUE_XATTR, b"y", XattrFlags::empty())?;
    // After a power cut, an incomplete copy would become the volume's next restore point.
    Ok(syncfs(File::open(&volume_dir)?)?)
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let output = Command::new("cp")
        .env("PATH", SYSTEM_PATH)
        .args(["--archive", "--reflink=auto", "--no-target-directory", "--"])
        .args([from, to])
        .stdin(Stdio::null())
        .output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!("cp: {}", String::from_utf8_lossy(&output.stderr).trim()))),
    }
}

/// Creates detached volume mounts for the sandbox with this `root`. `dirs` are the volumes' state
/// directories, whose disks must be mounted.
pub(crate) fn mounts(
    requested: &[VolumeMount],
    dirs: &[PathBuf],
    root: &OwnedFd,
    user: &str,
    root_id: u32,
) -> Result<Vec<OwnedFd>, RuntimeError> {
    if requested.is_empty() {
        return Ok(Vec::new());
    }
    let userns = owner_mapping(root, user, root_id)?;
    // A read-only mount may need a directory that a writable mount creates.
    for (requested, dir) in requested.iter().zip(dirs).filter(|(requested, _)| !requested.read_only) {
        open_source(requested, &data_dir(dir))?;
    }
    let mounts = requested.iter().zip(dirs).map(|(requested, dir)| {
        bind(&open_source(requested, &data_dir(dir))?, Some(userns.as_fd()), requested.read_only)
            .map_err(host("mount a volume"))
    });
    mounts.collect()
}

/// Creates a detached, read-only mount of the volume version with these `layers` (lowest first). Each sandbox needs its
/// own overlay for its ID mapping, but all of them read the layers' files and therefore share their page cache.
pub(crate) fn mount_version(
    mounter: &Mounter,
    requested: &VolumeMount,
    layers: &[PathBuf],
    root: &OwnedFd,
    user: &str,
    root_id: u32,
) -> Result<OwnedFd, RuntimeError> {
    let userns = owner_mapping(root, user, root_id)?;
    let mount = mounter.with_mapped(layers, userns.as_fd(), root_id, |merged| {
        let source = open_source(requested, &merged.join(VOLUME_DIR))?;
        bind(&source, None, true).map_err(host("mount a volume's version"))
    });
    mount.map_err(host("stack the layers of a volume's version"))?
}

/// Returns the user namespace that maps [`OWNER`] to the sandbox's user.
fn owner_mapping(root: &OwnedFd, user: &str, root_id: u32) -> Result<OwnedFd, RuntimeError> {
    let user_id = user_id(root, user).map_err(host("find a sandbox's user"))?;
    create_user_namespace(&id_map(root_id, user_id)).map_err(host("create a volume's ID mapping"))
}

fn open_source(requested: &VolumeMount, data_dir: &Path) -> Result<OwnedFd, RuntimeError> {
    open(data_dir, DIR_FLAGS, Mode::empty())
        .and_then(|volume| open_subdir(volume, &requested.sub_path, requested.read_only))
        .map_err(|error| match error {
            Errno::LOOP | Errno::NOTDIR | Errno::XDEV | Errno::NOENT => RuntimeError::Spec(format!(
                "{} is not a directory of the volume {}",
                requested.sub_path, requested.name
            )),
            error => RuntimeError::Host(format!("cannot open a directory of a volume: {error}")),
        })
}

/// Returns how many of `all` contain the mount point of `mount`.
pub(crate) fn nesting_depth(mount: &VolumeMount, all: &[VolumeMount]) -> usize {
    all.iter()
        .filter(|outer| outer.path != mount.path && Path::new(&mount.path).starts_with(&outer.path))
        .count()
}

/// Opens a subdirectory of a volume, creating it unless the mount is read-only. The contents are untrusted,
/// so symlinks are not followed.
pub(crate) fn open_subdir(volume: OwnedFd, sub_path: &str, read_only: bool) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH
        | ResolveFlags::NO_SYMLINKS
        | ResolveFlags::NO_MAGICLINKS
        | ResolveFlags::NO_XDEV;
    let mut current = volume;
    for name in sub_path.split('/').filter(|name| !name.is_empty()) {
        let is_new = !read_only
            && match mkdirat(&current, name, Mode::from_raw_mode(0o755)) {
                Ok(()) => true,
                Err(Errno::EXIST) => false,
                Err(error) => return Err(error),
            };
        current = openat2(&current, name, DIR_FLAGS, Mode::empty(), resolve)?;
        if is_new {
            chownat(
                &current,
                "",
                Some(Uid::from_raw(OWNER)),
                Some(Gid::from_raw(OWNER)),
                AtFlags::EMPTY_PATH,
            )?;
        }
    }
    Ok(current)
}

fn bind(volume_dir: &OwnedFd, userns: Option<BorrowedFd<'_>>, read_only: bool) -> io::Result<OwnedFd> {
    let flags =
        OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::AT_EMPTY_PATH;
    let mount = open_tree(volume_dir, "", flags)?;
    let mut attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    attributes.set(MountAttrFlags::MOUNT_ATTR_RDONLY, read_only);
    sys::mount_setattr(&mount, u64::from(attributes.bits()), userns, false)?;
    // Without loop devices, a volume is a part of the state directory.
    sys::allow_exec(&mount)?;
    Ok(mount)
}

/// Resolves `user`, in the syntax of `docker run --user`, to a UID in the image. Falls back to [`OWNER`].
pub(crate) fn user_id(root: &OwnedFd, user: &str) -> io::Result<u32> {
    let name = user.split(':').next().unwrap_or_default();
    if let Ok(number) = name.parse() {
        return Ok(number);
    }
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match openat2(root, "etc/passwd", flags, Mode::empty(), resolve) {
        Ok(file) => File::from(file),
        Err(_) => return Ok(OWNER),
    };
    if !file.metadata()?.is_file() {
        return Ok(OWNER);
    }
    let mut passwd = Vec::new();
    file.take(PASSWD_BYTES_MAX).read_to_end(&mut passwd)?;
    Ok(find_uid(&String::from_utf8_lossy(&passwd), name).unwrap_or(OWNER))
}

fn find_uid(passwd: &str, name: &str) -> Option<u32> {
    passwd.lines().find_map(|line| {
        let mut fields = line.split(':');
        (fields.next() == Some(name)).then(|| fields.nth(1)?.parse().ok()).flatten()
    })
}

/// Builds a `uid_map` from on-disk IDs to the sandbox's host range, with [`OWNER`] and `user_id` swapped.
fn id_map(root_id: u32, user_id: u32) -> String {
    let last = IDS_PER_SANDBOX - 1;
    let (low, high) = match user_id <= last {
        true => (user_id.min(OWNER), user_id.max(OWNER)),
        false => (OWNER, OWNER),
    };
    let ranges = [
        (0, 0, low),
        (low, high, 1),
        (low + 1, low + 1, high.saturating_sub(low + 1)),
        (high, low, u32::from(high != low)),
        (high + 1, high + 1, last - high),
    ];
    let lines = ranges.into_iter().filter(|(.., count)| *count > 0);
    lines.map(|(on_disk, inside, count)| format!("{on_disk} {} {count}\n", root_id + inside)).collect()
}

/// Creates a user namespace with the given ID map. The returned descriptor keeps it alive.
pub(super) fn create_user_namespace(map: &str) -> io::Result<OwnedFd> {
    let mut command = Command::new("cat");
    command.env("PATH", SYSTEM_PATH).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    // `cat` just holds the namespace open until its stdin is closed.
    let mut process = sys::in_new_user_namespace(&mut command).spawn()?;
    let opened = (|| {
        let dir = PathBuf::from(format!("/proc/{}", process.id()));
        for file in ["uid_map", "gid_map"] {
            fs::write(dir.join(file), map)?;
        }
        File::open(dir.join("ns/user")).map(OwnedFd::from)
    })();
    drop(process.stdin.take());
    process.wait()?;
    opened
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::MetadataExt;

    use atoll_api::ids::{RegionOrdinal, SandboxId};

    use super::*;
    use crate::embedded::storage::disk::Disks;
    use crate::embedded::storage::test_mount::after_power_cut;

    #[test]
    #[ignore = "needs root"]
    fn a_restored_volume_has_its_files_after_a_power_cut() {
        let dir = tempfile::tempdir().unwrap();
        let [templates, disk, layer, scratch] =
            ["templates", "disk", "layer", "scratch"].map(|name| dir.path().join(name));
        fs::create_dir_all(layer.join(VOLUME_DIR)).unwrap();
        fs::write(layer.join(VOLUME_DIR).join("file"), "saved").unwrap();
        let disks = Disks::open(templates).unwrap();
        disks.create(&disk, 1).unwrap();

        create(&Mounter::new(scratch, false), &disk, &[layer]).unwrap();

        let found = after_power_cut(&disks, &disk, |copy| fs::read_to_string(data_dir(copy).join("file")));
        disks.destroy(&disk).unwrap();
        assert_eq!(found.unwrap(), "saved");
    }

    #[test]
    fn finds_uid_by_name() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\nbroken\nuser:x:1001:1001::/home/user:/bin/sh\nuser:x:7:7::/:/bin/sh\n";
        assert_eq!(find_uid(passwd, "root"), Some(0));
        assert_eq!(find_uid(passwd, "user"), Some(1001));
        assert_eq!((find_uid(passwd, "broken"), find_uid(passwd, "other")), (None, None));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_version_merges_its_layers_read_only_for_the_sandboxs_user() {
        const ROOT_ID: u32 = 1 << 30;
        let dir = tempfile::tempdir().unwrap();
        let layers = [("base", "hidden"), ("first", "old"), ("second", "new")].map(|(layer, file)| {
            let subdir = dir.path().join(layer).join("volume/set");
            fs::create_dir_all(&subdir).unwrap();
            fs::write(subdir.join(file), layer).unwrap();
            std::os::unix::fs::chown(subdir.join(file), Some(OWNER), Some(OWNER)).unwrap();
            dir.path().join(layer)
        });
        lsetxattr(layers[1].join(VOLUME_DIR), OPAQUE_XATTR, b"y", XattrFlags::empty()).unwrap();
        std::os::unix::fs::symlink("..", layers[2].join("volume/link")).unwrap();
        let mounter = Mounter::new(dir.path().join("scratch"), false);
        let root = open(dir.path(), DIR_FLAGS, Mode::empty()).unwrap();
        let mount = |sub_path: &str| {
            let volume = SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]);
            let (name, path, sub_path) = ("data".into(), "/data".into(), sub_path.into());
            let requested = VolumeMount { volume, name, path, sub_path, read_only: true };
            mount_version(&mounter, &requested, &layers, &root, "7", ROOT_ID)
        };

        let mounted = mount("set").unwrap();

        let path = PathBuf::from(format!("/proc/self/fd/{}", mounted.as_raw_fd()));
        let contents = ["hidden", "old", "new"].map(|file| fs::read_to_string(path.join(file)).ok());
        assert_eq!(contents, [None, Some("first".into()), Some("second".into())]);
        assert_eq!(fs::metadata(path.join("old")).unwrap().uid(), ROOT_ID + 7);
        assert_eq!(fs::write(path.join("old"), "").unwrap_err().kind(), io::ErrorKind::ReadOnlyFilesystem);
        for sub_path in ["missing", "link"] {
            assert!(matches!(mount(sub_path), Err(RuntimeError::Spec(_))), "{sub_path}");
        }
        assert_eq!(fs::read_dir(dir.path().join("scratch")).unwrap().count(), 0);
    }

    #[test]
    fn id_map_swaps_only_user_and_owner() {
        const ROOT_ID: u32 = 1 << 20;
        for user_id in [0, 1, 999, 1000, 1001, 65_535, 65_536] {
            let map = id_map(ROOT_ID, user_id);
            let mut seen = vec![None; IDS_PER_SANDBOX as usize];
            for line in map.lines() {
                let [on_disk, outside, count]: [u32; 3] = line
                    .split(' ')
                    .map(|number| number.parse().unwrap())
                    .collect::<Vec<_>>()
                    .try_into()
                    .unwrap();
                for n in 0..count {
                    let slot = &mut seen[(on_disk + n) as usize];
                    assert_eq!(slot.replace(outside + n - ROOT_ID), None, "{user_id}: {map}");
                }
            }
            for (on_disk, inside) in seen.into_iter().enumerate() {
                let on_disk = on_disk as u32;
                let expected = match on_disk {
                    _ if user_id >= IDS_PER_SANDBOX => on_disk,
                    OWNER => user_id,
                    _ if on_disk == user_id => OWNER,
                    _ => on_disk,
                };
                assert_eq!(inside, Some(expected), "{user_id}: {map}");
            }
        }
    }
}
