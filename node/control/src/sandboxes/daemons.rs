//! Requests that the control plane sends to the daemons of sandboxes.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::{Caller, Credential, SandboxFacts, Target, authorize};
use atoll_api::ids::RequestId;
use atoll_common::clock::now_ms;
use atoll_daemon_client::{Limits, Request};
use atoll_mesh::dial::{ByteStream, Dial, DialError, IdleTimer};
use atoll_ops::{Metrics, OpError, SandboxReference};

use crate::plane::not_found;
use crate::records::Records;

const METRICS_LIMITS: Limits = Limits { timeout: Duration::from_secs(5), body_bytes_max: 128 * 1024 };
const LOG_LIMITS: Limits = Limits { timeout: Duration::from_secs(10), body_bytes_max: 4 * 1024 * 1024 };
/// An unresponsive daemon seldom recovers by itself, so clients should not retry soon.
const UNRESPONSIVE_RETRY_AFTER_S: u32 = 30;

/// Connects to the daemon of any sandbox in the region.
#[derive(Clone)]
pub(crate) struct Daemons {
    records: Arc<Records>,
    dial: Arc<dyn Dial>,
}

impl Daemons {
    pub(crate) fn new(records: Arc<Records>, dial: Arc<dyn Dial>) -> Daemons {
        Daemons { records, dial }
    }

    /// Records activity. Also opens a connection, because only that resets the idle timer on the owner.
    pub(crate) async fn touch(&self, caller: &Caller, sandbox: SandboxReference) -> Result<(), OpError> {
        let view = self.records.find_latest(caller, &sandbox).await?;
        self.records.activity.touch_and_broadcast(view.sandbox_id).await;
        if view.record.is_unresponsive() {
            // The owner would refuse the connection, and learns of the activity from the broadcast.
            return Ok(());
        }
        self.dial_daemon(caller, &view.record.facts_of(view.sandbox_id), IdleTimer::Reset).await.map(drop)
    }

    /// Connects to the sandbox's daemon; `None` if the sandbox is not running.
    pub(crate) async fn dial_daemon(
        &self,
        caller: &Caller,
        facts: &SandboxFacts,
        idle_timer: IdleTimer,
    ) -> Result<Option<ByteStream>, OpError> {
        let credential = Credential::Caller(caller.clone());
        let authorized = authorize(&credential, facts, Target::Daemon, now_ms())
            .map_err(|_| not_found(&facts.sandbox_id))?;
        match self.dial.dial(&authorized, &RequestId::from_random(rand::random()), idle_timer).await {
            Ok(stream) => Ok(Some(stream)),
            Err(DialError::NotRunning { .. } | DialError::Starting) => Ok(None),
            Err(DialError::NodeLost) => Err(OpError::node_lost("and cannot be reached; try again later")),
            Err(error @ DialError::Unresponsive) => {
                Err(OpError::unavailable(error.to_string(), UNRESPONSIVE_RETRY_AFTER_S))
            }
            Err(error) => Err(OpError::unavailable(error.to_string(), 1)),
        }
    }

    pub(crate) async fn metrics(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<Metrics, OpError> {
        let view = self.records.find_latest(caller, sandbox).await?;
        self.metrics_at("/system/metrics?history", caller, &view.record.facts_of(view.sandbox_id)).await
    }

    /// Returns the current metrics, without history.
    pub(crate) async fn current_metrics(
        &self,
        caller: &Caller,
        facts: &SandboxFacts,
    ) -> Result<Metrics, OpError> {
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
        let body = Request::get(path, METRICS_LIMITS).text(Box::new(stream)).await;
        body.map(|body| Metrics(Some(body)))
            .map_err(|error| OpError::unavailable(format!("cannot read the sandbox's metrics: {error}"), 1))
    }

    /// Returns the entrypoint's log. A long log is truncated at the end to fit in a response between nodes.
    pub(crate) async fn entrypoint_logs(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<Metrics, OpError> {
        let view = self.records.find_latest(caller, sandbox).await?;
        let facts = view.record.facts_of(view.sandbox_id);
        let Some(stream) = self.dial_daemon(caller, &facts, IdleTimer::Ignore).await? else {
            return Ok(Metrics(None));
        };
        let body = Request::get("/process/session/entrypoint/logs", LOG_LIMITS)
            .truncating()
            .text(Box::new(stream))
            .await;
        body.map(|body| Metrics(Some(body)))
            .map_err(|error| OpError::unavailable(format!("cannot read the entrypoint's log: {error}"), 1))
    }
}
