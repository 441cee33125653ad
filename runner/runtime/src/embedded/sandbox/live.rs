//! A running sandbox: its first process and the host resources that it holds.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::record::{Run, process_started_at};
use super::stderr_log::StderrLog;
use crate::boot_id::BootId;
use crate::embedded::isolation::cgroup::Cgroup;
use crate::namespace::Live as Inside;
use crate::runtime::Exit;

pub(crate) struct Live {
    pub(crate) run: Run,
    pub(crate) cgroup: Cgroup,
    /// Handles to the init process and the network namespace.
    pub(crate) inside: Arc<Inside>,
    pidfd: OwnedFd,
    still: Mutex<Still>,
    /// Whether the sandbox is frozen because the host's disk is nearly full.
    waits_for_room: AtomicBool,
    /// Whether gVisor has paused the guest, independently of the cgroup freezer.
    holds_programs: AtomicBool,
    /// Cancelled when a stop is requested, which aborts any memory save or restore.
    pub(crate) is_unwanted: CancellationToken,
    /// `None` for an adopted sandbox.
    pub(crate) stderr_log: Option<StderrLog>,
    /// Set once the sandbox has exited, its record is updated and its slot is released.
    pub(crate) ended: watch::Sender<Option<Exit>>,
}

/// The reasons why a sandbox is frozen. It is thawed when none remain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Still {
    paused: bool,
    /// Number of its mounted volumes that are being read.
    volumes_read: usize,
    no_room: bool,
}

impl Live {
    pub(crate) fn new(
        run: Run,
        pidfd: OwnedFd,
        cgroup: Cgroup,
        network_namespace: OwnedFd,
        stderr_log: Option<StderrLog>,
    ) -> io::Result<Live> {
        let inside = Arc::new(Inside::new(pidfd.try_clone()?, network_namespace));
        let (still, ended) = (Mutex::default(), watch::channel(None).0);
        let holds_programs = AtomicBool::new(run.holds_programs);
        let (is_unwanted, waits_for_room) = (CancellationToken::new(), AtomicBool::new(false));
        Ok(Live {
            run,
            cgroup,
            inside,
            pidfd,
            still,
            waits_for_room,
            holds_programs,
            is_unwanted,
            stderr_log,
            ended,
        })
    }

    /// Adopts a run that a previous runner started. Returns `None` if it has exited.
    pub(crate) fn adopt(run: Run, cgroup: Cgroup) -> io::Result<Option<Live>> {
        let Some(pid) = Pid::from_raw(run.pid) else { return Ok(None) };
        if run.boot_id.is_some_and(|began_in| BootId::current().is_ok_and(|now| now != began_in)) {
            return Ok(None);
        }
        let pidfd = match pidfd_open(pid, PidfdFlags::NONBLOCK) {
            Ok(pidfd) => pidfd,
            Err(rustix::io::Errno::SRCH) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let opened = std::fs::File::open(format!("/proc/{}/ns/net", run.pid));
        // Checked after the descriptors were opened, so they cannot belong to a later process with the same pid.
        match process_started_at(run.pid) {
            Ok(started_at) if started_at == run.started_at => {
                if run.holds_programs {
                    // A memory save was in progress.
                    cgroup.freeze()?;
                }
                let paused = cgroup.is_frozen()?;
                let live = Live::new(run, pidfd, cgroup, opened?.into(), None)?;
                Ok(Some(Live { still: Mutex::new(Still { paused, ..Still::default() }), ..live }))
            }
            Ok(_) => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn pause(&self) -> io::Result<()> {
        self.stand_still(|still| still.paused = true)
    }

    pub(crate) fn resume(&self) -> io::Result<()> {
        self.stand_still(|still| still.paused = false)
    }

    /// Sets or clears the disk pressure freeze. Does not wait for the freeze, because writers may be blocked
    /// on I/O.
    pub(crate) fn wait_for_room(&self, waits: bool) -> io::Result<()> {
        self.waits_for_room.store(waits, Ordering::Release);
        let mut still = self.still.lock().unwrap_or_else(PoisonError::into_inner);
        still.no_room = waits;
        match *still == Still::default() {
            true => self.cgroup.thaw(),
            false => self.cgroup.begin_freeze(),
        }
    }

    pub(crate) fn waits_for_room(&self) -> bool {
        self.waits_for_room.load(Ordering::Acquire)
    }

    /// Returns whether a caller paused the sandbox and must resume it. A disk pressure freeze does not count.
    pub(crate) fn is_paused(&self) -> io::Result<bool> {
        match self.waits_for_room() {
            // If the lock is contended, the state is being changed, so assume paused.
            true => Ok(self.still.try_lock().map_or(true, |still| still.paused)),
            false => self.is_still(),
        }
    }

    /// Returns whether all processes are frozen or paused by gVisor.
    pub(crate) fn is_still(&self) -> io::Result<bool> {
        Ok(self.holds_programs() || self.cgroup.is_frozen()?)
    }

    pub(crate) fn holds_programs(&self) -> bool {
        self.holds_programs.load(Ordering::Acquire)
    }

    pub(crate) fn hold_programs(&self, holds: bool) {
        self.holds_programs.store(holds, Ordering::Release);
    }

    pub(crate) fn first_process(&self) -> io::Result<OwnedFd> {
        self.pidfd.try_clone()
    }

    /// Freezes the sandbox until the returned guard is dropped.
    pub(crate) fn hold(self: Arc<Live>) -> io::Result<Held> {
        let held = Held(self);
        held.0.stand_still(|still| still.volumes_read += 1)?;
        Ok(held)
    }

    /// Updates the reasons, then freezes or thaws the sandbox. Blocks for a few milliseconds.
    fn stand_still(&self, change: impl FnOnce(&mut Still)) -> io::Result<()> {
        let mut still = self.still.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut still);
        match *still == Still::default() {
            true => self.cgroup.thaw(),
            false => self.cgroup.freeze(),
        }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        // The process may have exited already.
        let _ = pidfd_send_signal(&self.pidfd, signal);
    }

    /// Waits for the init process to exit, which kills all others, and reaps it.
    pub(crate) async fn process_end(&self) -> io::Result<Exit> {
        // Deprecated for types that may close or swap their descriptor while it is registered; this one cannot.
        #[expect(deprecated)]
        let process = AsyncFd::with_interest(self.pidfd.try_clone()?, Interest::READABLE)?;
        let _ = process.readable().await?;
        let code =
            match waitid(WaitId::PidFd(self.pidfd.as_fd()), WaitIdOptions::EXITED | WaitIdOptions::NOHANG) {
                Ok(Some(status)) => status
                    .exit_status()
                    .map(i64::from)
                    .or_else(|| status.terminating_signal().map(|signal| 128 + i64::from(signal))),
                // An adopted process is not our child.
                Ok(None) | Err(_) => None,
            };
        let killed = code.is_none_or(|code| code == 128 + i64::from(Signal::KILL.as_raw()));
        let out_of_memory = killed && self.cgroup.oom_kills().unwrap_or(0) > 0;
        Ok(Exit { code, out_of_memory })
    }

    /// Waits for the sandbox to exit. Returns `false` on timeout.
    pub(crate) async fn ended_within(&self, deadline: Duration) -> bool {
        let mut ended = self.ended.subscribe();
        tokio::time::timeout(deadline, ended.wait_for(Option::is_some)).await.is_ok()
    }
}

/// Keeps a sandbox frozen while one of its volumes is read.
pub(crate) struct Held(Arc<Live>);

impl Drop for Held {
    fn drop(&mut self) {
        let thawed = self.0.stand_still(|still| still.volumes_read -= 1);
        if let Err(error) = thawed
            && self.0.ended.borrow().is_none()
        {
            tracing::error!(%error, "cannot thaw a sandbox after its volume was read");
        }
    }
}
