//! Operations on a sandbox's resources, and its recovery after a failure.

use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::sandbox::{Desired, Phase, Resources};
use atoll_common::clock::now_ms;
use atoll_consensus::state::region::{NodeUsage, RegionCommand};
use atoll_ops::public_state::is_recoverable;
use atoll_ops::regional::{Recover, Resize};
use atoll_ops::{OpError, SandboxView};
use tracing::info;

use crate::plane::not_found;
use crate::region::RegionHandler;

/// A disk may need a file system check before it grows. If that takes longer, the state returned is `resizing`.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(30);

impl RegionHandler {
    pub(crate) async fn resize(&self, caller: &Caller, resize: Resize) -> Result<SandboxView, OpError> {
        let Resize { sandbox, cpu, memory_gib, disk_gib } = resize;
        // The command includes unchanged fields too, so the record must be current.
        let view = self.find_latest(caller, &sandbox).await?;
        let (sandbox_id, record) = (view.sandbox_id, &view.record);
        if record.phase == Phase::Lost {
            return Err(self.unreachable(record));
        }
        let before = record.spec.resources;
        let resources = Resources {
            cpu: cpu.unwrap_or(before.cpu),
            memory_gib: memory_gib.unwrap_or(before.memory_gib),
            disk_gib: disk_gib.unwrap_or(before.disk_gib),
        };
        let resize =
            || self.propose(RegionCommand::ResizeSandbox { sandbox_id, resources, now_ms: now_ms() });
        let additional =
            NodeUsage::of(resources, record.desired).saturating_sub(NodeUsage::of(before, record.desired));
        match resize().await {
            Err(OpError::NoCapacity(_)) if self.evict_warm_on(record.placement.node_id, additional).await => {
                resize().await?;
            }
            resized => resized?,
        }
        let settled = self.wait_for(sandbox_id, RESIZE_TIMEOUT, |record| record.resize.previous.is_none());
        let view = settled.await?.ok_or_else(|| not_found(&sandbox))?;
        match &view.record.resize.failure {
            Some(reason) => Err(OpError::Conflict(format!(
                "the sandbox was not resized and keeps its previous size: {reason}"
            ))),
            None => {
                info!(%sandbox_id, ?resources, "resized");
                Ok(view)
            }
        }
    }

    /// Recovers a failed sandbox. Idempotent: a running sandbox, or a stopped one with `skip_start`, is
    /// returned unchanged.
    pub(crate) async fn recover(
        &self,
        caller: &Caller,
        Recover { sandbox, skip_start, force }: Recover,
    ) -> Result<SandboxView, OpError> {
        let view = self.find_latest(caller, &sandbox).await?;
        if force {
            for command in self.group.read(|state| state.accept_loss(view.sandbox_id, &view.record)) {
                self.propose(command).await?;
            }
        }
        let has_failed = matches!(view.record.phase, Phase::Failed { .. });
        if has_failed && !is_recoverable(&view.record) {
            return Err(OpError::Conflict(
                "the sandbox's disk is lost, so it cannot be recovered: create a new one".into(),
            ));
        }
        if !skip_start || view.record.phase == Phase::Lost {
            return self.start(caller, sandbox).await;
        }
        if !has_failed {
            return Ok(view);
        }
        self.set_desired(view.sandbox_id, Desired::Stopped).await?;
        let settled = self.wait_for(view.sandbox_id, RESIZE_TIMEOUT, |record| {
            matches!(record.phase, Phase::Stopped | Phase::Failed { .. } | Phase::Lost)
        });
        settled.await?.ok_or_else(|| not_found(&sandbox))
    }
}

/// Returns the time `minutes` from now, in milliseconds since the epoch.
pub(crate) fn expiry_after(minutes: u32) -> u64 {
    now_ms() + u64::from(minutes) * 60_000
}
