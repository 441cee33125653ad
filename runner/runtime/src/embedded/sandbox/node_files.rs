//! Opens the files that the node prepared for a sandbox. The node runs as a less trusted user, so its files are
//! never opened through symlinks and reads are limited in size.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::fs::{CWD, MemfdFlags, Mode, OFlags, ResolveFlags, fstat, memfd_create, openat2};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, socket_with};

use super::record::StoredMountDir;
use crate::mount_dir::MountDir;
use crate::runtime::{RuntimeError, host};

const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// Descriptors for the daemon.
pub(crate) struct NodeFiles {
    /// A memfd copy of the daemon's configuration, rewound to the start.
    pub(crate) config: OwnedFd,
    /// Connected to the node, which waits there for the daemon's hello.
    pub(crate) hello: OwnedFd,
}

impl NodeFiles {
    /// The node must have prepared the directory for this start; see `Mounts::prepare_start` in
    /// `atoll-reconciler`.
    pub(crate) fn open(mount_dir: &StoredMountDir) -> Result<NodeFiles, RuntimeError> {
        NodeFiles::try_open(mount_dir).map_err(host("read the daemon's configuration files"))
    }

    fn try_open(mount_dir: &StoredMountDir) -> io::Result<NodeFiles> {
        let no_symlinks = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        let path = OFlags::PATH | OFlags::CLOEXEC;
        let run =
            openat2(CWD, mount_dir.path.join("run"), path | OFlags::DIRECTORY, Mode::empty(), no_symlinks)?;
        check_owner(&run, mount_dir.owner)?;
        let beneath = no_symlinks | ResolveFlags::BENEATH | ResolveFlags::NO_XDEV;
        let read = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let config = File::from(openat2(&run, "config.json", read, Mode::empty(), beneath)?);
        check_owner(&config, mount_dir.owner)?;
        let mut json = Vec::new();
        config.take(CONFIG_BYTES_MAX + 1).read_to_end(&mut json)?;
        if json.len() as u64 > CONFIG_BYTES_MAX {
            return Err(io::Error::other("the daemon's configuration is too large"));
        }
        let mut memory = File::from(memfd_create("atoll-config", MemfdFlags::CLOEXEC)?);
        memory.write_all(&json)?;
        io::Seek::rewind(&mut memory)?;
        let socket = openat2(&run, "hello.sock", path, Mode::empty(), beneath)?;
        check_owner(&socket, mount_dir.owner)?;
        Ok(NodeFiles { config: memory.into(), hello: connect(&socket)? })
    }
}

/// Opens [`MountDir::SAVED_DAEMON`]. Its content is not verified.
pub(crate) fn open_saved_daemon(mount_dir: &StoredMountDir) -> io::Result<File> {
    let no_symlinks = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    let read = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let file = openat2(CWD, mount_dir.path.join(MountDir::SAVED_DAEMON), read, Mode::empty(), no_symlinks)?;
    check_owner(&file, mount_dir.owner)?;
    Ok(File::from(file))
}

/// Connects without blocking, because the node could bind the socket and never accept.
fn connect(socket: &OwnedFd) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let stream = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    let address = SocketAddrUnix::new(format!("/proc/self/fd/{}", socket.as_raw_fd()))?;
    rustix::net::connect(&stream, &address)?;
    Ok(stream)
}

/// Checks the file's owner, because the node could have hard-linked a root-only file or socket.
fn check_owner(file: impl AsFd, owner: u32) -> io::Result<()> {
    match fstat(file)?.st_uid {
        found if found == owner => Ok(()),
        found => Err(io::Error::other(format!("a file is owned by uid {found} instead of {owner}"))),
    }
}
