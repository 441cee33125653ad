//! Operations on a sandbox's resources, metrics and lifetime, and its recovery after a failure.

use std::time::Duration;

use atoll_api::access::{Caller, SandboxFacts};
use atoll_api::sandbox::{Desired, Phase, Resources};
use atoll_common::clock::now_ms;
use atoll_consensus::Feature;
use atoll_consensus::state::region::{NodeUsage, RegionCommand};
use atoll_mesh::dial::{ByteStream, IdleTimer};
use atoll_ops::public_state::is_recoverable;
use atoll_ops::regional::Resize;
use atoll_ops::{Metrics, OpError, SandboxReference, SandboxView};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tracing::info;

use crate::plane::not_found;
use crate::region::RegionHandler;

/// A disk may need a file system check before it grows. If that takes longer, the state returned is `resizing`.
const RESIZED_DEADLINE: Duration = Duration::from_secs(30);
const METRICS_DEADLINE: Duration = Duration::from_secs(5);
const METRICS_BYTES_MAX: u64 = 128 * 1024;
const LOG_BYTES_MAX: u64 = 4 * 1024 * 1024;
const LOG_DEADLINE: Duration = Duration::from_secs(10);

impl RegionHandler {
    pub(crate) fn all_know_resizing(&self) -> Result<(), OpError> {
        Ok(self.cluster.require(Feature::Resizing, "does not support resizing or TTLs")?)
    }

    pub(crate) async fn resize(&self, caller: &Caller, resize: Resize) -> Result<SandboxView, OpError> {
        self.all_know_resizing()?;
        let Resize { sandbox, cpu, memory_gib, disk_gib } = resize;
        // The command includes unchanged fields too, so the record must be current.
        let view = self.found(caller, &sandbox).await?;
        let (sandbox_id, record) = (view.sandbox_id, &view.record);
        if record.phase == Phase::Lost {
            return Err(OpError::Unavailable {
                message: "the sandbox's node cannot be reached; it can be resized when the node is back"
                    .into(),
                retry_after_s: 5,
            });
        }
        let before = record.spec.resources;
        let resources = Resources {
            cpu: cpu.unwrap_or(before.cpu),
            memory_gib: memory_gib.unwrap_or(before.memory_gib),
            disk_gib: disk_gib.unwrap_or(before.disk_gib),
        };
        let resize =
            || self.propose(RegionCommand::ResizeSandbox { sandbox_id, resources, now_ms: now_ms() });
        let more = NodeUsage::of(resources, record.desired).less(NodeUsage::of(before, record.desired));
        match resize().await {
            Err(OpError::NoRoom(_)) if self.room_of_members_on(record.placement.node_id, more).await => {
                resize().await?;
            }
            resized => resized?,
        }
        let settled = self.settled(sandbox_id, RESIZED_DEADLINE, |record| record.resize.previous.is_none());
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
        let view = self.found(caller, &sandbox).await?;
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
        let settled = self.settled(view.sandbox_id, RESIZED_DEADLINE, |record| {
            matches!(record.phase, Phase::Stopped | Phase::Failed { .. } | Phase::Lost)
        });
        settled.await?.ok_or_else(|| not_found(&sandbox))
    }

    pub(crate) async fn metrics(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<Metrics, OpError> {
        let view = self.found(caller, sandbox).await?;
        self.metrics_at("/system/metrics?history", caller, &view.record.facts_of(view.sandbox_id)).await
    }

    /// Returns the current metrics, without history.
    pub async fn metrics_of(&self, caller: &Caller, facts: &SandboxFacts) -> Result<Metrics, OpError> {
        self.metrics_at("/system/metrics", caller, facts).await
    }

    async fn metrics_at(
        &self,
        path: &str,
        caller: &Caller,
        facts: &SandboxFacts,
    ) -> Result<Metrics, OpError> {
        let Some(stream) = self.daemon(caller, facts, IdleTimer::Ignore).await? else {
            return Ok(Metrics(None));
        };
        let unavailable = |message: String| OpError::Unavailable { message, retry_after_s: 1 };
        let asked = ask_daemon(stream, path, METRICS_BYTES_MAX);
        match tokio::time::timeout(METRICS_DEADLINE, asked).await {
            Ok(Ok(said)) => Ok(Metrics(Some(said))),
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
        let view = self.found(caller, sandbox).await?;
        let facts = view.record.facts_of(view.sandbox_id);
        let Some(stream) = self.daemon(caller, &facts, IdleTimer::Ignore).await? else {
            return Ok(Metrics(None));
        };
        let asked = ask_daemon(stream, "/process/session/entrypoint/logs", LOG_BYTES_MAX);
        let said = tokio::time::timeout(LOG_DEADLINE, asked).await;
        let said = said.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
        said.map(|said| Metrics(Some(said))).map_err(|error| OpError::Unavailable {
            message: format!("cannot read the log from the sandbox's daemon: {error}"),
            retry_after_s: 1,
        })
    }

    pub(crate) async fn set_ttl(
        &self,
        caller: &Caller,
        sandbox: SandboxReference,
        minutes: u32,
    ) -> Result<SandboxView, OpError> {
        self.all_know_resizing()?;
        let destroy_at_ms = (minutes > 0).then(|| ends_after(minutes));
        self.change(caller, sandbox, |sandbox_id, _| RegionCommand::SetDestroyAt {
            sandbox_id,
            destroy_at_ms,
            now_ms: now_ms(),
        })
        .await
    }
}

/// Sends a GET request to the daemon and returns the body. Intended for small responses.
async fn ask_daemon(mut stream: ByteStream, path: &str, bytes_max: u64) -> std::io::Result<String> {
    // HTTP/1.0 avoids chunked transfer encoding.
    let request = format!("GET {path} HTTP/1.0\r\nHost: daemon\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(bytes_max).read_to_end(&mut answer).await?;
    let answer = String::from_utf8_lossy(&answer);
    match answer.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1") && head[8..].starts_with(" 200") => {
            Ok(body.to_owned())
        }
        _ => Err(std::io::Error::other(answer.lines().next().unwrap_or("no answer").to_owned())),
    }
}

/// Returns the time `minutes` from now, in milliseconds since the epoch.
pub(crate) fn ends_after(minutes: u32) -> u64 {
    now_ms() + u64::from(minutes) * 60_000
}
