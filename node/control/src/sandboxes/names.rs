//! Keeps sandbox names unique across regions: reserves the name, checks the other regions, creates the sandbox and
//! releases the reservation.
//!
//! A region outage must not block other regions, so a region that does not respond in time is
//! skipped. In that case a name can be duplicated.

use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, RequestId};
use atoll_consensus::state::region::IdempotencyKey;
use atoll_ops::regional::{self as ops, DiskOp, PeerOp, RegionOp, SandboxOp};
use atoll_ops::*;
use uuid::Uuid;

use super::name_reservations::NameClaim;
use crate::plane::ControlPlane;

impl ControlPlane {
    /// Executes an operation in a region, unless it would create a sandbox whose name is taken in another
    /// region.
    pub(crate) async fn perform_with_unique_name(
        &self,
        region: &RegionName,
        caller: &Caller,
        request_id: &RequestId,
        op: RegionOp,
    ) -> Result<OpResponse, OpError> {
        let others: Vec<RegionName> = self.cluster.read(|state| {
            let has_nodes = |other: &&RegionName| state.nodes.values().any(|node| node.region == **other);
            state.regions.keys().filter(|other| *other != region).filter(has_nodes).cloned().collect()
        });
        let (names, request) = new_names(&op);
        if names.is_empty() || others.is_empty() || self.settings.current().config.names_per_region {
            return Box::pin(self.perform_in(region, caller, request_id, op)).await;
        }
        let claim = NameClaim { plane: self, caller, request_id, region, id: Uuid::new_v4() };
        let holder = claim.acquire(&names, &others).await.inspect_err(|_| claim.release())?;
        let is_retry = |view: &SandboxView| {
            request
                .zip(view.record.origin.request)
                .is_some_and(|(current, original)| current.key == original.key)
        };
        let region = match holder {
            None => Ok(region.clone()),
            Some(view) if is_retry(&view) => Ok(view.region),
            Some(view) => Err(OpError::Conflict(format!(
                "a sandbox named {} already exists in region {}",
                view.record.name, view.region
            ))),
        };
        let response = match region {
            Ok(region) => Box::pin(self.perform_in(&region, caller, request_id, op)).await,
            Err(taken) => Err(taken),
        };
        let outcome_unknown = matches!(response, Err(OpError::Unavailable { .. } | OpError::TimedOut(_)));
        if !outcome_unknown {
            claim.release();
        }
        response
    }
}

/// Returns the names that an operation gives to new sandboxes, and its idempotency key.
fn new_names(op: &RegionOp) -> (Vec<String>, Option<IdempotencyKey>) {
    match op {
        RegionOp::Sandbox(SandboxOp::Create(ops::Create(create))) => {
            (Vec::from_iter(create.name.clone()), create.request)
        }
        RegionOp::Disk(DiskOp::Fork(fork)) => (Vec::from_iter(fork.name.clone()), fork.request),
        RegionOp::Peer(PeerOp::ImportFork(fork)) => (Vec::from_iter(fork.name.clone()), fork.request),
        // A batch stays in its parent's region, so a sandbox elsewhere is never from an earlier attempt.
        RegionOp::Disk(DiskOp::ForkMany(batch)) => (batch.names.clone(), None),
        _ => (Vec::new(), None),
    }
}
