//! Operations on a sandbox's resources, metrics and lifetime, and its recovery after a failure.

use std::time::Duration;

use atoll_api::access::{Caller, SandboxFacts};
use atoll_api::sandbox::{Desired, Phase, Resources};
use atoll_cluster::routing::daemon_client::daemon_get;
use atoll_common::clock::now_ms;
use atoll_consensus::Feature;
use atoll_consensus::state::region::{NodeUsage, RegionCommand};
use atoll_mesh::dial::IdleTimer;
use atoll_ops::public_state::is_recoverable;
use atoll_ops::regional::{Resize, SetTimeout};
use atoll_ops::{Metrics, OpError, SandboxReference, SandboxView};
use tracing::info;

use crate::plane::not_found;
use crate::region::RegionHandler;

/// A disk may need a file system check before it grows. If that takes longer, the state returned is `resizing`.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(30);
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_METRICS_BYTES: u64 = 128 * 1024;
const MAX_LOG_BYTES: u64 = 4 * 1024 * 1024;
const LOG_TIMEOUT: Duration = Duration::from_secs(10);

impl RegionHandler {
    pub(crate) fn require_resizing(&self) -> Result<(), OpError> {
        Ok(self.cluster.require(Feature::Resizing, "does not support resizing or TTLs")?)
    }

    pub(crate) async fn resize(&self, caller: &Caller, resize: Resize) -> Result<SandboxView, OpError> {
        self.require_resizing()?;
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
            Some(reason) => {
                Err(OpError::Conflict(format!("the sandbox was not resized and is as before: {reason}")))
            }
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
        sandbox: SandboxReference,
        skip_start: bool,
    ) -> Result<SandboxView, OpError> {
        let view = self.find_latest(caller, &sandbox).await?;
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

    pub(crate) async fn metrics(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<Metrics, OpError> {
        let view = self.find_latest(caller, sandbox).await?;
        self.metrics_at("/system/metrics?history", caller, &view.record.facts_of(view.sandbox_id)).await
    }

    /// Returns the current metrics, without history.
    pub async fn current_metrics(&self, caller: &Caller, facts: &SandboxFacts) -> Result<Metrics, OpError> {
        self.metrics_at("/system/metrics", caller, facts).await
    }

    async fn metrics_at(
        &self,
        path: &str,
        caller: &Caller,
        facts: &SandboxFacts,
    ) -> Result<Metrics, OpError> {
        let Some(stream) = self.dial_daemon(caller, facts, IdleTimer::Ignore).await? else {
            return Ok(Metrics(None));
        };
        let unavailable = |message: String| OpError::Unavailable { message, retry_after_s: 1 };
        let request = daemon_get(stream, path, MAX_METRICS_BYTES);
        match tokio::time::timeout(METRICS_TIMEOUT, request).await {
            Ok(Ok(body)) => Ok(Metrics(Some(body))),
            Ok(Err(error)) => {
                Err(unavailable(format!("cannot read metrics from the sandbox's daemon: {error}")))
            }
            Err(_) => Err(unavailable("timed out reading metrics from the sandbox's daemon".into())),
        }
    }

    /// Returns the entrypoint's log. A long log is truncated at the end to fit in a response between nodes.
    pub(crate) async fn entrypoint_logs(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<Metrics, OpError> {
        let view = self.find_latest(caller, sandbox).await?;
        let facts = view.record.facts_of(view.sandbox_id);
        let Some(stream) = self.dial_daemon(caller, &facts, IdleTimer::Ignore).await? else {
            return Ok(Metrics(None));
        };
        let request = daemon_get(stream, "/process/session/entrypoint/logs", MAX_LOG_BYTES);
        let body = tokio::time::timeout(LOG_TIMEOUT, request).await;
        let body = body.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
        body.map(|body| Metrics(Some(body))).map_err(|error| OpError::Unavailable {
            message: format!("cannot read the log from the sandbox's daemon: {error}"),
            retry_after_s: 1,
        })
    }

    pub(crate) async fn set_timeout(&self, caller: &Caller, set: SetTimeout) -> Result<SandboxView, OpError> {
        let SetTimeout { sandbox, change } = set;
        let view = self.find_for_update(caller, &sandbox).await?;
        let sandbox_id = view.sandbox_id;
        self.propose(RegionCommand::SetTimeout { sandbox_id, change, now_ms: now_ms() }).await?;
        // The leader may already have enforced a short timeout.
        Ok(self.find(caller, &sandbox_id.into()).unwrap_or_else(|_| self.deleted(caller, view)))
    }

    pub(crate) async fn set_ttl(
        &self,
        caller: &Caller,
        sandbox: SandboxReference,
        minutes: u32,
    ) -> Result<SandboxView, OpError> {
        self.require_resizing()?;
        let destroy_at_ms = (minutes > 0).then(|| expiry_after(minutes));
        self.update_record(caller, sandbox, |sandbox_id, _| RegionCommand::SetDestroyAt {
            sandbox_id,
            destroy_at_ms,
            now_ms: now_ms(),
        })
        .await
    }
}

/// Returns the time `minutes` from now, in milliseconds since the epoch.
pub(crate) fn expiry_after(minutes: u32) -> u64 {
    now_ms() + u64::from(minutes) * 60_000
}
