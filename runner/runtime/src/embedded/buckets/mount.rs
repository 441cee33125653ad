//! Mounts a bucket for one sandbox, as root of its user namespace: only then do the files belong to users that exist there, and only then may those
//! look at them. A process of its own, as whoever enters that namespace cannot come back, and may have to wait for the bucket's service.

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
use super::client::{Call, Taken};
use crate::embedded::spawn::channel;
use crate::embedded::storage::volumes;
use crate::embedded::sys;

/// Runner → this process, with the sandbox's user namespace and a connection to the bucket's client.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MountRequest {
    pub(super) sub_path: String,
    pub(super) read_only: bool,
    /// The sandbox's user, as the sandbox numbers it.
    pub(super) owner: u32,
}

/// With a mount that is not attached yet, unless it failed.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Mounted {
    pub(super) outcome: Result<(), Failure>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Failure {
    /// The part that was asked for is not there, or is a file.
    NoFolder,
    /// The bucket cannot be read. The client has noted why.
    Unreadable(String),
    Host(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        Failure::Host(error.to_string())
    }
}

/// Must be called in a process with one thread, by root.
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
    let host = |what: &'static str| move |error: Errno| Failure::Host(format!("cannot {what}: {error}"));
    set_thread_groups(&[]).map_err(host("give up groups"))?;
    move_into_link_name_space(user_namespace.as_fd(), Some(LinkNameSpaceType::User))
        .map_err(host("enter the sandbox's user namespace"))?;
    // Before this process is somebody else, who may not open it. The kernel wants it opened in this namespace.
    let device =
        open(DEVICE, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).map_err(host("open /dev/fuse"))?;
    let (root, root_group) = (Uid::ROOT, Gid::ROOT);
    set_thread_res_gid(root_group, root_group, root_group).map_err(host("become root"))?;
    set_thread_res_uid(root, root, root).map_err(host("become root"))?;
    sys::unshare(libc::CLONE_NEWNS)?;

    let mounted = new_mount(&device, request.read_only).map_err(host("mount a FUSE file system"))?;
    channel::send(&client, &Call::Serve { owner: request.owner }, &[device.as_fd()])?;
    // The mount is gone when the client's copy is.
    drop(device);
    if channel::receive::<Taken>(&client)?.is_none() {
        return Err(Failure::Host("the bucket's client has ended".into()));
    }
    // Kernels before 6.15 copy only attached mounts. This folder exists on every host.
    move_mount(&mounted, "", CWD, "/proc", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(host("attach a mount"))?;
    look(&mounted)?;
    let part = volumes::part(mounted, &request.sub_path, request.read_only).map_err(|error| match error {
        Errno::LOOP | Errno::NOTDIR | Errno::XDEV | Errno::NOENT => Failure::NoFolder,
        error => Failure::Unreadable(error.to_string()),
    })?;
    let clone =
        OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::AT_EMPTY_PATH;
    open_tree(&part, "", clone).map_err(host("copy a mount"))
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

/// Fails if the service refuses to say what is there.
fn look(mounted: &OwnedFd) -> Result<(), Failure> {
    let looked = openat(mounted, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        .and_then(Dir::new)
        .and_then(|mut folder| folder.next().transpose());
    looked.map(drop).map_err(|error| Failure::Unreadable(error.to_string()))
}
