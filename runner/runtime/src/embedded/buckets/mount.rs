//! Mounts a bucket for one sandbox, as root of its user namespace, so that the sandbox's users can own and
//! access the files. This runs in a separate process, because entering a user namespace is irreversible and
//! the mount may block on the bucket's service.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::fs::{CWD, Dir, Mode, OFlags, open, openat};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount, open_tree,
};
use rustix::process::{Gid, Uid};
use rustix::thread::{
    LinkNameSpaceType, move_into_link_name_space, set_thread_groups, set_thread_res_gid, set_thread_res_uid,
};
use serde::{Deserialize, Serialize};

use super::DEVICE;
use super::client::{ControlRequest, MountAck};
use crate::embedded::channel;
use crate::embedded::storage::volumes;
use crate::embedded::sys;

/// Sent by the runner, with descriptors for the sandbox's user namespace and a connection to the bucket's
/// client.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MountRequest {
    pub(super) sub_path: String,
    pub(super) read_only: bool,
    /// The UID of the sandbox's user, within the sandbox.
    pub(super) owner: u32,
}

/// The response. On success, it carries a detached mount.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Mounted {
    pub(super) outcome: Result<(), Failure>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Failure {
    /// The requested subpath is missing or is not a directory.
    #[serde(rename = "NoFolder")]
    NotADirectory,
    /// The bucket cannot be read. The client has recorded the cause.
    Unreadable(String),
    Host(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Host(error.to_string())
    }
}

/// Must be called as root in a single-threaded process.
pub(super) fn run() -> io::Result<()> {
    let runner = sys::inherited_fd(0)?;
    let Some((request, fds)) = channel::receive::<MountRequest>(&runner)? else { return Ok(()) };
    match mount(&request, fds) {
        Ok(mount) => channel::send(&runner, &Mounted { outcome: Ok(()) }, &[mount.as_fd()]),
        Err(failure) => channel::send(&runner, &Mounted { outcome: Err(failure) }, &[]),
    }
}

fn mount(request: &MountRequest, fds: Vec<OwnedFd>) -> Result<OwnedFd, Failure> {
    let [user_namespace, client] =
        <[OwnedFd; 2]>::try_from(fds).map_err(|_| Failure::Host("the runner sent no descriptors".into()))?;
    let host = |action: &'static str| move |error: Errno| Failure::Host(format!("cannot {action}: {error}"));
    set_thread_groups(&[]).map_err(host("drop supplementary groups"))?;
    move_into_link_name_space(user_namespace.as_fd(), Some(LinkNameSpaceType::User))
        .map_err(host("enter the sandbox's user namespace"))?;
    // The kernel requires the device to be opened in this namespace. Open it before the UID change removes
    // our access.
    let device =
        open(DEVICE, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).map_err(host("open /dev/fuse"))?;
    let (root, root_group) = (Uid::ROOT, Gid::ROOT);
    set_thread_res_gid(root_group, root_group, root_group).map_err(host("become root"))?;
    set_thread_res_uid(root, root, root).map_err(host("become root"))?;
    sys::unshare(libc::CLONE_NEWNS)?;

    let mounted = new_mount(&device, request.read_only).map_err(host("mount a FUSE file system"))?;
    channel::send(&client, &ControlRequest::Serve { owner: request.owner }, &[device.as_fd()])?;
    // Close our copy, so that the mount is disconnected when the client closes its own.
    drop(device);
    if channel::receive::<MountAck>(&client)?.is_none() {
        return Err(Failure::Host("the bucket's client exited".into()));
    }
    // Kernels before 6.15 can only clone attached mounts. `/proc` is a mount point that exists on every host.
    move_mount(&mounted, "", CWD, "/proc", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(host("attach a mount"))?;
    check_readable(&mounted)?;
    let subdir =
        volumes::open_subdir(mounted, &request.sub_path, request.read_only).map_err(|error| match error {
            Errno::LOOP | Errno::NOTDIR | Errno::XDEV | Errno::NOENT => Failure::NotADirectory,
            error => Failure::Unreadable(error.to_string()),
        })?;
    let clone =
        OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::AT_EMPTY_PATH;
    open_tree(&subdir, "", clone).map_err(host("copy a mount"))
}

fn new_mount(device: &OwnedFd, read_only: bool) -> Result<OwnedFd, Errno> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", "bucket")?;
    fsconfig_set_string(&context, "fd", device.as_raw_fd().to_string())?;
    fsconfig_set_string(&context, "rootmode", "40755")?;
    fsconfig_set_string(&context, "user_id", "0")?;
    fsconfig_set_string(&context, "group_id", "0")?;
    fsconfig_set_flag(&context, "allow_other")?;
    fsconfig_set_flag(&context, "default_permissions")?;
    fsconfig_create(&context)?;
    let mut attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    attributes.set(MountAttrFlags::MOUNT_ATTR_RDONLY, read_only);
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

/// Checks that the bucket can be listed.
fn check_readable(mounted: &OwnedFd) -> Result<(), Failure> {
    let result = openat(mounted, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        .and_then(Dir::new)
        .and_then(|mut dir| dir.next().transpose());
    result.map(drop).map_err(|error| Failure::Unreadable(error.to_string()))
}
