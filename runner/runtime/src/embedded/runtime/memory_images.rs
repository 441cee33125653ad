//! Saves, copies and imports the memory of sandboxes whose kernel supports that.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;

use super::flush::flush_guest;
use super::lifecycle::lock_volumes;
use super::{EmbeddedRuntime, QUIESCE_TIMEOUT, Shared};
use crate::blocking::blocking;
use crate::capabilities::{Flush, MemoryImages, SuspendCause};
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::live::Live;
use crate::embedded::saved_memory;
use crate::image::Image;
use crate::runtime::{Incarnation, LayerTar, Runtime, RuntimeError, host};

impl Shared {
    /// Returns whether the sandbox is frozen, other than for a read of one of its volumes, which ends by itself.
    async fn stays_quiesced(&self, sandbox: &Sandbox, live: &Live) -> Result<bool, RuntimeError> {
        let volumes = self.volumes_of(sandbox).unwrap_or_default();
        let _volume_guards = tokio::time::timeout(QUIESCE_TIMEOUT, lock_volumes(&volumes)).await;
        live.is_quiesced().map_err(host("read a sandbox's cgroup state"))
    }
}

#[async_trait]
impl MemoryImages for EmbeddedRuntime {
    async fn suspend(&self, incarnation: Incarnation, cause: SuspendCause) -> Result<(), RuntimeError> {
        let (shared, sandbox) = (self.shared.clone(), self.sandbox(incarnation).await?);
        if let Some(live) = sandbox.live().filter(|live| live.run.kernel.properties().is_guest) {
            // A paused guest cannot flush for a capture. If this fails, those captures fail, but the pause does not.
            let guest = live.clone();
            let flushed =
                blocking(move || flush_guest(incarnation.sandbox_id, &guest, Flush::Required)).await;
            self.pause(incarnation).await?;
            if flushed.is_ok() {
                live.mark_flushed_for_pause();
            }
            return Ok(());
        }
        let suspending = sandbox.run_operation("a pause", |sandbox, guard| async move {
            let guard = Arc::new(guard);
            let Some(live) = sandbox.live().filter(|_| !sandbox.record().is_suspended) else {
                return Ok(sandbox.record().is_suspended);
            };
            if !live.run.kernel.properties().can_save_memory {
                return Ok(false);
            }
            if shared.stays_quiesced(&sandbox, &live).await? {
                let reason = match live.is_waiting_for_disk() {
                    true => "its node's disk is nearly full",
                    false => "gVisor cannot save a sandbox that was already frozen",
                };
                return Err(RuntimeError::MemoryKept(reason.to_owned()));
            }
            match shared.write_memory(incarnation.sandbox_id, &sandbox, &live, cause, guard.clone()).await {
                Ok(()) => Ok(true),
                Err(reason) => {
                    tracing::warn!(sandbox_id = %incarnation.sandbox_id, %reason, "a paused sandbox keeps its memory");
                    // Freeze immediately, so that nothing runs before the pause below.
                    blocking(move || live.pause().map_err(host("freeze a sandbox"))).await?;
                    Err(RuntimeError::MemoryKept(reason.to_string()))
                }
            }
        });
        match suspending.await {
            Ok(false) => self.pause(incarnation).await,
            Err(error @ RuntimeError::MemoryKept(_)) => self.pause(incarnation).await.and(Err(error)),
            written => written.map(drop),
        }
    }

    async fn memory(&self, incarnation: Incarnation) -> Result<Option<LayerTar>, RuntimeError> {
        let (context, sandbox) = (self.shared.context.clone(), self.sandbox(incarnation).await?);
        let reading = sandbox.run_operation("a read", |sandbox, guard| async move {
            let _guard = guard;
            blocking(move || saved_memory::read(&context, &sandbox).map_err(host("read a sandbox's memory")))
                .await
        });
        reading.await
    }

    async fn copy_memory(&self, incarnation: Incarnation) -> Result<Option<LayerTar>, RuntimeError> {
        let (shared, sandbox) = (self.shared.clone(), self.sandbox(incarnation).await?);
        let copying = sandbox.run_operation("a copy", |sandbox, guard| async move {
            let _guard = guard;
            let (context, task_sandbox, to_error) =
                (shared.context.clone(), sandbox.clone(), || host("copy a sandbox's memory"));
            if sandbox.record().is_suspended {
                return blocking(move || {
                    saved_memory::read_for_fork(&context, &task_sandbox).map_err(to_error())
                })
                .await;
            }
            let live = sandbox.live().ok_or(RuntimeError::NotRunning)?;
            if !live.run.kernel.properties().can_save_memory {
                return Ok(None);
            }
            if shared.stays_quiesced(&sandbox, &live).await? {
                return Err(to_error()(io::Error::other("it is paused, and its memory is not on disk")));
            }
            // Prevent a volume read from freezing the sandbox during the copy.
            let volumes = shared.volumes_of(&sandbox)?;
            let _volume_guards = lock_volumes(&volumes).await;
            saved_memory::check_network(&context, &sandbox, &live).await.map_err(to_error())?;
            blocking(move || {
                saved_memory::capture(&context, &task_sandbox, &live, &volumes).map_err(to_error())
            })
            .await
            .map(Some)
        });
        copying.await
    }

    async fn import_memory(&self, incarnation: Incarnation, memory: &Image) -> Result<(), RuntimeError> {
        let (context, sandbox) = (self.shared.context.clone(), self.sandbox(incarnation).await?);
        let memory = memory.clone();
        let importing = sandbox.run_operation("a memory import", |sandbox, guard| async move {
            let _guard = guard;
            blocking(move || saved_memory::import(&context, &sandbox, &memory)).await
        });
        importing.await
    }
}
