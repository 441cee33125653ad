//! Decides how a create request is served. Like [`crate::place`], this is policy: any node decides from its own
//! replica, and `apply` validates the resulting command.
//!
//! [`admit`] resolves the request into the sandbox's spec. [`plan_create`] then returns the next step, which the
//! caller performs and records in [`Attempts`] until a step ends the request.
//!
//! ```text
//! admit ─▶ plan_create ─┬─ Claim, Place, WaitForBuild ─┬─ applied ──▶ done
//!               ▲       ├─ Retry ───────────┐          └─ refused ─┐
//!               │       └─ Queue, Reject    │                      │
//!               └───────────────────────────┴──────────────────────┘
//! ```

mod admit;
mod placement;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use atoll_api::architecture::Architecture;
use atoll_api::ids::{NodeId, RegionName, SnapshotId, WarmPoolId};
use atoll_api::isolation::Isolation;

pub use admit::{Admitted, SandboxRequest, admit, check_isolation};
pub use placement::{
    Attempts, BESIDE_VOLUMES, Delay, PlacementConstraint, PlacementStep, Target, plan_placement,
};

use crate::place::{NodeCapabilities, NodeLoadView, SkippedNode, Unschedulable};
use crate::queue::{Exclusions, could_ever_fit, has_backlog, is_behind_reservation, must_yield};
use crate::state::cluster::ClusterState;
use crate::state::region::RegionState;

/// Maximum time for which a create leaves free capacity to queued sandboxes.
const MAX_YIELD_MS: u64 = 1_500;

/// What the planning node knows about its region.
#[derive(Debug, Clone, Copy)]
pub struct RegionView<'a> {
    pub name: &'a RegionName,
    pub cluster: &'a ClusterState,
    pub region: &'a RegionState,
    pub loads: &'a BTreeMap<NodeId, NodeLoadView>,
    pub exclusions: &'a Exclusions,
}

impl RegionView<'_> {
    fn capabilities(&self) -> impl Iterator<Item = NodeCapabilities> {
        self.region.nodes.iter().map(|(node_id, node)| NodeCapabilities::of(node, self.loads.get(node_id)))
    }
}

/// The next step of a create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CreatePlan {
    /// Claim a member of this warm pool, if one matches the spec.
    Claim(WarmPoolId),
    Place(Target),
    /// Reserve capacity. The sandbox starts once the snapshot's image is built.
    WaitForBuild {
        snapshot_id: SnapshotId,
        target: Target,
    },
    /// Queue the sandbox until a node has capacity.
    Queue {
        minutes: u32,
    },
    /// Plan again after a delay.
    Retry(Delay),
    Reject(CreateRejection),
}

/// Why a sandbox is not created or placed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CreateRejection {
    /// The labels ask for weaker isolation than the cluster or the organization requires.
    WeakerThanMinimum(Isolation),
    /// The labels ask for weaker isolation than this snapshot requires.
    WeakerThanSnapshot(String, Isolation),
    /// A volume or bucket would hide Docker's data directory.
    MountHidesDocker,
    /// No node can inject secrets or enforce egress policies.
    NoEgressControl,
    NoBucketClient,
    /// The node of the colocated resource cannot mount buckets.
    NoBucketClientBeside(&'static str),
    /// No node offers the sandbox's isolation level.
    NoIsolation(Isolation),
    /// The region has no node of the sandbox's architecture.
    NoArchitecture(Architecture),
    /// The request asks for another architecture than this snapshot has.
    OtherArchitectureThanSnapshot(String, Architecture),
    NoCapacity(Unschedulable),
    /// The node of the colocated resource cannot take the sandbox.
    NoCapacityBeside {
        node: SkippedNode,
        resource: &'static str,
    },
    /// The state machine has refused this many nodes in turn.
    Refused {
        nodes: usize,
    },
}

impl CreateRejection {
    /// Returns whether the same request may succeed once capacity is free.
    fn is_for_capacity(&self) -> bool {
        matches!(
            self,
            CreateRejection::NoCapacity(_)
                | CreateRejection::NoCapacityBeside { .. }
                | CreateRejection::Refused { .. }
        )
    }
}

pub fn plan_create(
    view: &RegionView<'_>,
    sandbox: &Admitted,
    attempts: &Attempts,
    random: u64,
) -> CreatePlan {
    let constraint = sandbox.constraint();
    if let PlacementConstraint::Pinned(node_id, resource) = constraint
        && !sandbox.spec.buckets.is_empty()
        && view.loads.get(&node_id).is_some_and(|load| !load.features.buckets)
    {
        return CreatePlan::Reject(CreateRejection::NoBucketClientBeside(resource));
    }
    if let Some(pool_id) = claimable_pool(view, sandbox).filter(|_| !attempts.has_tried_claim) {
        return CreatePlan::Claim(pool_id);
    }
    if view.region.queue().next().is_some() {
        if let Some(queue) = queue_plan(view, sandbox).filter(|_| has_predecessors(view, sandbox)) {
            return queue;
        }
        if attempts.queue_delay_ms < MAX_YIELD_MS
            && must_yield(view.region, view.loads, view.exclusions.clone(), sandbox.organization_id)
        {
            return CreatePlan::Retry(Delay::Queue);
        }
    }
    match plan_placement(view, sandbox.requirements(), constraint, attempts, random) {
        Ok(PlacementStep::Propose(target)) => match sandbox.pending_build {
            Some(snapshot_id) => CreatePlan::WaitForBuild { snapshot_id, target },
            None => CreatePlan::Place(target),
        },
        Ok(PlacementStep::Retry(delay)) => CreatePlan::Retry(delay),
        Err(rejection) => match queue_plan(view, sandbox) {
            Some(queue) if rejection.is_for_capacity() => queue,
            _ => CreatePlan::Reject(rejection),
        },
    }
}

fn claimable_pool(view: &RegionView<'_>, sandbox: &Admitted) -> Option<WarmPoolId> {
    // Members run from a finished image, without links or a memory image.
    let is_plain =
        sandbox.pending_build.is_none() && sandbox.linked_node.is_none() && sandbox.memory.is_none();
    // Members may be on any node, and a claim does not wait for secrets.
    let is_enforceable = !sandbox.needs_egress_control
        || sandbox.are_secrets_replicated && view.capabilities().all(|node| node.features.egress_control);
    if !(is_plain && is_enforceable) || sandbox.requested_node.is_some() {
        return None;
    }
    view.cluster.warm_pool_for(sandbox.organization_id, &sandbox.spec.snapshot, view.name)
}

/// Returns `None` if the sandbox must not wait, or would wait in vain.
fn queue_plan(view: &RegionView<'_>, sandbox: &Admitted) -> Option<CreatePlan> {
    // The queue may place a sandbox on any node.
    let minutes = sandbox.queue_minutes.filter(|_| sandbox.requested_node.is_none())?;
    could_ever_fit(view.region, sandbox.requirements()).then_some(CreatePlan::Queue { minutes })
}

/// Returns whether the sandbox belongs at the end of its organization's queue, even if a node has capacity. Returns
/// `false` for a sandbox that no node supports, so that placement reports the reason.
fn has_predecessors(view: &RegionView<'_>, sandbox: &Admitted) -> bool {
    let RegionView { region, exclusions, .. } = *view;
    let organization_id = sandbox.organization_id;
    (has_backlog(region, organization_id) || is_behind_reservation(region, exclusions, organization_id))
        && view.capabilities().any(|node| node.missing(sandbox.requirements().capabilities).is_none())
}
