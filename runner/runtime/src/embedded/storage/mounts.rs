//! Creates a sandbox's mounts as the host's root user and returns them as file descriptors. Files on disk
//! keep the image's user ids; idmapped mounts shift them into the sandbox's range.

mod probe;

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags,
    fsconfig_create, fsconfig_set_fd, fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, mount,
    move_mount, open_tree, unmount,
};

use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use rustix::thread::{CapabilitySets, capabilities, set_capabilities};

use crate::embedded::sys;

/// The first kernel version that accepts detached mounts as overlay layers.
const DETACHED_LAYERS_SINCE: (u32, u32) = (6, 15);
/// The first kernel version on which indexed layers are probed.
const INDEXED_LAYERS_SINCE: (u32, u32) = (6, 8);
/// The options of the read-only overlay that merges an image with stubs. Stubs above the lowest layer need
/// `metacopy=on`, which the writable overlay must not have.
const INDEXED_OPTIONS: [(&str, &str); 3] = [("index", "off"), ("metacopy", "on"), ("redirect_dir", "on")];

pub(crate) struct RootOptions {
    /// Overlayfs options whose defaults depend on the kernel's configuration.
    values: [(&'static str, &'static str); 3],
    /// Skips every sync of the upper directory's file system. Such an overlay cannot be mounted again.
    is_volatile: bool,
}

impl RootOptions {
    pub(crate) fn new(dir_redirects: bool) -> RootOptions {
        let values = [
            // An index ties an upper directory to its original lower layers, which may change.
            ("index", "off"),
            // Checkpoints read file contents from the upper directory.
            ("metacopy", "off"),
            // Without redirects, renaming a directory of a lower layer fails with EXDEV.
            ("redirect_dir", if dir_redirects { "on" } else { "follow" }),
        ];
        RootOptions { values, is_volatile: false }
    }
}

/// The data-only layers of an overlay, in lookup order. They require [`Mounter::probe_data_layers`] to pass.
#[derive(Default)]
pub(crate) struct DataLayers {
    pub(super) dirs: Vec<OwnedFd>,
    /// The detached mount that contains some of `dirs`. It must live until the overlay has cloned it.
    pub(super) gate: Option<OwnedFd>,
}

#[derive(Debug)]
pub(crate) struct Mounter {
    /// Temporary mount points for layers on older kernels.
    scratch: PathBuf,
    detached_layers: bool,
    indexed_layers: bool,
    next: AtomicU64,
}

impl Mounter {
    /// `scratch` must be exclusive to this runtime. `attach_layers` forces the method for older kernels.
    pub(crate) fn new(scratch: PathBuf, attach_layers: bool) -> Mounter {
        let version = kernel_version(&rustix::system::uname().release().to_string_lossy());
        let mounter = Mounter::for_kernel(scratch, version);
        Mounter { detached_layers: mounter.detached_layers && !attach_layers, ..mounter }
    }

    /// An unknown version counts as the oldest.
    fn for_kernel(scratch: PathBuf, version: Option<(u32, u32)>) -> Mounter {
        Mounter {
            scratch,
            detached_layers: version >= Some(DETACHED_LAYERS_SINCE),
            indexed_layers: version >= Some(INDEXED_LAYERS_SINCE),
            next: AtomicU64::new(0),
        }
    }

    /// Creates a detached overlay root. `layers` is non-empty and ordered lowest first. `disk` holds `upper`
    /// and `work`. `root_id` is the host UID of the sandbox's root.
    pub(crate) fn root(
        &self,
        layers: &[PathBuf],
        data: &DataLayers,
        disk: &Path,
        options: &RootOptions,
        user_namespace: BorrowedFd<'_>,
        root_id: u32,
    ) -> io::Result<OwnedFd> {
        let map_ids = |path: &Path| idmapped(path, 0, user_namespace);
        let layers = layers.iter().rev().map(|layer| map_ids(layer)).collect::<io::Result<Vec<_>>>()?;
        let disk = map_ids(disk)?;
        match self.detached_layers {
            true => {
                let _guard = FsIdGuard::enter(root_id)?;
                let layers =
                    if data.dirs.is_empty() { layers } else { vec![merge_indexed(&layers, &data.dirs)?] };
                stack_detached(&layers, &disk, options)
            }
            // On a separate thread, because it changes its working directory.
            false => std::thread::scope(|scope| {
                let stacked =
                    scope.spawn(|| self.stack_attached(&layers, data, &disk, options, root_id)).join();
                stacked.unwrap_or_else(|_| Err(io::Error::other("stacking the layers panicked")))
            }),
        }
    }

    /// Mounts `layers` (lowest first) read-only, without ID mapping, and calls `inspect` with the merged
    /// tree.
    pub(crate) fn with_merged(
        &self,
        layers: &[PathBuf],
        inspect: impl FnOnce(&Path) -> io::Result<()> + Send,
    ) -> io::Result<()> {
        // On a separate thread, because it changes its working directory.
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                let scratch = self.scratch.join(self.next.fetch_add(1, Ordering::Relaxed).to_string());
                let mut attached = Attached { root: scratch, mount_points: Vec::new() };
                // A read-only overlay needs at least two lower directories.
                fs::create_dir_all(attached.root.join("empty"))?;
                let clone = OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::OPEN_TREE_CLONE;
                let mut names = Vec::new();
                for (number, layer) in layers.iter().rev().enumerate() {
                    attached.attach(&open_tree(CWD, layer, clone)?, &number.to_string())?;
                    names.push(number.to_string());
                }
                let mount_point = attached.root.join("root");
                fs::create_dir(&mount_point)?;
                let options = CString::new(format!("lowerdir={}:empty,index=off", names.join(":")))?;
                sys::unshare(libc::CLONE_FS)?;
                std::env::set_current_dir(&attached.root)?;
                mount(
                    "atoll",
                    &mount_point,
                    "overlay",
                    MountFlags::RDONLY | MountFlags::NODEV,
                    Some(options.as_c_str()),
                )?;
                attached.mount_points.push(mount_point.clone());
                inspect(&mount_point)
            });
            thread.join().unwrap_or_else(|_| Err(io::Error::other("inspecting the layers panicked")))
        })
    }

    /// Like [`Mounter::with_merged`], with the ID mapping of `user_namespace`. The tree is attached, because kernels
    /// before 6.15 cannot clone a directory of a detached mount.
    pub(crate) fn with_mapped<T: Send>(
        &self,
        layers: &[PathBuf],
        user_namespace: BorrowedFd<'_>,
        root_id: u32,
        inspect: impl FnOnce(&Path) -> T + Send,
    ) -> io::Result<T> {
        // On a separate thread, because it changes its working directory.
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                let scratch = self.scratch.join(self.next.fetch_add(1, Ordering::Relaxed).to_string());
                let mut attached = Attached { root: scratch, mount_points: Vec::new() };
                // A read-only overlay needs at least two lower directories.
                fs::create_dir_all(attached.root.join("empty"))?;
                let mut lower = "lowerdir=".to_owned();
                for (number, layer) in layers.iter().rev().enumerate() {
                    attached.attach(&idmapped(layer, 0, user_namespace)?, &number.to_string())?;
                    lower += &format!("{number}:");
                }
                sys::unshare(libc::CLONE_FS)?;
                std::env::set_current_dir(&attached.root)?;
                let options = RootOptions::new(false).values;
                Ok(inspect(&attached.overlay("root", &(lower + "empty"), options, root_id)?))
            });
            thread.join().unwrap_or_else(|_| Err(io::Error::other("stacking the layers panicked")))
        })
    }

    /// Mounts the overlay on kernels that require attached layers and limit options to one page. Short
    /// relative names let the maximum number of layers fit. `layers` is ordered highest first.
    fn stack_attached(
        &self,
        layers: &[OwnedFd],
        data: &DataLayers,
        disk: &OwnedFd,
        options: &RootOptions,
        root_id: u32,
    ) -> io::Result<OwnedFd> {
        let scratch = self.scratch.join(self.next.fetch_add(1, Ordering::Relaxed).to_string());
        let mut attached = Attached { root: scratch, mount_points: Vec::new() };
        fs::create_dir_all(&attached.root)?;
        let names: Vec<String> = (0..layers.len()).map(|number| number.to_string()).collect();
        for (name, layer) in names.iter().zip(layers) {
            attached.attach(layer, name)?;
        }
        attached.attach(disk, "disk")?;
        sys::unshare(libc::CLONE_FS)?;
        std::env::set_current_dir(&attached.root)?;
        let mut lower = names.join(":");
        if !data.dirs.is_empty() {
            if let Some(gate) = &data.gate {
                attached.attach(gate, "gate")?;
            }
            // A double colon precedes a data-only layer.
            lower.extend(data.dirs.iter().map(|dir| format!("::/proc/self/fd/{}", dir.as_raw_fd())));
            attached.overlay("image", &format!("lowerdir={lower}"), INDEXED_OPTIONS, root_id)?;
            lower = "image".to_owned();
        }
        let volatile = if options.is_volatile { ",volatile" } else { "" };
        let dirs = format!("lowerdir={lower},upperdir=disk/upper,workdir=disk/work{volatile}");
        let mount_point = attached.overlay("root", &dirs, options.values, root_id)?;
        Ok(open_tree(CWD, &mount_point, OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::OPEN_TREE_CLONE)?)
    }
}

/// Switches this thread's fsuid and fsgid until dropped, keeping its capabilities. Overlayfs uses the
/// mounter's credentials, and the host's root is unmapped on an ID-mapped disk.
struct FsIdGuard {
    capabilities: CapabilitySets,
}

impl FsIdGuard {
    fn enter(id: u32) -> io::Result<FsIdGuard> {
        let guard = FsIdGuard { capabilities: capabilities(None)? };
        setfsgid(Gid::from_raw(id));
        setfsuid(Uid::from_raw(id));
        // Changing the id drops capabilities over files.
        set_capabilities(None, guard.capabilities)?;
        // These calls return the former id and never an error. Calling them again shows whether they have worked.
        let switched = setfsgid(Gid::from_raw(id)) == Gid::from_raw(id)
            && setfsuid(Uid::from_raw(id)) == Uid::from_raw(id);
        set_capabilities(None, guard.capabilities)?;
        if switched { Ok(guard) } else { Err(io::ErrorKind::PermissionDenied.into()) }
    }
}

impl Drop for FsIdGuard {
    fn drop(&mut self) {
        setfsgid(Gid::from_raw(0));
        setfsuid(Uid::from_raw(0));
        if let Err(error) = set_capabilities(None, self.capabilities) {
            tracing::error!(%error, "a thread has lost its capabilities");
        }
    }
}

/// Temporary mounts that are unmounted on drop.
struct Attached {
    root: PathBuf,
    mount_points: Vec<PathBuf>,
}

impl Attached {
    fn attach(&mut self, mount: &OwnedFd, name: &str) -> io::Result<PathBuf> {
        let mount_point = self.root.join(name);
        fs::create_dir(&mount_point)?;
        move_mount(mount, "", CWD, &mount_point, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
        self.mount_points.push(mount_point.clone());
        Ok(mount_point)
    }

    /// Mounts an overlay as the sandbox's root user. Relative paths in `dirs` start at the working directory.
    fn overlay(
        &mut self,
        name: &str,
        dirs: &str,
        options: [(&str, &str); 3],
        root_id: u32,
    ) -> io::Result<PathBuf> {
        let mount_point = self.root.join(name);
        fs::create_dir(&mount_point)?;
        let options = options.map(|(name, value)| format!("{name}={value}")).join(",");
        let options = CString::new(format!("{dirs},{options}"))?;
        let _guard = FsIdGuard::enter(root_id)?;
        mount("atoll", &mount_point, "overlay", MountFlags::NODEV, Some(options.as_c_str()))?;
        self.mount_points.push(mount_point.clone());
        Ok(mount_point)
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        for mount_point in self.mount_points.iter().rev() {
            let _ = unmount(mount_point, UnmountFlags::DETACH);
        }
        let _ = fs::remove_dir_all(&self.root);
    }
}

/// Merges an image that has stubs into one read-only lower layer. `layers` is ordered highest first.
fn merge_indexed(layers: &[OwnedFd], data: &[OwnedFd]) -> io::Result<OwnedFd> {
    let context = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    for layer in layers {
        fsconfig_set_fd(&context, "lowerdir+", layer)?;
    }
    for dir in data {
        fsconfig_set_fd(&context, "datadir+", dir)?;
    }
    for (name, value) in INDEXED_OPTIONS {
        fsconfig_set_string(&context, name, value)?;
    }
    fsconfig_create(&context)?;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_NODEV)?)
}

/// `layers`: highest first.
fn stack_detached(layers: &[OwnedFd], disk: &OwnedFd, options: &RootOptions) -> io::Result<OwnedFd> {
    let context = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", "atoll")?;
    for layer in layers {
        fsconfig_set_fd(&context, "lowerdir+", layer)?;
    }
    fsconfig_set_fd(&context, "upperdir", open_dir(disk, "upper")?)?;
    fsconfig_set_fd(&context, "workdir", open_dir(disk, "work")?)?;
    for (name, value) in options.values {
        fsconfig_set_string(&context, name, value)?;
    }
    if options.is_volatile {
        fsconfig_set_flag(&context, "volatile")?;
    }
    fsconfig_create(&context)?;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_NODEV)?)
}

pub(super) fn open_dir(parent: impl AsFd, path: impl AsRef<Path>) -> io::Result<OwnedFd> {
    Ok(openat(parent, path.as_ref(), OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

/// Returns a detached, ID-mapped bind mount of `path`.
pub(crate) fn idmapped(path: &Path, attributes: u64, user_namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let tree = open_tree(CWD, path, OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::OPEN_TREE_CLONE)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    sys::mount_setattr(&tree, attributes, Some(user_namespace), false).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!(
                "cannot create an ID-mapped mount of {}: {error}; this needs Linux 5.19 and ext4, xfs or btrfs",
                path.display()
            ),
        )
    })?;
    Ok(tree)
}

/// Returns a detached read-only bind mount without ID mapping. In the sandbox, its world-readable files
/// appear to be owned by the overflow UID.
pub(crate) fn read_only(path: &Path) -> io::Result<OwnedFd> {
    let tree = open_tree(CWD, path, OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::OPEN_TREE_CLONE)?;
    let attributes = MountAttrFlags::MOUNT_ATTR_RDONLY
        | MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV;
    sys::mount_setattr(tree.as_fd(), u64::from(attributes.bits()), None, false)?;
    Ok(tree)
}

/// Like [`read_only`], for programs that must run even if their file system is mounted `noexec`.
pub(crate) fn executable(path: &Path) -> io::Result<OwnedFd> {
    let tree = read_only(path)?;
    sys::allow_exec(&tree)?;
    Ok(tree)
}

/// Major and minor version of a release such as `6.18.44-fc`.
pub(super) fn kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_kernel_version() {
        assert_eq!(kernel_version("6.18.44-fc-v669"), Some((6, 18)));
        assert_eq!(kernel_version("6.1.0-28-amd64"), Some((6, 1)));
        assert_eq!(kernel_version("weird"), None);
    }
}
