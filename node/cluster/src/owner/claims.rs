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
use atoll_mesh::stream::{StreamHeader, answer, call, read_message};
use atoll_reconciler::{NotGranted, RunnerHandle};
use serde::{Deserialize, Serialize};
use tracing::{Instrument, info_span};

/// Time limit for the owner to apply a claim. After that, a new sandbox is created instead.
pub const CLAIM_DEADLINE: Duration = Duration::from_secs(3);
const CLAIM_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ClaimQuestion {
    pub sandbox_id: SandboxId,
    pub claim_id: ClaimId,
    /// Trace context of the create request, if any. Older nodes neither send nor read it.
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
    pub region: RegionGroup,
    pub runner: RunnerHandle,
    pub link: Arc<dyn Link>,
}

impl Claims {
    /// Waits up to [`CLAIM_TIMEOUT`] for confirmation from the owner, which may be this node.
    pub async fn until_granted(&self, node_id: NodeId, question: ClaimQuestion) -> ClaimResponse {
        if node_id == self.link.local_node() {
            return self.here(question).await;
        }
        let asked: Result<ClaimResponse, _> =
            call(self.link.as_ref(), node_id, StreamHeader::Claim, &question, CLAIM_DEADLINE).await;
        asked.unwrap_or_else(|error| ClaimResponse::Failed(format!("its node was not reached: {error}")))
    }

    pub async fn serve(&self, mut stream: ByteStream) -> anyhow::Result<()> {
        let question: ClaimQuestion = read_message(&mut stream, CLAIM_BYTES_MAX).await?;
        Ok(answer(&mut stream, &self.here(question).await).await?)
    }

    async fn here(&self, question: ClaimQuestion) -> ClaimResponse {
        let sandbox_id = question.sandbox_id;
        let span = traces::continued(
            question.trace,
            || info_span!(target: SPANS, "claim", "otel.kind" = "server", "atoll.sandbox.id" = %sandbox_id),
        );
        let _noted = (!span.is_disabled()).then(|| self.runner.causes().note(sandbox_id, span.clone()));
        let granted = tokio::time::timeout(CLAIM_DEADLINE, self.carried_out(question)).instrument(span).await;
        granted.unwrap_or_else(|_| ClaimResponse::Failed("its node did not change it in time".into()))
    }

    async fn carried_out(&self, question: ClaimQuestion) -> ClaimResponse {
        let ClaimQuestion { sandbox_id, claim_id, .. } = question;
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
        match self.runner.until_granted(sandbox_id, generation, desired_version).await {
            Ok(()) => ClaimResponse::Granted,
            Err(error @ (NotGranted::Failed(_) | NotGranted::Elsewhere)) => {
                ClaimResponse::Failed(error.to_string())
            }
        }
    }
}
