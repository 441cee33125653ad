//! The runner's client for the zygote, from which it requests parked (pre-warmed) init processes.

use std::ffi::OsString;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use parking_lot::Mutex;

use super::messages::{Failed, InitReady, Park, Parked, StartRequest};
use crate::embedded::channel;
use crate::embedded::isolation::IDS_PER_SANDBOX;
use crate::embedded::isolation::cgroup::{Cgroup, JoinMethod};

/// Far longer than creating an init takes. The zygote is restarted on timeout.
const PARK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for an init to switch its root and exec.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates inits one at a time, starting or restarting the zygote as needed.
#[derive(Debug)]
pub(crate) struct ZygoteClient {
    /// The command that runs [`super::zygote::run`], with its socket as standard input.
    command: Vec<OsString>,
    state_dir: PathBuf,
    uid_base: u32,
    running: Mutex<Option<Running>>,
}

#[derive(Debug)]
struct Running {
    process: Child,
    socket: OwnedFd,
}

/// The first process of a future sandbox, in its own namespaces and cgroups. It waits for a [`StartRequest`],
/// and exits if this handle is dropped.
#[derive(Debug)]
pub(crate) struct ParkedInit {
    pub(crate) slot: u16,
    pub(crate) pid: i32,
    pub(crate) pidfd: OwnedFd,
    pub(crate) user_namespace: OwnedFd,
    pub(crate) network_namespace: OwnedFd,
    /// The host's id for root in the sandbox.
    pub(crate) root_id: u32,
    /// `None` until the network is attached.
    pub(crate) address: Option<Ipv4Addr>,
    pub(crate) cgroup: Cgroup,
    pub(crate) timings: ParkTimings,
    control: OwnedFd,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ParkTimings {
    pub(crate) clone_us: u64,
    pub(crate) cgroup_us: u64,
    pub(crate) pseudo_fs_us: u64,
    pub(crate) network_us: u64,
}

/// The reason why an init failed to start its sandbox.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InitError {
    #[error("{0}")]
    Image(String),
    #[error("{0}")]
    Host(String),
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl ZygoteClient {
    pub(crate) fn new(command: Vec<OsString>, state_dir: PathBuf, uid_base: u32) -> ZygoteClient {
        ZygoteClient { command, state_dir, uid_base, running: Mutex::new(None) }
    }

    /// Creates a parked init. Blocks for a few milliseconds.
    pub(crate) fn park(&self, slot: u16, cgroup: Cgroup, shared_memory_pages: u64) -> io::Result<ParkedInit> {
        let join_method = cgroup.join_method()?;
        let (fds, born_in_cgroup): (Vec<OwnedFd>, bool) = match join_method {
            JoinMethod::CloneInto(dir) => (vec![dir], true),
            JoinMethod::Tasks(files) => (files.into_iter().map(OwnedFd::from).collect(), false),
        };
        let uid_base = self.uid_base + u32::from(slot) * IDS_PER_SANDBOX;
        let request = Park { slot, uid_base, shared_memory_pages, born_in_cgroup };
        let (parked, fds) = self.call(&request, &fds)?;
        let pid = parked.outcome.map_err(io::Error::other)?;
        let Ok([pidfd, control]) = <[OwnedFd; 2]>::try_from(fds) else {
            return Err(io::Error::other("the zygote sent no init"));
        };
        // The PID cannot have been reused, because the init is still waiting for us.
        let namespace = |name| std::fs::File::open(format!("/proc/{pid}/ns/{name}")).map(OwnedFd::from);
        let (user_namespace, network_namespace) = (namespace("user")?, namespace("net")?);
        channel::set_receive_timeout(&control, PARK_TIMEOUT)?;
        let (ready, _) = channel::receive::<InitReady>(&control)?
            .ok_or_else(|| io::Error::other("an init exited before it was ready"))?;
        ready.outcome.map_err(io::Error::other)?;
        let timings = ParkTimings {
            clone_us: parked.clone_us,
            cgroup_us: ready.cgroup_us,
            pseudo_fs_us: ready.pseudo_fs_us,
            network_us: 0,
        };
        Ok(ParkedInit {
            slot,
            pid,
            pidfd,
            user_namespace,
            network_namespace,
            root_id: uid_base,
            address: None,
            cgroup,
            timings,
            control,
        })
    }

    fn call(&self, request: &Park, fds: &[OwnedFd]) -> io::Result<(Parked, Vec<OwnedFd>)> {
        let mut running = self.running.lock();
        if running.is_none() {
            *running = Some(self.start()?);
        }
        let zygote = running.as_ref().expect("the zygote was just started");
        let borrowed: Vec<BorrowedFd<'_>> = fds.iter().map(AsFd::as_fd).collect();
        let response = channel::send(&zygote.socket, request, &borrowed)
            .and_then(|()| channel::receive(&zygote.socket))
            .and_then(|response| response.ok_or_else(|| io::Error::other("the zygote exited")));
        if response.is_err() {
            // Restart the zygote, or a late response could be mistaken for the next request's.
            *running = None;
        }
        response
    }

    fn start(&self) -> io::Result<Running> {
        let (socket, child_socket) = channel::pair()?;
        channel::set_receive_timeout(&socket, PARK_TIMEOUT)?;
        let (program, arguments) =
            self.command.split_first().ok_or_else(|| io::Error::other("there is no zygote command"))?;
        let process = Command::new(program)
            .args(arguments)
            .arg(&self.state_dir)
            .stdin(Stdio::from(child_socket))
            .stdout(Stdio::null())
            .stderr(Stdio::inherit())
            .env_clear()
            .spawn()?;
        Ok(Running { process, socket })
    }
}

impl ParkedInit {
    /// Starts the sandbox and returns once the daemon has been executed. [`StartRequest`] documents `fds`.
    pub(crate) fn start_sandbox(
        &self,
        request: &StartRequest,
        fds: &[BorrowedFd<'_>],
    ) -> Result<(), InitError> {
        let host =
            |error: io::Error| InitError::Host(format!("cannot start a sandbox's first process: {error}"));
        channel::set_receive_timeout(&self.control, START_TIMEOUT).map_err(host)?;
        channel::send(&self.control, request, fds).map_err(host)?;
        match channel::receive::<Failed>(&self.control) {
            Ok(None) => Ok(()),
            Ok(Some((Failed { image: true, reason }, _))) => Err(InitError::Image(reason)),
            Ok(Some((Failed { image: false, reason }, _))) => Err(InitError::Host(reason)),
            Err(error) => Err(host(error)),
        }
    }
}
