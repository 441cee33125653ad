//! A running sandbox: its first process and the host resources that it holds.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, pidfd_send_signal, waitid,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::record::{Run, process_started_at};
use super::stderr_log::StderrLog;
use crate::boot_id::BootId;
use crate::daemon_sample::DaemonSample;
use crate::embedded::isolation::cgroup::Cgroup;
use crate::namespace::{NamespaceHandle, Namespaces};
use crate::runtime::{Exit, RuntimeError};

/// Timeout for [`Live::wait_for_syscalls`]. It ends with a thaw that fencing cannot prevent, so it must not exceed the
/// time between the expiry of a lease and a failover.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Live {
    pub(crate) run: Run,
    pub(crate) cgroup: Cgroup,
    pub(crate) colocation: Colocation,
    /// Handles to the init process and the network namespace.
    pub(crate) handles: Arc<NamespaceHandle>,
    pidfd: OwnedFd,
    freeze_reasons: Mutex<FreezeReasons>,
    /// Write-locked while [`Live::wait_for_syscalls`] freezes the sandbox.
    barrier: RwLock<()>,
    /// Whether the sandbox is frozen because the host's disk is nearly full.
    is_waiting_for_disk: AtomicBool,
    /// Set under the lock of `freeze_reasons`, before another sandbox can take over the cgroup.
    has_left_cgroup: AtomicBool,
    /// Set by [`Live::kill`]. A killed sandbox must not stay frozen, because on cgroup v1 it could not exit.
    is_killed: AtomicBool,
    /// Whether gVisor has paused the guest, independently of the cgroup freezer.
    is_guest_paused: AtomicBool,
    /// Whether the guest has yet to start the daemon. Until then, it ignores requests and has written nothing.
    is_booting: AtomicBool,
    /// Whether the guest was flushed for its current pause. This is unknown, and so false, after an adoption.
    is_flushed_for_pause: AtomicBool,
    /// When a failed flush of the guest was last logged.
    pub(crate) flush_warned_at: Mutex<Option<Instant>>,
    /// Cancelled when a stop is requested, which aborts any memory save or restore.
    pub(crate) stop_requested: CancellationToken,
    /// `None` for an adopted sandbox.
    pub(crate) stderr_log: Option<StderrLog>,
    /// Set once the sandbox has exited, its record is updated and its slot is released.
    pub(crate) exit: watch::Sender<Option<Exit>>,
}

/// The reasons why a sandbox is frozen. It is thawed when none remain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct FreezeReasons {
    paused: bool,
    /// Number of its mounted volumes that are being read.
    volumes_read: usize,
    disk_pressure: bool,
}

/// A run's state for [`crate::embedded::cpu::affinity::colocation`].
#[derive(Debug, Default)]
pub(crate) struct Colocation {
    /// gVisor takes its highest CPU count from its affinity while it boots, so it must not be pinned before then.
    has_booted: AtomicBool,
    /// Whether the threads share one CPU. Locked while their affinity changes.
    pub(crate) is_active: Mutex<bool>,
}

impl Colocation {
    /// Records that the sandbox has accepted a connection. Returns `true` the first time.
    pub(crate) fn mark_booted(&self) -> bool {
        !self.has_booted.swap(true, Ordering::SeqCst)
    }

    pub(crate) fn has_booted(&self) -> bool {
        self.has_booted.load(Ordering::SeqCst)
    }
}

impl Live {
    pub(crate) fn new(
        run: Run,
        pidfd: OwnedFd,
        cgroup: Cgroup,
        network_namespace: OwnedFd,
        stderr_log: Option<StderrLog>,
    ) -> io::Result<Live> {
        let handles = Arc::new(NamespaceHandle::new(pidfd.try_clone()?, network_namespace));
        let (freeze_reasons, exit) = (Mutex::default(), watch::channel(None).0);
        let is_guest_paused = AtomicBool::new(run.is_guest_paused);
        let is_booting = AtomicBool::new(run.kernel.properties().is_guest);
        let (stop_requested, is_waiting_for_disk) = (CancellationToken::new(), AtomicBool::new(false));
        Ok(Live {
            run,
            cgroup,
            colocation: Colocation::default(),
            handles,
            pidfd,
            freeze_reasons,
            barrier: RwLock::default(),
            is_waiting_for_disk,
            has_left_cgroup: AtomicBool::new(false),
            is_killed: AtomicBool::new(false),
            is_guest_paused,
            is_booting,
            is_flushed_for_pause: AtomicBool::new(false),
            flush_warned_at: Mutex::default(),
            stop_requested,
            stderr_log,
            exit,
        })
    }

    /// Adopts a run that a previous runner started. Returns `None` if it has exited.
    pub(crate) fn adopt(run: Run, cgroup: Cgroup) -> io::Result<Option<Live>> {
        let Some(pid) = Pid::from_raw(run.pid) else { return Ok(None) };
        if run.boot_id.is_some_and(|boot_id| BootId::current().is_ok_and(|now| now != boot_id)) {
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
                if run.is_guest_paused {
                    // A memory save was in progress.
                    cgroup.freeze()?;
                }
                let paused = cgroup.is_frozen()?;
                let live = Live::new(run, pidfd, cgroup, opened?.into(), None)?;
                Ok(Some(Live {
                    freeze_reasons: Mutex::new(FreezeReasons { paused, ..FreezeReasons::default() }),
                    is_booting: AtomicBool::new(false),
                    ..live
                }))
            }
            Ok(_) => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Connects to a port on the sandbox's loopback interface.
    pub(crate) async fn connect(
        &self,
        namespaces: &Namespaces,
        port: u16,
    ) -> Result<TcpStream, RuntimeError> {
        match self.run.own_network_stack {
            true => namespaces.connect_by_relay(&self.handles, port).await,
            false => namespaces.connect(&self.handles, port).await,
        }
    }

    pub(crate) fn pause(&self) -> io::Result<()> {
        self.update_freeze(|reasons| reasons.paused = true)
    }

    pub(crate) fn resume(&self) -> io::Result<()> {
        self.is_flushed_for_pause.store(false, Ordering::Release);
        self.update_freeze(|reasons| reasons.paused = false)
    }

    /// Records that the guest was flushed just before [`Live::pause`]. [`Live::resume`] resets this.
    pub(crate) fn mark_flushed_for_pause(&self) {
        self.is_flushed_for_pause.store(true, Ordering::Release);
    }

    pub(crate) fn mark_booted(&self) {
        self.is_booting.store(false, Ordering::Release);
    }

    /// Returns whether the guest may have writes that it has not passed to the host.
    pub(crate) fn needs_flush(&self) -> bool {
        !self.is_booting.load(Ordering::Acquire) && !self.is_flushed_for_pause.load(Ordering::Acquire)
    }

    /// Sets or clears the disk pressure freeze. Does not wait for the freeze, because writers may be blocked
    /// on I/O.
    pub(crate) fn set_waiting_for_disk(&self, waiting: bool) -> io::Result<()> {
        self.is_waiting_for_disk.store(waiting, Ordering::Release);
        let mut reasons = self.freeze_reasons.lock();
        reasons.disk_pressure = waiting;
        match *reasons == FreezeReasons::default() {
            _ if self.has_left_cgroup() => Ok(()),
            true => self.cgroup.thaw(),
            false => self.cgroup.begin_freeze().and(self.thaw_if_killed()),
        }
    }

    /// Returns whether a freeze is in progress. It can take seconds, and other changes wait for it.
    pub(crate) fn is_freezing(&self) -> bool {
        self.freeze_reasons.is_locked()
    }

    pub(crate) fn is_waiting_for_disk(&self) -> bool {
        self.is_waiting_for_disk.load(Ordering::Acquire)
    }

    /// Waits until the system calls and page faults that are in progress have ended, by freezing the sandbox
    /// for a moment. The freezer stops a thread only outside of disk I/O.
    pub(crate) fn wait_for_syscalls(&self) -> io::Result<()> {
        let reasons = self.freeze_reasons.lock();
        if self.has_left_cgroup() || self.cgroup.is_frozen()? {
            return Ok(());
        }
        if *reasons != FreezeReasons::default() {
            return Err(io::Error::other("the sandbox is being frozen or stopped"));
        }
        let _barrier = self.barrier.write();
        let frozen = self.cgroup.freeze_within(BARRIER_TIMEOUT);
        self.cgroup.thaw().and(frozen)
    }

    /// Returns whether a caller paused the sandbox and must resume it. A freeze that ends by itself does not
    /// count, because fencing skips paused sandboxes.
    pub(crate) fn is_paused(&self) -> io::Result<bool> {
        let Some(_no_barrier) = self.barrier.try_read() else { return Ok(false) };
        match self.is_waiting_for_disk() {
            // If the lock is contended, the state is being changed, so assume paused.
            true => Ok(self.freeze_reasons.try_lock().is_none_or(|reasons| reasons.paused)),
            false => self.is_quiesced(),
        }
    }

    /// Returns whether all processes are frozen or paused by gVisor.
    pub(crate) fn is_quiesced(&self) -> io::Result<bool> {
        Ok(self.is_guest_paused() || self.cgroup.is_frozen()?)
    }

    /// See [`crate::Runtime::sample_daemon`]. Blocking.
    pub(crate) fn sample_daemon(&self) -> io::Result<DaemonSample> {
        // The lock is held during a freeze, which stops some threads before the cgroup counts as frozen.
        let is_freezing =
            self.freeze_reasons.try_lock().is_none_or(|reasons| *reasons != FreezeReasons::default());
        if is_freezing || self.is_quiesced()? {
            return Ok(DaemonSample::frozen());
        }
        Ok(DaemonSample::of_threads(&self.daemon_threads()?))
    }

    /// Returns the host threads that may be running the daemon's event loop.
    fn daemon_threads(&self) -> io::Result<Vec<i32>> {
        match self.run.kernel.properties().daemon_is_init {
            true => Ok(vec![self.run.pid]),
            false => self.cgroup.threads(),
        }
    }

    pub(crate) fn is_guest_paused(&self) -> bool {
        self.is_guest_paused.load(Ordering::Acquire)
    }

    pub(crate) fn set_guest_paused(&self, paused: bool) {
        self.is_guest_paused.store(paused, Ordering::Release);
    }

    pub(crate) fn clone_pidfd(&self) -> io::Result<OwnedFd> {
        self.pidfd.try_clone()
    }

    /// Freezes the sandbox until the returned guard is dropped.
    pub(crate) fn freeze_for_volume(self: Arc<Live>) -> io::Result<FreezeGuard> {
        let guard = FreezeGuard(self);
        guard.0.update_freeze(|reasons| reasons.volumes_read += 1)?;
        Ok(guard)
    }

    /// Updates the reasons, then freezes or thaws the sandbox. Blocks until its disk I/O in progress has ended.
    fn update_freeze(&self, change: impl FnOnce(&mut FreezeReasons)) -> io::Result<()> {
        let mut reasons = self.freeze_reasons.lock();
        change(&mut reasons);
        match *reasons == FreezeReasons::default() {
            _ if self.has_left_cgroup() => Ok(()),
            true => self.cgroup.thaw(),
            false => self.cgroup.freeze().and(self.thaw_if_killed()),
        }
    }

    /// Follows every freeze. [`Live::kill`] does not wait for a freeze in progress, which would undo its thaw.
    fn thaw_if_killed(&self) -> io::Result<()> {
        if self.is_killed.load(Ordering::SeqCst) { self.cgroup.thaw() } else { Ok(()) }
    }

    /// Kills all processes without waiting for them. If they are frozen, they never run again.
    pub(crate) fn kill(&self) -> io::Result<()> {
        if self.has_left_cgroup() {
            return Ok(());
        }
        // Otherwise a command could die first, and the daemon would report that to clients as an ordinary exit.
        self.signal(Signal::STOP);
        // Kill before thawing. The sandbox may have failed over to another node and must not run here, even briefly.
        let killed = self.cgroup.kill();
        self.signal(Signal::KILL);
        killed?;
        self.cgroup.lift_disk_limits();
        self.is_killed.store(true, Ordering::SeqCst);
        self.thaw_to_exit()
    }

    /// Thaws a sandbox that is about to exit, whatever it is frozen for.
    pub(crate) fn thaw_to_exit(&self) -> io::Result<()> {
        match self.cgroup.thaw() {
            // The sandbox has already exited, and its cgroup is removed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            thawed => thawed,
        }
    }

    /// Records that the run has exited. Its cgroup is never frozen or thawed again, because the slot's next sandbox
    /// has the same one. Waits for a freeze in progress.
    pub(crate) fn leave_cgroup(&self) {
        let _reasons = self.freeze_reasons.lock();
        self.has_left_cgroup.store(true, Ordering::Release);
    }

    pub(crate) fn has_left_cgroup(&self) -> bool {
        self.has_left_cgroup.load(Ordering::Acquire)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        // The process may have exited already.
        let _ = pidfd_send_signal(&self.pidfd, signal);
    }

    /// Waits for the init process to exit, which kills all others, and reaps it.
    pub(crate) async fn reap(&self) -> io::Result<Exit> {
        // This constructor is deprecated because some types can close or swap a registered descriptor. This
        // type cannot.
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
        Ok(Exit { code, out_of_memory, kernel_panic: false })
    }

    /// Waits for the sandbox to exit. Returns `false` on timeout.
    pub(crate) async fn wait_for_exit(&self, timeout: Duration) -> bool {
        let mut exit = self.exit.subscribe();
        tokio::time::timeout(timeout, exit.wait_for(Option::is_some)).await.is_ok()
    }
}

/// Keeps a sandbox frozen while one of its volumes is read.
pub(crate) struct FreezeGuard(Arc<Live>);

impl Drop for FreezeGuard {
    fn drop(&mut self) {
        let thawed = self.0.update_freeze(|reasons| reasons.volumes_read -= 1);
        if let Err(error) = thawed {
            tracing::error!(%error, "cannot thaw a sandbox after its volume was read");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use atoll_api::ids::NodeId;

    use super::*;
    use crate::embedded::isolation::cgroup::Cgroups;

    /// Returns a run without processes. Needs root, like the tests that run sandboxes.
    fn empty_run() -> (Cgroups, Arc<Live>) {
        let cgroups = Cgroups::open(NodeId(rand::random()), None).unwrap();
        let run = serde_json::from_str(r#"{"slot":0,"pid":1,"started_at":0}"#).unwrap();
        let handle = || File::open("/dev/null").unwrap().into();
        let live = Live::new(run, handle(), cgroups.create(0).unwrap(), handle(), None).unwrap();
        (cgroups, Arc::new(live))
    }

    #[test]
    #[ignore = "needs root"]
    fn a_killed_sandbox_does_not_stay_frozen() {
        let (cgroups, live) = empty_run();
        let is_frozen = || live.cgroup.is_frozen().unwrap();
        live.pause().unwrap();
        let volume_read = live.clone().freeze_for_volume().unwrap();
        let mut states = vec![is_frozen()];

        live.kill().unwrap();
        states.push(is_frozen());
        // The pause is still a reason to freeze the sandbox.
        drop(volume_read);
        states.push(is_frozen());
        live.set_waiting_for_disk(true).unwrap();
        states.push(is_frozen());

        live.cgroup.remove().and_then(|()| cgroups.teardown()).unwrap();
        assert_eq!(states, [true, false, false, false]);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_flush_for_a_pause_holds_until_the_resume() {
        let (cgroups, live) = empty_run();
        live.pause().unwrap();
        let mut needs_flush = vec![live.needs_flush()];

        live.mark_flushed_for_pause();
        needs_flush.push(live.needs_flush());
        live.resume().unwrap();
        needs_flush.push(live.needs_flush());

        live.cgroup.remove().and_then(|()| cgroups.teardown()).unwrap();
        assert_eq!(needs_flush, [true, false, true]);
    }

    #[test]
    #[ignore = "needs root"]
    fn an_exited_run_does_not_freeze_or_thaw_the_next_sandbox_in_its_slot() {
        let (cgroups, live) = empty_run();
        let guards = [live.clone().freeze_for_volume().unwrap(), live.clone().freeze_for_volume().unwrap()];
        live.leave_cgroup();
        let next = cgroups.create(0).unwrap();

        let [first, last] = guards;
        drop(first);
        let was_frozen = next.is_frozen().unwrap();
        next.freeze().unwrap();
        drop(last);
        let was_thawed = !next.is_frozen().unwrap();

        next.remove().and_then(|()| cgroups.teardown()).unwrap();
        assert_eq!((was_frozen, was_thawed), (false, false));
    }
}
