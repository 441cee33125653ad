//! Keeps sandbox names unique across regions: reserves the name, checks the other regions, creates the sandbox and
//! releases the reservation. Until every node supports [`NameClaim`], reservations are in the `cluster` group.
//!
//! A region outage must not block other regions, so a region or group that does not respond in time is
//! skipped. In that case a name can be duplicated.

use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, RequestId};
use atoll_api::sandbox::Desired;
use atoll_common::clock::now_ms;
use atoll_consensus::Feature;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterOutcome, NameReservation};
use atoll_consensus::state::region::IdempotencyKey;
use atoll_ops::regional::{self as ops, DiskOp, PeerOp, RegionOp, SandboxOp};
use atoll_ops::*;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};
use uuid::Uuid;

use super::name_reservations::NameClaim;
use crate::plane::ControlPlane;

/// Applies separately to the `cluster` group and to the regions. Allows several intercontinental round trips.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a request that has just finished to release its reservation.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);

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
        let (holder, cluster_reservations) = if self.cluster.supports(Feature::RegionalReservations) {
            (claim.acquire(&names, &others).await.inspect_err(|_| claim.release())?, None)
        } else {
            let reservations = self.reserve_all(region, caller, &names).await?;
            let holders =
                join_all(names.iter().map(|name| self.find_name_holder(&others, caller, request_id, name)));
            (holders.await.into_iter().flatten().next(), Some(reservations))
        };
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
            match cluster_reservations {
                Some(reservations) => reservations.into_iter().for_each(|id| self.release(id)),
                None => claim.release(),
            }
        }
        response
    }

    /// Reserves either all of the names or none.
    async fn reserve_all(
        &self,
        region: &RegionName,
        caller: &Caller,
        names: &[String],
    ) -> Result<Vec<Uuid>, OpError> {
        let (mut reservations, mut failure) = (Vec::new(), None);
        for result in join_all(names.iter().map(|name| self.reserve(region, caller, name))).await {
            match result {
                Ok(reservation) => reservations.extend(reservation),
                Err(error) => failure = Some(error),
            }
        }
        let Some(error) = failure else { return Ok(reservations) };
        reservations.into_iter().for_each(|id| self.release(id));
        Err(error)
    }

    /// Reserves a name. Returns `None` if the cluster does not support reservations yet.
    async fn reserve(
        &self,
        region: &RegionName,
        caller: &Caller,
        name: &str,
    ) -> Result<Option<Uuid>, OpError> {
        if !self.cluster.supports(Feature::GlobalNames) {
            return Ok(None);
        }
        let (id, started) = (Uuid::new_v4(), Instant::now());
        let reservation = NameReservation {
            organization_id: caller.organization_id,
            name: name.to_owned(),
            region: region.clone(),
            until_ms: now_ms() + OP_TIMEOUT_MS,
        };
        loop {
            let reserve =
                ClusterCommand::ReserveName { id, reservation: reservation.clone(), now_ms: now_ms() };
            match timeout(REQUEST_TIMEOUT, self.cluster.propose(reserve)).await {
                Ok(Ok(ClusterOutcome::Applied)) => return Ok(Some(id)),
                Ok(Ok(ClusterOutcome::Rejected(_))) if started.elapsed() < RELEASE_TIMEOUT => {
                    sleep(RETRY_DELAY).await
                }
                Ok(Ok(ClusterOutcome::Rejected(rejection))) => {
                    return Err(OpError::unavailable(rejection.to_string(), 1));
                }
                Ok(Err(_)) | Err(_) => {
                    warn!(name, "the cluster group did not confirm the name reservation");
                    return Ok(Some(id));
                }
            }
        }
    }

    /// Releases a reservation in the background, so that the client does not wait for it.
    fn release(&self, id: Uuid) {
        let (cluster, draining) = (self.cluster.clone(), self.records.draining.clone());
        self.tasks.spawn(async move {
            let releasing = cluster.propose(ClusterCommand::ReleaseName { id });
            if let Some(Err(error)) = draining.run_until_cancelled(releasing).await {
                debug!(%error, "cannot release a name reservation; it will expire");
            }
        });
    }

    /// Finds the sandbox with this name in any of `regions`.
    async fn find_name_holder(
        &self,
        regions: &[RegionName],
        caller: &Caller,
        request_id: &RequestId,
        name: &str,
    ) -> Option<SandboxView> {
        let requests = regions.iter().map(|region| async move {
            let get = ops::Get { sandbox: SandboxReference::Name(name.to_owned()) };
            match timeout(REQUEST_TIMEOUT, Box::pin(self.perform_in(region, caller, request_id, get.into())))
                .await
            {
                // A sandbox that timed out in the queue is still visible, but has released its name.
                Ok(Ok(response)) => {
                    ops::Get::read(response).ok().filter(|view| view.record.desired != Desired::Deleted)
                }
                Ok(Err(OpError::NotFound(_))) => None,
                Ok(Err(_)) | Err(_) => {
                    warn!(%region, name, "cannot check a region for a duplicate name");
                    None
                }
            }
        });
        join_all(requests).await.into_iter().flatten().next()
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
