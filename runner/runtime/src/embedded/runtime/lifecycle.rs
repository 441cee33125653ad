//! Starts, suspends, restores and stops one run of a sandbox.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_api::ids::SandboxId;
use tokio::sync::OwnedMutexGuard;

use super::Shared;
use crate::blocking::blocking;
use crate::capabilities::SuspendCause;
use crate::embedded::context::HostContext;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::embedded::sandbox::record::{LastExit, Record, StartMode};
use crate::embedded::sandbox::stderr_log::StderrLog;
use crate::embedded::saved_memory;
use crate::embedded::saved_memory::volume_locks::{self, StartGuard};
use crate::embedded::start;
use crate::runtime::{Exit, Incarnation, RuntimeError, host};

/// Timeout for a sandbox to exit after SIGKILL, which takes a while if it has many processes.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than the node's deadline for a start, so that the error reaches the user.
const BOOT_TIMEOUT: Duration = Duration::from_secs(25);
/// Build steps and self-tests have no such deadline.
const BUILD_BOOT_TIMEOUT: Duration = Duration::from_secs(90);
/// Keeps the sync of a new sandbox's record from slowing down its boot and its first command.
const FIRST_SYNC_DELAY: Duration = Duration::from_secs(1);
const NO_FIREWALL: &str = "the sandbox network rules are not in place; run `atoll doctor` to find the cause";

impl Shared {
    /// Starts a run and spawns its watcher. The caller must hold the sandbox's operation lock.
    pub(super) async fn start_run(
        &self,
        sandbox: &Arc<Sandbox>,
        incarnation: Incarnation,
        mode: StartMode,
    ) -> Result<(Arc<Live>, StartGuard), RuntimeError> {
        if !self.firewall_ready.load(Ordering::Acquire) {
            return Err(RuntimeError::Host(NO_FIREWALL.into()));
        }
        let volumes = self.volumes_of(sandbox)?;
        let start_guard = volume_locks::wait_to_start(sandbox, &volumes).await;
        let _volume_guards = lock_volumes(&volumes).await;
        let is_first_run = sandbox.last_exit().is_none();
        let live = match self.standby.start(sandbox, incarnation).await {
            Some(live) => live,
            None => start::start(&self.context, sandbox, incarnation, volumes, mode).await?,
        };
        tokio::spawn(watch(self.context.clone(), sandbox.clone(), live.clone()));
        if is_first_run {
            tokio::spawn(sync_first_record(sandbox.dir.clone()));
        }
        Ok((live, start_guard))
    }

    /// Saves a sandbox's memory to disk and kills the sandbox. Returns once its processes have exited.
    ///
    /// Releasing the run's network takes about as long as the save, and continues in the background. The operation
    /// lock stays held until then, so that the next run cannot overlap this one.
    pub(super) async fn write_memory(
        self: &Arc<Self>,
        sandbox_id: SandboxId,
        sandbox: &Arc<Sandbox>,
        live: &Arc<Live>,
        cause: SuspendCause,
        operation_guard: Arc<OwnedMutexGuard<()>>,
    ) -> Result<(), RuntimeError> {
        // Prevent a volume read from freezing the sandbox during the save.
        let volumes = self.volumes_of(sandbox)?;
        let _volume_guards = lock_volumes(&volumes).await;
        let checked = saved_memory::check_network(&self.context, sandbox, live).await;
        checked.map_err(host("write a sandbox's memory to disk"))?;
        let (shared, task_sandbox, task_live) = (self.clone(), sandbox.clone(), live.clone());
        blocking(move || {
            let (sandbox, live) = (&task_sandbox, &task_live);
            let check_locks = || match cause {
                SuspendCause::Pause => volume_locks::ensure_none(sandbox, live, &volumes),
                SuspendCause::Evacuation => volume_locks::reserve(sandbox, live, &volumes, |volume| {
                    shared.has_other_user(volume, sandbox_id)
                }),
            };
            saved_memory::write(&shared.context, sandbox, live, check_locks)
                .map_err(host("write a sandbox's memory to disk"))
        })
        .await?;
        let task_sandbox = sandbox.clone();
        let terminating = tokio::spawn(async move {
            // The saved memory is now authoritative, even if the kill fails. See `HostContext::find_sandboxes`.
            if let Err(error) = terminate(&task_sandbox, Duration::ZERO).await {
                tracing::error!(%error, "the memory of a suspended sandbox is not free yet");
            }
            drop(operation_guard);
        });
        // `terminate` has a timeout, which also bounds this wait.
        tokio::select! {
            _ = terminating => {}
            () = sandbox.wait_until_not_running() => {}
        }
        Ok(())
    }

    /// Returns whether a sandbox other than `user` has running or saved processes that mount the volume.
    fn has_other_user(&self, volume: SandboxId, user: SandboxId) -> bool {
        self.all().iter().filter(|(other, _)| other.sandbox_id != user).any(|(_, other)| {
            let record = other.record();
            (record.is_suspended || other.live().is_some())
                && record.spec.kind.mounts().iter().any(|mount| mount.volume == volume)
        })
    }

    /// Restores a sandbox from its saved memory. The caller must hold its operation lock.
    pub(super) async fn restore(
        &self,
        sandbox: &Arc<Sandbox>,
        incarnation: Incarnation,
    ) -> Result<(), RuntimeError> {
        // The process that saved the memory may still be exiting.
        terminate(sandbox, Duration::ZERO).await?;
        let (context, task_sandbox) = (self.context.clone(), sandbox.clone());
        let blocker = blocking(move || saved_memory::restore_blocker(&context, &task_sandbox));
        let lost = match blocker.await? {
            Some(reason) => reason,
            None => match self.start_run(sandbox, incarnation, StartMode::Restore).await {
                Ok((live, _start_guard)) => {
                    if saved_memory::wait_for_restore(&self.context, &live).await {
                        return discard_memory(sandbox).await;
                    }
                    terminate(sandbox, Duration::ZERO).await?;
                    "gVisor could not read it back".to_owned()
                }
                Err(RuntimeError::MemoryLost(reason)) => reason,
                // Any other failure is a host problem, so keep the memory for a retry.
                Err(error) => return Err(error),
            },
        };
        discard_memory(sandbox).await?;
        Err(RuntimeError::MemoryLost(lost))
    }
}

async fn sync_first_record(dir: PathBuf) {
    tokio::time::sleep(FIRST_SYNC_DELAY).await;
    tokio::task::spawn_blocking(move || Record::sync(&dir));
}

/// Waits until a new run's kernel has booted, and kills the run if that fails. The caller must not hold the
/// sandbox's operation lock, because fencing needs that lock and must not wait for a guest.
pub(super) async fn wait_for_boot(
    sandbox: &Sandbox,
    live: Arc<Live>,
    incarnation: Incarnation,
) -> Result<(), RuntimeError> {
    if !live.run.kernel.properties().is_guest {
        return Ok(());
    }
    let timeout = if incarnation.is_build() { BUILD_BOOT_TIMEOUT } else { BOOT_TIMEOUT };
    let task_live = live.clone();
    let booted = blocking(move || task_live.run.kernel.wait_for_boot(&task_live, timeout)).await;
    live.mark_booted();
    if booted.is_err() {
        let _guard = sandbox.operation_lock.lock().await;
        // Another run may have started in the meantime.
        if sandbox.live().is_some_and(|current| Arc::ptr_eq(&current, &live)) {
            terminate(sandbox, Duration::ZERO).await?;
        }
    }
    booted
}

pub(super) async fn terminate(sandbox: &Sandbox, grace: Duration) -> Result<(), RuntimeError> {
    let Some(live) = sandbox.live() else { return Ok(()) };
    // A paused guest cannot shut down gracefully.
    let grace = if live.is_guest_paused() { Duration::ZERO } else { grace };
    if !grace.is_zero() {
        // Frozen processes do not handle SIGTERM.
        live.thaw_to_exit().map_err(host("thaw a sandbox"))?;
        let task_live = live.clone();
        blocking(move || {
            task_live.run.kernel.terminate(&task_live);
            Ok(())
        })
        .await?;
        if live.wait_for_exit(grace).await {
            return Ok(());
        }
    }
    live.kill().map_err(host("kill a sandbox"))?;
    match live.wait_for_exit(KILL_TIMEOUT).await {
        true => Ok(()),
        false => Err(RuntimeError::TimedOut("a sandbox's processes did not exit after SIGKILL".into())),
    }
}

/// Waits for the sandbox to exit, then records the exit status and releases its resources.
pub(super) async fn watch(context: Arc<HostContext>, sandbox: Arc<Sandbox>, live: Arc<Live>) {
    let exit = match live.reap().await {
        Ok(exit) => exit,
        Err(error) => {
            tracing::error!(%error, "cannot watch a sandbox's first process");
            Exit { code: None, out_of_memory: false, kernel_panic: false }
        }
    };
    let exit = live.run.kernel.explain_exit(&live, &sandbox.dir, exit);
    // Skip exits caused by a signal.
    if exit.code.is_some_and(|code| code > 0 && code <= 128)
        && let Some(Ok(stderr)) = live.stderr_log.as_ref().map(StderrLog::read)
        && !stderr.is_empty()
    {
        tracing::warn!(dir = %sandbox.dir.display(), ?exit, stderr, "a sandbox's first process has failed");
    }
    let last =
        LastExit { code: exit.code, out_of_memory: exit.out_of_memory, kernel_panic: exit.kernel_panic };
    let (exited, volume) = (live.clone(), sandbox.clone());
    let recorded = blocking(move || {
        exited.leave_cgroup();
        sandbox.record_exit(&exited, last).map_err(host("record a sandbox's exit"))
    });
    if let Err(error) = recorded.await {
        tracing::error!(%error, "cannot update the record of an exited sandbox");
    }
    if let Err(error) = thaw_volume_users(&volume).await {
        tracing::error!(%error, "sandboxes may stay frozen, because their volume has stopped");
    }
    if let Err(error) = reset_connections(&context, &live).await {
        tracing::warn!(%error, "connections to an exited sandbox stay open until their clients give up");
    }
    context.pool.release(live.run.slot).await;
    live.exit.send_replace(Some(exit));
}

/// The host's network stack closes the connections of an exited sandbox by itself, but the sandbox's own cannot.
async fn reset_connections(context: &HostContext, live: &Live) -> Result<(), RuntimeError> {
    if !live.run.own_network_stack {
        return Ok(());
    }
    let netns = live.handles.clone_network().map_err(host("hold a network namespace"))?;
    context.network.reset_relay(netns).await
}

/// Waits for reads of the volumes to finish and blocks new ones. Locks in a fixed order to avoid deadlock.
pub(super) async fn lock_volumes(volumes: &[Arc<Sandbox>]) -> Vec<tokio::sync::OwnedRwLockReadGuard<()>> {
    let mut volumes: Vec<&Arc<Sandbox>> = volumes.iter().collect();
    volumes.sort_by_key(|volume| &volume.dir);
    volumes.dedup_by_key(|volume| &volume.dir);
    let mut guards = Vec::with_capacity(volumes.len());
    for volume in volumes {
        guards.push(volume.quiesce_lock.clone().read_owned().await);
    }
    guards
}

pub(super) async fn discard_memory(sandbox: &Arc<Sandbox>) -> Result<(), RuntimeError> {
    if !sandbox.record().is_suspended {
        return Ok(());
    }
    let sandbox = sandbox.clone();
    blocking(move || saved_memory::discard(&sandbox).map_err(host("remove a sandbox's saved memory"))).await
}

/// Thaws the sandboxes that mount this volume.
pub(super) async fn thaw_volume_users(volume: &Sandbox) -> Result<(), RuntimeError> {
    let freeze = volume.volume_freeze().take();
    match freeze {
        None => Ok(()),
        Some(freeze) => {
            blocking(move || {
                drop(freeze);
                Ok(())
            })
            .await
        }
    }
}
