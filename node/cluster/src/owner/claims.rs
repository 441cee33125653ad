//! Confirms that a claimed warm sandbox has been reconfigured for its new user.
//!
//! Only the owner knows this. The claiming node contacts the owner while `ClaimWarm` is still being
//! committed, and the owner responds as soon as its runner has applied the new egress policy and identity.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{ClaimId, NodeId, SandboxId};
use atoll_api::trace::{SPANS, TraceParent};
use atoll_common::traces;
use atoll_consensus::group::RegionGroup;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use atoll_reconciler::{ReadyError, RunnerHandle};
use serde::{Deserialize, Serialize};
use tracing::{Instrument, info_span};

use crate::context::NodeContext;

/// Time limit for the owner to apply a claim. After that, a new sandbox is created instead.
pub const CLAIM_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_REQUEST_BYTES: usize = 1024;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ClaimRequest {
    pub sandbox_id: SandboxId,
    pub claim_id: ClaimId,
    /// Trace context of the create request, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<TraceParent>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimResponse {
    /// The sandbox has been reconfigured and is reachable.
    Granted,
    /// The claim could not be applied, for the given reason.
    Failed(String),
}

pub struct Claims {
    region: RegionGroup,
    runner: RunnerHandle,
    pub link: Arc<dyn Link>,
}

impl Claims {
    pub fn new(node: &NodeContext, runner: RunnerHandle) -> Claims {
        Claims { region: node.region.clone(), link: node.link.clone(), runner }
    }

    /// Waits up to [`CLAIM_TIMEOUT`] for confirmation from the owner, which may be this node.
    pub async fn confirm(&self, node_id: NodeId, request: ClaimRequest) -> ClaimResponse {
        if node_id == self.link.local_node() {
            return self.confirm_local(request).await;
        }
        let result: Result<ClaimResponse, _> =
            call(self.link.as_ref(), node_id, StreamHeader::Claim, &request, CLAIM_TIMEOUT).await;
        result.unwrap_or_else(|error| ClaimResponse::Failed(format!("its node was not reached: {error}")))
    }

    pub async fn serve(&self, mut stream: ByteStream) -> anyhow::Result<()> {
        let request: ClaimRequest = read_message(&mut stream, MAX_REQUEST_BYTES).await?;
        Ok(respond(&mut stream, &self.confirm_local(request).await).await?)
    }

    async fn confirm_local(&self, request: ClaimRequest) -> ClaimResponse {
        let sandbox_id = request.sandbox_id;
        let span = traces::continued(
            request.trace,
            || info_span!(target: SPANS, "claim", "otel.kind" = "server", "atoll.sandbox.id" = %sandbox_id),
        );
        let _trace_guard =
            (!span.is_disabled()).then(|| self.runner.parent_spans().register(sandbox_id, span.clone()));
        let granted =
            tokio::time::timeout(CLAIM_TIMEOUT, self.wait_until_applied(request)).instrument(span).await;
        granted.unwrap_or_else(|_| ClaimResponse::Failed("its node did not change it in time".into()))
    }

    async fn wait_until_applied(&self, request: ClaimRequest) -> ClaimResponse {
        let ClaimRequest { sandbox_id, claim_id, .. } = request;
        let mut changes = self.region.changes();
        let (generation, desired_version) = loop {
            changes.borrow_and_update();
            let claimed = self.region.read(|state| {
                let record = state.sandboxes.get(&sandbox_id)?;
                let is_claimed = record.origin.warm?.claim_id == Some(claim_id);
                is_claimed.then_some((record.placement.generation, record.desired_version))
            });
            if let Some(claimed) = claimed {
                break claimed;
            }
            if changes.changed().await.is_err() {
                return ClaimResponse::Failed("its node is stopping".into());
            }
        };
        match self.runner.wait_until_ready(sandbox_id, generation, desired_version).await {
            Ok(()) => ClaimResponse::Granted,
            Err(error @ (ReadyError::Failed(_) | ReadyError::Moved)) => {
                ClaimResponse::Failed(error.to_string())
            }
        }
    }
}
