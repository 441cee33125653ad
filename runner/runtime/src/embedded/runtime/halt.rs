//! Saves and stops all sandboxes before the machine shuts down: files first, and then memory while time remains.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::runner::RunnerEgress;
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, timeout_at};

use super::lifecycle::thaw_volume_users;
use super::{EmbeddedRuntime, TEARDOWN_CONCURRENCY};
use crate::blocking::blocking;
use crate::capabilities::{MemoryImages, SuspendCause, UploadScope};
use crate::embedded::sandbox::Sandbox;
use crate::embedded::storage::disk::fs_dir;
use crate::runtime::{HaltMode, Incarnation, Runtime, RuntimeError, host};

/// The time that saving memory leaves for stopping the other sandboxes, unless that is more than half of all the time.
const STOP_RESERVE: Duration = Duration::from_secs(15);
/// Saves are limited by the disk. With a few at a time, most are complete if the time runs out.
const SUSPEND_CONCURRENCY: usize = 4;
const STOP_GRACE_MS: u64 = 5_000;
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);

type Running = (Incarnation, Arc<Sandbox>);

impl EmbeddedRuntime {
    pub(super) async fn halt_all(&self, mode: HaltMode, timeout: Duration) -> Result<(), RuntimeError> {
        let deadline = Instant::now() + timeout;
        self.ensure_loaded().await?;
        self.shared.shutdown.cancel();
        let running: Vec<Running> =
            self.shared.all().iter().filter(|(_, sandbox)| sandbox.live().is_some()).cloned().collect();

        for_each(&running, TEARDOWN_CONCURRENCY, "sync", |(_, sandbox)| sync_disk(sandbox)).await;
        for_each(&running, TEARDOWN_CONCURRENCY, "isolate", |each| self.isolate_if_frozen(each)).await;
        for (_, sandbox) in &running {
            thaw_volume_users(sandbox).await?;
        }
        if mode == HaltMode::Suspend {
            let suspends =
                for_each(&running, SUSPEND_CONCURRENCY, "suspend", |each| self.suspend_if_possible(each));
            if timeout_at(deadline - STOP_RESERVE.min(timeout / 2), suspends).await.is_err() {
                tracing::warn!(
                    "the memory of some sandboxes was not saved within runtime.shutdown_timeout_s"
                );
            }
        }
        for_each(&running, TEARDOWN_CONCURRENCY, "stop", |each| self.stop_unless_suspended(each)).await;
        for_each(&running, TEARDOWN_CONCURRENCY, "sync", |(_, sandbox)| sync_disk(sandbox)).await;
        let upload_timeout = UPLOAD_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
        match self.wait_for_buckets(&UploadScope::All, upload_timeout).await {
            Ok(pending) if pending.is_empty() => {}
            pending => tracing::warn!(?pending, "some files may reach their buckets only at the next mount"),
        }

        self.shared.standby.close().await;
        let suspended = running.iter().filter(|(_, sandbox)| sandbox.record().is_suspended).count();
        tracing::info!(suspended, stopped = running.len() - suspended, "halted all sandboxes");
        Ok(())
    }

    /// A frozen sandbox must run for a moment to be saved or stopped. It may be fenced and already run on another
    /// node, so nothing that it does may leave this machine. If that cannot be ensured, it is killed.
    async fn isolate_if_frozen(&self, (incarnation, sandbox): Running) -> Result<(), RuntimeError> {
        let (record, live) = (sandbox.record(), sandbox.live());
        let Some(live) = live.filter(|live| !record.is_suspended && live.is_quiesced().unwrap_or(true))
        else {
            return Ok(());
        };
        let blocked = RunnerEgress { block_all: true, ..RunnerEgress::default() };
        let is_isolated = record.spec.buckets.iter().all(|bucket| bucket.mount.read_only)
            && self.shared.context.network.set_egress(live.run.slot, &blocked).await.is_ok();
        if is_isolated { Ok(()) } else { self.stop(incarnation, 0).await }
    }

    async fn suspend_if_possible(&self, (incarnation, sandbox): Running) -> Result<(), RuntimeError> {
        let record = sandbox.record();
        let has_user_processes =
            !record.is_suspended && !incarnation.is_build() && !record.spec.kind.is_volume();
        if has_user_processes
            && sandbox.live().is_some_and(|live| live.run.kernel.properties().can_save_memory)
        {
            self.resume(incarnation).await?;
            self.suspend(incarnation, SuspendCause::Evacuation).await?;
        }
        Ok(())
    }

    async fn stop_unless_suspended(&self, (incarnation, sandbox): Running) -> Result<(), RuntimeError> {
        if sandbox.record().is_suspended {
            // The suspend holds this lock until it has released the sandbox's network.
            drop(sandbox.operation_lock.lock().await);
            return Ok(());
        }
        self.stop(incarnation, STOP_GRACE_MS).await
    }
}

/// Performs a step for every sandbox. A failure must not keep the other sandboxes from being saved.
async fn for_each<F: Future<Output = Result<(), RuntimeError>>>(
    sandboxes: &[Running],
    concurrency: usize,
    action: &str,
    step: impl Fn(Running) -> F,
) {
    let steps: Vec<_> = sandboxes.iter().map(|each| (each.0.sandbox_id, step(each.clone()))).collect();
    stream::iter(steps)
        .for_each_concurrent(concurrency, |(sandbox_id, step)| async move {
            if let Err(error) = step.await {
                tracing::warn!(%sandbox_id, %error, "cannot {action} a sandbox before the shutdown");
            }
        })
        .await;
}

async fn sync_disk(sandbox: Arc<Sandbox>) -> Result<(), RuntimeError> {
    let sync = move || -> std::io::Result<()> { Ok(rustix::fs::syncfs(File::open(fs_dir(&sandbox.dir))?)?) };
    blocking(move || sync().map_err(host("sync a sandbox's disk"))).await
}
