//! Finds the disk of a sandbox: on its owner, or in the replicas of an image if it has no owner.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::NodeId;
use atoll_api::sandbox::Phase;
use atoll_consensus::capture::{NO_REPLICA, Replicas};
use atoll_consensus::state::region::{ForkSource, SandboxRecord, SavedDisk};
use atoll_images::store::Reference;
use atoll_ops::{OpError, SandboxReference, SandboxView};
use tokio::time::{Instant, timeout_at};

use crate::region::RegionHandler;

/// Longer than the default `timing.node_down_after_ms`, and short enough to leave time for the operation itself.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(9);

pub(super) enum DiskSource {
    /// The owner must capture the disk.
    Owner,
    /// The sandbox is archived, or had stopped before its node was lost.
    Image(SavedDisk),
}

impl RegionHandler {
    /// Finds a sandbox, and fails if only a lost node has the current contents of its disk.
    pub(super) async fn find_disk(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<(SandboxView, DiskSource), OpError> {
        let view = self.find_after_departure(caller, sandbox).await?;
        let record = &view.record;
        let image = match record.phase {
            Phase::Archived => record.restore_point().cloned(),
            Phase::Lost => {
                let image = self.group.read(|state| state.disk_without_owner(record));
                Some(image.ok_or_else(|| self.unreachable(record))?)
            }
            _ => None,
        };
        Ok((view, image.map_or(DiskSource::Owner, DiskSource::Image)))
    }

    /// Finds a sandbox. If its node has just left the cluster, first waits until the region has given up on that node,
    /// which takes as long as the detection of a failure.
    pub(super) async fn find_after_departure(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let view = self.find_latest(caller, sandbox).await?;
        let owner = view.record.placement.node_id;
        if !view.record.has_node() || !self.cluster.read(|state| state.removed_nodes.contains_key(&owner)) {
            return Ok(view);
        }
        let (deadline, mut changes) = (Instant::now() + DEPARTURE_TIMEOUT, self.group.changes());
        while self.group.read(|state| state.nodes.get(&owner).is_some_and(|node| !node.is_given_up))
            && matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(())))
        {}
        self.find(caller, sandbox)
    }

    /// Returns the error for an operation that needs the sandbox's lost node.
    pub(super) fn unreachable(&self, record: &SandboxRecord) -> OpError {
        OpError::node_lost(match self.group.read(|state| state.may_restart(record)) {
            true => "and cannot be reached; start the sandbox from its restore point, and try again",
            false => "and cannot be reached; try again when the node is back",
        })
    }

    /// Makes sure that an image without an owner survives the loss of any one node, and returns its holders.
    pub(super) async fn confirm_replicas(
        &self,
        image: &SavedDisk,
        replicas: &Replicas,
        deadline: Instant,
    ) -> Result<BTreeSet<NodeId>, OpError> {
        // Docker Engine stores its own images.
        if !image.image.parse::<Reference>().is_ok_and(|name| name.is_local()) {
            return Ok(image.holders.clone());
        }
        let unavailable = |message: &str| OpError::unavailable(message, 5);
        let holders = timeout_at(deadline, self.replicator.copy_ownerless(&image.image, replicas)).await;
        let holders =
            holders.map_err(|_| unavailable("the sandbox's disk is still being replicated; try again"))?;
        match !holders.is_empty() && self.replicator.live_nodes().is_redundant(&holders) {
            true => Ok(holders),
            false => Err(unavailable(NO_REPLICA)),
        }
    }
}

/// Returns the source for forks of a sandbox that [`RegionHandler::find_disk`] has found.
pub(super) fn fork_source(parent: &SandboxRecord) -> ForkSource {
    match parent.phase {
        Phase::Lost => ForkSource::RestorePoint,
        _ => ForkSource::Owner,
    }
}
