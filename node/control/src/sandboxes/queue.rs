//! Queues create requests until a node has capacity, if the request or its organization sets a queue timeout.

use std::time::{Duration, Instant};

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_cluster::leader::queue::placement_exclusions;
use atoll_common::clock::now_ms;
use atoll_consensus::Feature;
use atoll_consensus::place::Requirements;
use atoll_consensus::queue::{
    QUEUE_DEPTH_MAX, could_ever_fit, has_backlog, is_behind_reservation, must_yield,
};
use atoll_consensus::state::region::{NewSandbox, RegionCommand};
use atoll_ops::*;
use tokio::time::timeout;
use tracing::info;

use super::create::PLACEMENT_POLL_INTERVAL;
use crate::plane::not_found;
use crate::region::RegionHandler;

/// Maximum time to yield to queued sandboxes.
const MAX_YIELD: Duration = Duration::from_millis(1_500);

/// Why a sandbox was not placed.
pub(crate) enum PlacementError {
    /// Capacity may become available later.
    Full(OpError),
    Refused(OpError),
}

impl From<OpError> for PlacementError {
    fn from(error: OpError) -> PlacementError {
        PlacementError::Refused(error)
    }
}

impl From<PlacementError> for OpError {
    fn from(not_placed: PlacementError) -> OpError {
        let (PlacementError::Full(error) | PlacementError::Refused(error)) = not_placed;
        error
    }
}

impl RegionHandler {
    /// Returns how many minutes the request may wait for capacity, or `None` if it must not be queued.
    /// Queueing is disabled until all nodes support it.
    pub(crate) fn queue_timeout_minutes(&self, caller: &Caller, create: &CreateSandbox) -> Option<u32> {
        self.cluster.require(Feature::CreateQueue, "does not support queued creates").ok()?;
        let organization_default = || {
            self.cluster.read(|state| state.organizations.get(&caller.organization_id)?.default_queue_minutes)
        };
        // A linked sandbox must be placed with a sandbox that is running now.
        create.queue_minutes.or_else(organization_default).filter(|_| create.linked_to.is_none())
    }

    /// Gives free capacity to the queued sandboxes that have priority over a new one. Fails if the new sandbox
    /// belongs at the end of its organization's queue.
    pub(crate) async fn yield_to_queue(
        &self,
        new: &NewSandbox,
        queue_minutes: Option<u32>,
    ) -> Result<(), PlacementError> {
        if queue_minutes.is_some() && self.must_queue(new) {
            return Err(PlacementError::Full(OpError::NoCapacity(
                "earlier sandboxes are waiting for capacity".into(),
            )));
        }
        let (deadline, mut changes) = (Instant::now() + MAX_YIELD, self.group.changes());
        while self.queue_has_priority(new.organization_id) && Instant::now() < deadline {
            let _ = timeout(PLACEMENT_POLL_INTERVAL, changes.changed()).await;
        }
        Ok(())
    }

    /// Returns `false` for a sandbox that no node supports, so that placement reports the reason.
    fn must_queue(&self, new: &NewSandbox) -> bool {
        if self.group.read(|region| region.queue().next().is_none()) {
            return false;
        }
        let exclusions = placement_exclusions(&self.cluster, &self.group, &self.peers);
        self.group.read(|region| {
            let has_predecessors = has_backlog(region, new.organization_id)
                || is_behind_reservation(region, &exclusions, new.organization_id);
            has_predecessors
                && could_ever_fit(region, Requirements::from(&new.spec))
                && region.nodes.keys().any(|node_id| exclusions.can_run(node_id, &new.spec))
        })
    }

    fn queue_has_priority(&self, organization_id: OrganizationId) -> bool {
        if self.group.read(|region| region.queue().next().is_none()) {
            return false;
        }
        let (loads, exclusions) =
            (self.peers.loads(), placement_exclusions(&self.cluster, &self.group, &self.peers));
        self.group.read(|region| must_yield(region, &loads, exclusions, organization_id))
    }

    /// Queues a sandbox that could not be placed, or returns the placement error if it cannot be queued.
    pub(crate) async fn enqueue(
        &self,
        sandbox_id: SandboxId,
        snapshot_id: Option<uuid::Uuid>,
        sandbox: NewSandbox,
        queue_minutes: Option<u32>,
        not_placed: PlacementError,
    ) -> Result<SandboxView, OpError> {
        let (minutes, full) = match (queue_minutes, not_placed) {
            (Some(minutes), PlacementError::Full(full)) => (minutes, full),
            (_, not_placed) => return Err(not_placed.into()),
        };
        let needs = Requirements::from(&sandbox.spec);
        if !self.group.read(|region| could_ever_fit(region, needs)) {
            return Err(full);
        }
        let sandbox = Box::new(sandbox);
        let waiting_max = self.cluster.supports(Feature::LongQueues).then_some(QUEUE_DEPTH_MAX);
        let queue = RegionCommand::QueueSandbox {
            sandbox_id,
            snapshot_id,
            minutes,
            waiting_max,
            sandbox,
            now_ms: now_ms(),
        };
        self.propose(queue).await?;
        info!(%sandbox_id, minutes, "created; waiting for capacity");
        let view = self.wait_for(sandbox_id, Duration::ZERO, |_| true).await?;
        view.ok_or_else(|| not_found(&sandbox_id))
    }

    /// Finds a sandbox, including one that timed out in the queue, so that clients can see why it is gone.
    pub(crate) async fn find_including_timed_out(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let found = self.find_latest(caller, sandbox).await;
        let (Err(OpError::NotFound(_)), SandboxReference::Id(sandbox_id)) = (&found, sandbox) else {
            return found;
        };
        let timed_out = self.group.read(|region| {
            let record = region.timed_out(caller.organization_id, *sandbox_id)?;
            Some(self.view(*sandbox_id, record))
        });
        timed_out.map_or(found, Ok)
    }
}
