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

/// How long a sandbox may take to end after SIGKILL. With many processes the kernel needs a moment.
const KILL_DEADLINE: Duration = Duration::from_secs(10);
const NO_FIREWALL: &str =
    "the rules of the sandboxes' network are not in place (`atoll doctor` says what this machine lacks)";

impl Shared {
    /// The caller must hold the sandbox's operation lock.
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

    /// Writes a sandbox's memory to disk and ends it. The caller must hold its operation lock.
    pub(super) async fn write_memory(
        &self,
        sandbox: &Arc<Sandbox>,
        live: &Arc<Live>,
    ) -> Result<(), RuntimeError> {
        // No volume that it mounts is to be read meanwhile, for which it would be frozen.
        let volumes = self.volumes_of(sandbox)?;
        let _steady = steady(&volumes).await;
        let (context, held, running) = (self.context.clone(), sandbox.clone(), live.clone());
        blocking(move || {
            memory::write(&context, &held, &running).map_err(host("write a sandbox's memory to disk"))
        })
        .await?;
        // From here on, what is on disk counts, even if ending it fails: see `Home::find_sandboxes`.
        if let Err(error) = end(sandbox, Duration::ZERO).await {
            tracing::error!(%error, "the memory of a suspended sandbox is not free yet");
        }
        Ok(())
    }

    /// Goes on from the memory on disk. The caller must hold the sandbox's operation lock.
    pub(super) async fn wake(
        &self,
        sandbox: &Arc<Sandbox>,
        incarnation: Incarnation,
    ) -> Result<(), RuntimeError> {
        // What has written it may still be ending.
        end(sandbox, Duration::ZERO).await?;
        let (context, held) = (self.context.clone(), sandbox.clone());
        let obstacle = blocking(move || memory::restore_obstacle(&context, &held));
        let lost = match obstacle.await? {
            Some(reason) => reason,
            None => {
                // If this fails, the host lacks something, and the next attempt may find it.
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
    // Programs that are held cannot do anything before they end.
    let grace = if live.holds_programs() { Duration::ZERO } else { grace };
    if grace.is_zero() {
        // Before it is thawed: it may run on another node by now, and must not go on here for even a moment.
        live.cgroup.kill().map_err(host("kill a sandbox"))?;
    }
    // Frozen processes do not handle SIGTERM, and in cgroup v1 not even SIGKILL.
    match live.cgroup.thaw() {
        // The sandbox has already ended, and `watch` has removed its cgroup.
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
        false => Err(RuntimeError::TimedOut("the kernel does not end a sandbox's processes".into())),
    }
}

/// Waits until the sandbox has ended, then records how it ended and releases what it held.
pub(super) async fn watch(context: Arc<HostContext>, sandbox: Arc<Sandbox>, live: Arc<Live>) {
    let exit = match live.process_end().await {
        Ok(exit) => exit,
        Err(error) => {
            tracing::error!(%error, "cannot watch a sandbox's first process");
            Exit { code: None, out_of_memory: false }
        }
    };
    // Not when somebody has ended it.
    if exit.code.is_some_and(|code| code > 0 && code <= 128)
        && let Some(Ok(words)) = live.stderr_log.as_ref().map(StderrLog::read)
        && !words.is_empty()
    {
        tracing::warn!(dir = %sandbox.dir.display(), ?exit, words, "a sandbox's first process has failed");
    }
    let last = LastExit { code: exit.code, out_of_memory: exit.out_of_memory };
    let (ended, volume) = (live.clone(), sandbox.clone());
    let noted =
        blocking(move || sandbox.has_ended(&ended, last).map_err(host("note that a sandbox has ended")));
    if let Err(error) = noted.await {
        tracing::error!(%error, "the record of a sandbox that has ended is out of date");
    }
    if let Err(error) = release(&volume).await {
        tracing::error!(%error, "sandboxes may stay frozen, because their volume has stopped");
    }
    context.pool.release(live.run.slot).await;
    live.ended.send_replace(Some(exit));
}

/// Waits until none of the volumes is being read, and keeps them from it. In the same order for everybody, or two would wait for each other.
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

/// Lets those that mount this volume go on.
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
