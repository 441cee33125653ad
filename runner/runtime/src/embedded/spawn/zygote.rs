//! A small single-threaded process that clones init processes. The runner is multithreaded, so a clone of it
//! could not run safely.
//!
//! ```text
//! runner ─Park─▶ zygote ──clone3──▶ init: child of the runner (CLONE_PARENT), pid 1 of its namespaces
//!                   │ maps its ids ─IdsMapped─▶     joins its cgroups, mounts /proc, /sys and /dev
//!        ◀─Parked───┘ pidfd, control socket         ─InitReady─▶ runner … ─StartRequest─▶ execs the daemon
//! ```
//!
//! The zygote has its own mount namespace, so that inits do not keep the mounts of removed sandboxes alive.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Instant;

use rustix::fs::{CWD, FileType, Mode, makedev, mknodat, symlinkat};
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount, mount_change,
    mount_remount, move_mount, open_tree, unmount,
};
use rustix::process::{Signal, Uid};
use rustix::thread::{capabilities, set_capabilities, set_thread_res_uid};

use super::init;
use super::messages::{IdsMapped, Park, Parked};
use crate::embedded::channel;
pub use crate::embedded::isolation::IDS_PER_SANDBOX;
use crate::embedded::isolation::apparmor;
use crate::embedded::isolation::seccomp::Filters;
use crate::embedded::sys::{self, Cloned};

/// The zygote gets its socket as standard input.
const SOCKET_FD: i32 = 0;

/// The device nodes of every sandbox: name, major, minor.
const DEVICES: [(&str, u32, u32); 6] =
    [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)];
const DEVICE_LINKS: [(&str, &str); 5] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
];

/// Runs the zygote until the runner closes the socket. `state_dir` is the runtime's absolute state directory.
pub fn run(state_dir: &Path) -> io::Result<()> {
    let socket = sys::inherited_fd(SOCKET_FD)?;
    reset_priority()?;
    isolate(state_dir, &state_dir.join("staging"))?;
    // Inits inherit the staging directory as their working directory. They could not open it by path, because
    // only the host's root may enter the state directory.
    std::env::set_current_dir(state_dir.join("staging"))?;
    apparmor::enter();
    let filters = Filters::compile()?;
    while let Some((park, fds)) = channel::receive::<Park>(&socket)? {
        let mut parked = Parked { slot: park.slot, outcome: Err(String::new()), clone_us: 0 };
        match create_init(&park, fds, &socket, &filters, &mut parked) {
            Ok((pid, pidfd, control)) => {
                parked.outcome = Ok(pid);
                channel::send(&socket, &parked, &[pidfd.as_fd(), control.as_fd()])?;
            }
            Err(error) => {
                parked.outcome = Err(error.to_string());
                channel::send(&socket, &parked, &[])?;
            }
        }
    }
    Ok(())
}

/// Resets the priority and OOM score that a service manager may have given the runner, so that sandboxes do
/// not inherit them.
pub(crate) fn reset_priority() -> io::Result<()> {
    rustix::process::setpriority_process(None, 0)?;
    fs::write("/proc/self/oom_score_adj", "0")
}

/// Enters a new mount namespace and unmounts the runtime's mounts, which this process would otherwise keep
/// alive.
pub(crate) fn detach_runtime_mounts(state_dir: &Path) -> io::Result<()> {
    sys::unshare(libc::CLONE_NEWNS)?;
    mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE)?;
    // The state directory is a mount point. This replaces it with a copy that has no mounts below it.
    let copy = open_tree(CWD, state_dir, OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::OPEN_TREE_CLONE)?;
    unmount(state_dir, UnmountFlags::DETACH)?;
    Ok(move_mount(copy, "", CWD, state_dir, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Creates a mount namespace and the staging directory that all inits share.
fn isolate(state_dir: &Path, staging: &Path) -> io::Result<()> {
    detach_runtime_mounts(state_dir)?;
    let flags = MountFlags::NOSUID | MountFlags::NOEXEC;
    mount("atoll-staging", staging, "tmpfs", flags, Some(c"size=64k,mode=755"))?;
    for dir in ["root", "etc", "proc", "sys", "dev", "devices", "empty", "boot_id"] {
        fs::create_dir(staging.join(dir))?;
    }
    let devices = &staging.join("devices");
    mount("atoll-devices", devices, "tmpfs", flags, Some(c"size=64k,mode=755"))?;
    for (name, major, minor) in DEVICES {
        // The mode given to `mknodat` is subject to the umask.
        let path = devices.join(name);
        mknodat(CWD, &path, FileType::CharacterDevice, Mode::from_raw_mode(0o666), makedev(major, minor))?;
        rustix::fs::chmod(&path, Mode::from_raw_mode(0o666))?;
    }
    for (name, target) in DEVICE_LINKS {
        symlinkat(target, CWD, devices.join(name))?;
    }
    for dir in ["pts", "shm", "mqueue"] {
        fs::create_dir(devices.join(dir))?;
    }
    mount_remount(devices, MountFlags::RDONLY | flags, "")?;
    mount_remount(staging, MountFlags::RDONLY | flags, "")?;
    Ok(())
}

fn create_init(
    park: &Park,
    fds: Vec<OwnedFd>,
    socket: &OwnedFd,
    filters: &Filters,
    timings: &mut Parked,
) -> io::Result<(i32, OwnedFd, OwnedFd)> {
    let start = Instant::now();
    let (control, child_control) = channel::pair()?;
    let (signal, child_signal) = channel::pair()?;
    let cgroup_dir: Option<BorrowedFd<'_>> =
        if park.born_in_cgroup { fds.first().map(AsFd::as_fd) } else { None };
    let guard = EuidGuard::enter(park.uid_base)?;
    // SAFETY: this process never starts a thread.
    #[allow(unsafe_code)]
    let cloned = unsafe { sys::clone_into_namespaces(cgroup_dir)? };
    let (pid, pidfd) = match cloned {
        Cloned::Parent { pid, pidfd } => {
            drop(guard);
            (pid, pidfd)
        }
        Cloned::Child => {
            // Closes what only the zygote needs. The child never returns to the zygote's loop.
            drop((control, signal));
            let zygote_socket = rustix::fd::AsRawFd::as_raw_fd(socket);
            init::run(&child_control, &child_signal, zygote_socket, fds, park, filters)
        }
    };
    drop((child_control, child_signal, fds));
    timings.clone_us = micros(start);
    let mapped = (|| {
        map_ids(pid.as_raw_nonzero().get(), park.uid_base)?;
        channel::send(&signal, &IdsMapped {}, &[])
    })();
    if let Err(error) = mapped {
        let _ = rustix::process::pidfd_send_signal(&pidfd, Signal::KILL);
        return Err(error);
    }
    Ok((pid.as_raw_nonzero().get(), pidfd, control))
}

/// Switches the effective UID until dropped, keeping the real UID and the capabilities.
///
/// The kernel charges per-user resources (inotify instances, pending signals, message queues, locked memory)
/// to the creator of a user namespace as well. If that were the host's root, one sandbox could exhaust them
/// for all sandboxes and host services. So each namespace is created by the UID that maps to its root.
struct EuidGuard;

impl EuidGuard {
    fn enter(id: u32) -> io::Result<EuidGuard> {
        let saved_capabilities = capabilities(None)?;
        set_thread_res_uid(Uid::ROOT, Uid::from_raw(id), Uid::ROOT)?;
        let guard = EuidGuard;
        // Changing the effective id clears the effective capabilities.
        set_capabilities(None, saved_capabilities)?;
        Ok(guard)
    }
}

impl Drop for EuidGuard {
    fn drop(&mut self) {
        set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).expect("a process may return to its real id");
    }
}

fn map_ids(pid: i32, base: u32) -> io::Result<()> {
    let map = format!("0 {base} {IDS_PER_SANDBOX}\n");
    for file in ["uid_map", "gid_map"] {
        fs::write(format!("/proc/{pid}/{file}"), &map)?;
    }
    Ok(())
}

fn micros(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX)
}
