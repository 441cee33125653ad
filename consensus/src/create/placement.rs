//! The attempts to find a node for one sandbox. Forks, volumes and restored archives use them too.

use std::collections::BTreeSet;

use atoll_api::ids::{NodeId, SandboxId};

use super::{CreateRejection, RegionView};
use crate::place::{PlaceRequest, Reason, Requirements, Unschedulable, place};
use crate::state::region::{RegionRejection, VolumeAffinity};
use crate::warm::plan_evictions;

/// Maximum placements proposed for one sandbox.
pub(super) const MAX_PROPOSALS: usize = 4;
/// Within this time of starting, a node has exchanged heartbeats with all its peers, including the region
/// leader.
pub(super) const PEER_DISCOVERY_MS: u64 = 3_000;

pub const BESIDE_VOLUMES: &str = "its volumes";

/// Where a sandbox may be placed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlacementConstraint {
    /// On any node, preferably this one.
    Near(NodeId),
    /// Only on this node. The string names the colocated resource, for error messages.
    Pinned(NodeId, &'static str),
}

impl PlacementConstraint {
    pub fn node_id(self) -> NodeId {
        let (PlacementConstraint::Near(node_id) | PlacementConstraint::Pinned(node_id, _)) = self;
        node_id
    }

    /// Returns the requirements with this constraint as their affinity.
    pub fn restrict(self, requirements: Requirements) -> Requirements {
        match self {
            PlacementConstraint::Near(_) => requirements,
            PlacementConstraint::Pinned(node_id, _) => {
                Requirements { affinity: VolumeAffinity::Node(node_id), ..requirements }
            }
        }
    }

    fn rejection(self, unschedulable: Unschedulable) -> CreateRejection {
        let nodes = &unschedulable.nodes;
        let is_foreign = |reason: &Reason| matches!(reason, Reason::OtherArchitecture { .. });
        let reasons = || nodes.iter().map(|node| node.reason);
        match reasons().find(|reason| !is_foreign(reason)).or(reasons().next()) {
            Some(Reason::OtherArchitecture { required }) => return CreateRejection::NoArchitecture(required),
            Some(first @ Reason::NoIsolation { required })
                if reasons().all(|reason| reason == first || is_foreign(&reason)) =>
            {
                return CreateRejection::NoIsolation(required);
            }
            _ => {}
        }
        if let PlacementConstraint::Pinned(node_id, resource) = self
            && let Some(node) = nodes.iter().find(|node| node.node_id == node_id)
        {
            return CreateRejection::NoCapacityBeside { node: node.clone(), resource };
        }
        CreateRejection::NoCapacity(unschedulable)
    }
}

/// The steps that one request has taken so far. Each of them is bounded, so planning ends.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attempts {
    pub(super) has_tried_claim: bool,
    pub(super) refused_by: BTreeSet<NodeId>,
    pub(super) queue_delay_ms: u64,
    pub(super) nodes_delay_ms: u64,
    pub(super) has_caught_up: bool,
}

impl Attempts {
    pub fn record_failed_claim(&mut self) {
        self.has_tried_claim = true;
    }

    /// Records that the state machine has rejected a placement. Fails if it would reject every other node too.
    pub fn record_rejection(
        &mut self,
        node_id: NodeId,
        rejection: RegionRejection,
    ) -> Result<(), RegionRejection> {
        match rejection {
            RegionRejection::NodeNotReady
            | RegionRejection::InsufficientCapacity
            | RegionRejection::NodeUnknown => {
                self.refused_by.insert(node_id);
                // The rejection suggests that the replica was stale.
                self.has_caught_up = false;
                Ok(())
            }
            rejection => Err(rejection),
        }
    }

    pub fn record_delay(&mut self, delay: Delay, elapsed_ms: u64) {
        match delay {
            Delay::Queue => self.queue_delay_ms += elapsed_ms,
            Delay::Nodes => self.nodes_delay_ms += elapsed_ms,
            Delay::Replica => self.has_caught_up = true,
        }
    }
}

/// What to wait for before planning again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delay {
    /// Queued sandboxes with priority are about to take the free capacity.
    Queue,
    /// A node has just started or returned.
    Nodes,
    /// Learners receive entries in batches, and may have missed a stop that freed capacity. Voters need not wait.
    Replica,
}

/// The node to propose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    pub node_id: NodeId,
    /// Warm pool members to evict first.
    pub evictions: Vec<SandboxId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlacementStep {
    Propose(Target),
    Retry(Delay),
}

pub fn plan_placement(
    view: &RegionView<'_>,
    requirements: Requirements,
    constraint: PlacementConstraint,
    attempts: &Attempts,
    random: u64,
) -> Result<PlacementStep, CreateRejection> {
    let RegionView { cluster, region, loads, .. } = *view;
    let requirements = constraint.restrict(requirements);
    let required = requirements.capabilities;
    if required.buckets && !view.capabilities().any(|node| node.features.buckets) {
        return Err(CreateRejection::NoBucketClient);
    }
    if required.egress_control && !view.capabilities().any(|node| node.features.egress_control) {
        return Err(CreateRejection::NoEgressControl);
    }
    if attempts.refused_by.len() >= MAX_PROPOSALS {
        return Err(CreateRejection::Refused { nodes: attempts.refused_by.len() });
    }
    let rejected_by = &attempts.refused_by;
    let request =
        PlaceRequest { requirements, requesting_node_id: constraint.node_id(), rejected_by, random };
    match place(cluster, region, loads, &request) {
        Ok(node_id) => Ok(PlacementStep::Propose(Target { node_id, evictions: Vec::new() })),
        Err(unschedulable) if unschedulable.is_transient() && attempts.nodes_delay_ms < PEER_DISCOVERY_MS => {
            Ok(PlacementStep::Retry(Delay::Nodes))
        }
        Err(_) if !attempts.has_caught_up => Ok(PlacementStep::Retry(Delay::Replica)),
        Err(unschedulable) => match plan_evictions(region, loads, requirements, rejected_by) {
            Some((node_id, evictions)) => Ok(PlacementStep::Propose(Target { node_id, evictions })),
            None => Err(constraint.rejection(unschedulable)),
        },
    }
}
