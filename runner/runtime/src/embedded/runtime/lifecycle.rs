//! Starts, suspends, restores and stops one run of a sandbox.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::Signal;

use super::{Shared, host};
use crate::blocking::blocking;
use crate::embedded::context::HostContext;
use crate::embedded::kernel::{StartMode, memory};
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::embedded::sandbox::record::LastExit;
use crate::embedded::sandbox::start;
use crate::embedded::sandbox::stderr_log::StderrLog;
use crate::runtime::{Exit, Incarnation, RuntimeError};

/// Timeout for a sandbox to exit after SIGKILL, which takes a while if it has many processes.
const KILL_DEADLINE: Duration = Duration::from_secs(10);
const NO_FIREWALL: &str =
    "the rules of the sandboxes' network are not in place (`atoll doctor` says what this machine lacks)";

impl Shared {
    /// Starts a run and spawns its watcher. The caller must hold the sandbox's operation lock.
    pub(super) async fn begin(
        &self,
        sandbox: &Arc<Sandbox>,
        incarnation: Incarnation,
        mode: StartMode,
    ) -> Result<Arc<Live>, RuntimeError> {
        if !self.firewall_ready.load(Ordering::Acquire) {
            return Err(RuntimeError::Host(NO_FIREWALL.into()));
        }
        let volumes = self.volumes_of(sandbox)?;
        let _steady = steady(&volumes).await;
        let live = start::start(&self.context, sandbox, incarnation, volumes, mode).await?;
        tokio::spawn(watch(self.context.clone(), sandbox.clone(), live.clone()));
        Ok(live)
    }

    /// Saves a sandbox's memory to disk and kills the sandbox. The caller must hold its operation lock.
    pub(super) async fn write_memory(
        &self,
        sandbox: &Arc<Sandbox>,
        live: &Arc<Live>,
    ) -> Result<(), RuntimeError> {
        // Prevent a volume read from freezing the sandbox during the save.
        let volumes = self.volumes_of(sandbox)?;
        let _steady = steady(&volumes).await;
        let (context, held, running) = (self.context.clone(), sandbox.clone(), live.clone());
        blocking(move || {
            memory::write(&context, &held, &running).map_err(host("write a sandbox's memory to disk"))
        })
        .await?;
        // The saved memory is now authoritative, even if the kill fails. See `HostContext::find_sandboxes`.
        if let Err(error) = end(sandbox, Duration::ZERO).await {
            tracing::error!(%error, "the memory of a suspended sandbox is not free yet");
        }
        Ok(())
    }

    /// Restores a sandbox from its saved memory. The caller must hold its operation lock.
    pub(super) async fn wake(
        &self,
        sandbox: &Arc<Sandbox>,
        incarnation: Incarnation,
    ) -> Result<(), RuntimeError> {
        // The process that saved the memory may still be exiting.
        end(sandbox, Duration::ZERO).await?;
        let (context, held) = (self.context.clone(), sandbox.clone());
        let obstacle = blocking(move || memory::restore_obstacle(&context, &held));
        let lost = match obstacle.await? {
            Some(reason) => reason,
            None => {
                // A failure here is a host problem, so keep the memory for a retry.
                let live = self.begin(sandbox, incarnation, StartMode::Restore).await?;
                if memory::is_awake(&self.context, &live).await {
                    return forget(sandbox).await;
                }
                end(sandbox, Duration::ZERO).await?;
                "gVisor could not read it back".to_owned()
            }
        };
        forget(sandbox).await?;
        Err(RuntimeError::MemoryLost(lost))
    }
}

pub(super) async fn end(sandbox: &Sandbox, grace: Duration) -> Result<(), RuntimeError> {
    let Some(live) = sandbox.live() else { return Ok(()) };
    // A paused guest cannot shut down gracefully.
    let grace = if live.holds_programs() { Duration::ZERO } else { grace };
    if grace.is_zero() {
        // Kill before thawing. The sandbox may have failed over to another node and must not run here, even
        // briefly.
        live.cgroup.kill().map_err(host("kill a sandbox"))?;
    }
    // Frozen processes do not handle SIGTERM, and in cgroup v1 not even SIGKILL.
    match live.cgroup.thaw() {
        // The sandbox has already exited, and `watch` has removed its cgroup.
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        thawed => thawed.map_err(host("thaw a sandbox"))?,
    }
    if !grace.is_zero() {
        let asked = live.clone();
        blocking(move || {
            asked.run.kernel.terminate(&asked);
            Ok(())
        })
        .await?;
        if live.ended_within(grace).await {
            return Ok(());
        }
    }
    live.signal(Signal::KILL);
    match live.ended_within(KILL_DEADLINE).await {
        true => Ok(()),
        false => Err(RuntimeError::TimedOut("a sandbox's processes did not exit after SIGKILL".into())),
    }
}

/// Waits for the sandbox to exit, then records the exit status and releases its resources.
pub(super) async fn watch(context: Arc<HostContext>, sandbox: Arc<Sandbox>, live: Arc<Live>) {
    let exit = match live.process_end().await {
        Ok(exit) => exit,
        Err(error) => {
            tracing::error!(%error, "cannot watch a sandbox's first process");
            Exit { code: None, out_of_memory: false }
        }
    };
    // Skip exits caused by a signal.
    if exit.code.is_some_and(|code| code > 0 && code <= 128)
        && let Some(Ok(words)) = live.stderr_log.as_ref().map(StderrLog::read)
        && !words.is_empty()
    {
        tracing::warn!(dir = %sandbox.dir.display(), ?exit, words, "a sandbox's first process has failed");
    }
    let last = LastExit { code: exit.code, out_of_memory: exit.out_of_memory };
    let (ended, volume) = (live.clone(), sandbox.clone());
    let noted =
        blocking(move || sandbox.has_ended(&ended, last).map_err(host("record a sandbox's exit")));
    if let Err(error) = noted.await {
        tracing::error!(%error, "cannot update the record of an exited sandbox");
    }
    if let Err(error) = release(&volume).await {
        tracing::error!(%error, "sandboxes may stay frozen, because their volume has stopped");
    }
    context.pool.release(live.run.slot).await;
    live.ended.send_replace(Some(exit));
}

/// Waits for reads of the volumes to finish and blocks new ones. Locks in a fixed order to avoid deadlock.
pub(super) async fn steady(volumes: &[Arc<Sandbox>]) -> Vec<tokio::sync::OwnedRwLockReadGuard<()>> {
    let mut volumes: Vec<&Arc<Sandbox>> = volumes.iter().collect();
    volumes.sort_by_key(|volume| &volume.dir);
    volumes.dedup_by_key(|volume| &volume.dir);
    let mut steady = Vec::with_capacity(volumes.len());
    for volume in volumes {
        steady.push(volume.steady.clone().read_owned().await);
    }
    steady
}

pub(super) async fn forget(sandbox: &Arc<Sandbox>) -> Result<(), RuntimeError> {
    if !sandbox.record().is_suspended {
        return Ok(());
    }
    let sandbox = sandbox.clone();
    blocking(move || memory::forget(&sandbox).map_err(host("remove a sandbox's saved memory"))).await
}

/// Thaws the sandboxes that mount this volume.
pub(super) async fn release(volume: &Sandbox) -> Result<(), RuntimeError> {
    let holding = volume.holding().take();
    match holding {
        None => Ok(()),
        Some(holding) => {
            blocking(move || {
                drop(holding);
                Ok(())
            })
            .await
        }
    }
}
