//! Reads the changes to a sandbox's disk.

use std::io;

use async_trait::async_trait;
use atoll_api::ids::SandboxId;
use tokio::runtime::Handle;

use super::EmbeddedRuntime;
use crate::blocking::blocking;
use crate::capabilities::{Changes, Checkpoints, Flush};
use crate::embedded::sandbox::Sandbox;
use crate::embedded::sandbox::checkpoints::write_stamp;
use crate::image::LayerFormat;
use crate::runtime::{Incarnation, RuntimeError};
use crate::sync_counter::SyncCount;

#[async_trait]
impl Checkpoints for EmbeddedRuntime {
    async fn has_changed(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        flush: Flush,
    ) -> Result<bool, RuntimeError> {
        let (shared, sandbox) = (self.shared.clone(), self.sandbox(incarnation).await?);
        blocking(move || {
            // Every capture begins with this call.
            shared.flush_guests(incarnation.sandbox_id, &sandbox, flush)?;
            shared.context.has_changed(&sandbox, since)
        })
        .await
    }

    async fn saved_syncs(
        &self,
        incarnation: Incarnation,
        mark: u64,
    ) -> Result<Option<SyncCount>, RuntimeError> {
        let sandbox = self.sandbox(incarnation).await?;
        blocking(move || Ok(sandbox.disk_activity().saved_syncs(mark))).await
    }

    async fn write_stamps(&self, disks: Vec<Incarnation>) -> Result<Vec<Option<u64>>, RuntimeError> {
        self.ensure_loaded().await?;
        let sandboxes: Vec<_> = disks.iter().map(|disk| self.sandboxes().get(disk).cloned()).collect();
        blocking(move || Ok(sandboxes.iter().map(|sandbox| write_stamp(sandbox.as_ref()?)).collect())).await
    }

    async fn sync_disk(&self, incarnation: Incarnation) -> Result<(), RuntimeError> {
        let (shared, sandbox) = (self.shared.clone(), self.sandbox(incarnation).await?);
        blocking(move || {
            shared.flush_guests(incarnation.sandbox_id, &sandbox, Flush::BestEffort)?;
            shared.context.sync_disk(&sandbox)
        })
        .await
    }

    async fn oversized_changes(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        bytes_max: u64,
    ) -> Result<Option<u64>, RuntimeError> {
        let (context, sandbox) = (self.shared.context.clone(), self.sandbox(incarnation).await?);
        blocking(move || context.oversized_changes(&sandbox, since, bytes_max)).await
    }

    async fn read_ahead(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        format: LayerFormat,
    ) -> Result<Option<Changes>, RuntimeError> {
        let (runtime, sandbox) = (self.clone(), self.sandbox(incarnation).await?);
        blocking(move || {
            let wait_for_writes = || runtime.wait_for_writes(incarnation.sandbox_id, &sandbox);
            runtime.shared.context.read_ahead(&sandbox, since, format, wait_for_writes)
        })
        .await
    }

    async fn changes(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        format: LayerFormat,
    ) -> Result<Changes, RuntimeError> {
        let sandbox = self.quiesced_sandbox(incarnation).await?;
        let context = self.shared.context.clone();
        blocking(move || context.write_changes(&sandbox, since, format)).await
    }
}

impl EmbeddedRuntime {
    /// Waits for the writes that are in progress on the disk of a sandbox or volume. Blocking.
    ///
    /// Every write ends with its system call, because the seccomp filter denies AIO and io_uring. gVisor
    /// emulates them with ordinary writes, from processes in the same cgroup, and so does virtiofsd.
    fn wait_for_writes(&self, sandbox_id: SandboxId, sandbox: &Sandbox) -> io::Result<()> {
        let _guard = sandbox.operation_lock.blocking_lock();
        if !sandbox.record().spec.kind.is_volume() {
            return sandbox.live().map_or(Ok(()), |live| live.wait_for_syscalls());
        }
        if sandbox.volume_freeze().is_some() {
            return Ok(());
        }
        let locked = Handle::current().block_on(self.lock_volume_users(sandbox_id, sandbox));
        let (_users_guard, users) = locked.map_err(io::Error::other)?;
        users.iter().try_for_each(|user| user.wait_for_syscalls())
    }
}
