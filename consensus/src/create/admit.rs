//! Validates a create request against its organization and snapshot, and completes the sandbox's spec.

use std::path::Path;

use atoll_api::egress::EgressPolicy;
use atoll_api::ids::{ImageRef, NodeId, OrganizationId, SnapshotId};
use atoll_api::isolation::{DOCKER_DATA, Isolation};
use atoll_api::labels::LabelSettings;
use atoll_api::sandbox::SandboxSpec;

use super::{BESIDE_VOLUMES, CreateRejection, PlacementConstraint};
use crate::architecture;
use crate::place::Requirements;
use crate::state::cluster::{ClusterState, SnapshotMemory, SnapshotRecord, SnapshotState};
use crate::state::region::{NodeHealth, RegionNode, RegionState};

/// A create request in which all names are resolved.
#[derive(Debug, Clone)]
pub struct SandboxRequest<'a> {
    pub organization_id: OrganizationId,
    /// [`admit`] sets `isolation`, `docker` and `architecture`.
    pub spec: SandboxSpec,
    pub settings: LabelSettings,
    pub snapshot: &'a SnapshotRecord,
    /// Whether to resume from the snapshot's memory image if possible.
    pub resume_memory: bool,
    /// How long to wait for capacity. If `None`, the organization's default applies.
    pub queue_minutes: Option<u32>,
    /// The node to prefer.
    pub near: NodeId,
    /// The node of the sandbox to link to.
    pub linked_node: Option<NodeId>,
    /// Whether the sandbox's secrets are old enough for every node to have them.
    pub are_secrets_replicated: bool,
}

/// A valid request, which only lacks a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admitted {
    pub organization_id: OrganizationId,
    pub spec: SandboxSpec,
    /// The memory image to resume from. The owner checks later whether its runtime's version is compatible.
    pub memory: Option<ImageRef>,
    /// The snapshot whose image is not built yet.
    pub pending_build: Option<SnapshotId>,
    /// The node of the sandbox's volumes. The caller sets it once it has moved them to one node.
    pub volume_node: Option<NodeId>,
    /// The node that an administrator has asked for. The caller sets it.
    pub requested_node: Option<NodeId>,
    pub(super) queue_minutes: Option<u32>,
    pub(super) near: NodeId,
    pub(super) linked_node: Option<NodeId>,
    /// Whether the sandbox has secrets or an egress policy, including that of its organization.
    pub(super) needs_egress_control: bool,
    pub(super) are_secrets_replicated: bool,
}

impl Admitted {
    pub fn requirements(&self) -> Requirements {
        let mut requirements = Requirements::from(&self.spec);
        requirements.capabilities.egress_control = self.needs_egress_control;
        requirements
    }

    pub fn constraint(&self) -> PlacementConstraint {
        if let Some(node_id) = self.requested_node {
            return PlacementConstraint::Pinned(node_id, "the node's other sandboxes");
        }
        match (self.linked_node, self.volume_node) {
            (Some(node_id), _) => PlacementConstraint::Pinned(node_id, "the one that it is linked to"),
            (None, Some(node_id)) => PlacementConstraint::Pinned(node_id, BESIDE_VOLUMES),
            (None, None) => PlacementConstraint::Near(self.near),
        }
    }
}

pub fn admit(
    cluster: &ClusterState,
    region: &RegionState,
    request: SandboxRequest<'_>,
) -> Result<Admitted, CreateRejection> {
    let minimum = request.snapshot.min_isolation(request.settings.isolation);
    let isolation = check_isolation(cluster, request.organization_id, &request.settings)?.max(minimum);
    let memory = resumable_memory(region, &request, isolation);
    let SandboxRequest { organization_id, mut spec, settings, snapshot, near, linked_node, .. } = request;
    spec.docker = settings.has_docker();
    spec.isolation = memory.map_or(isolation, SnapshotMemory::isolation);
    if settings.isolation.is_some_and(|requested| requested < minimum) {
        return Err(CreateRejection::WeakerThanSnapshot(spec.snapshot, minimum));
    }
    let of_snapshot = architecture::of_requested_snapshot(region, snapshot, settings.architecture);
    spec.architecture = match (settings.architecture, of_snapshot) {
        (Some(requested), Some(actual)) if requested != actual => {
            return Err(CreateRejection::OtherArchitectureThanSnapshot(spec.snapshot, actual));
        }
        (requested, actual) => requested.or(actual),
    };
    if spec.docker && spec.all_mounts().any(|mount| Path::new(&mount.path).starts_with(DOCKER_DATA)) {
        return Err(CreateRejection::MountHidesDocker);
    }
    let default_minutes = || cluster.organizations.get(&organization_id)?.default_queue_minutes;
    // A linked sandbox must be placed with a sandbox that is running now.
    let can_queue = linked_node.is_none();
    // A replica that lacks the organization assumes no policy. The sandbox's owner enforces it in either case.
    let organization_policy = cluster.egress_policy(organization_id).ok().and_then(EgressPolicy::non_empty);
    Ok(Admitted {
        organization_id,
        needs_egress_control: spec.needs_egress_control() || organization_policy.is_some(),
        spec,
        memory: memory.map(|memory| memory.image.clone()),
        pending_build: (snapshot.state != SnapshotState::Active).then_some(snapshot.id),
        volume_node: None,
        requested_node: None,
        queue_minutes: request.queue_minutes.or_else(default_minutes).filter(|_| can_queue),
        near,
        linked_node,
        are_secrets_replicated: request.are_secrets_replicated,
    })
}

/// Returns the isolation level that the labels ask for, or else the default. Fails if it is weaker than the
/// cluster or the organization requires.
pub fn check_isolation(
    cluster: &ClusterState,
    organization_id: OrganizationId,
    settings: &LabelSettings,
) -> Result<Isolation, CreateRejection> {
    let required = cluster.required_isolation(organization_id);
    let weakest = if settings.has_docker() { Isolation::FOR_DOCKER } else { Isolation::default() };
    let isolation =
        settings.isolation.unwrap_or_else(|| cluster.default_isolation_for(organization_id).max(weakest));
    if isolation < required {
        return Err(CreateRejection::WeakerThanMinimum(required));
    }
    Ok(isolation)
}

/// Returns the snapshot's memory if the sandbox can resume from it without falling below `isolation`.
fn resumable_memory<'a>(
    region: &RegionState,
    request: &SandboxRequest<'a>,
    isolation: Isolation,
) -> Option<&'a SnapshotMemory> {
    let (settings, snapshot, spec) = (&request.settings, request.snapshot, &request.spec);
    // Resumed processes would keep their user and lack these attachments.
    let is_plain_copy =
        spec.user == snapshot.default_user && spec.all_mounts().next().is_none() && spec.secrets.is_empty();
    let memory = snapshot.memory.as_ref()?;
    let is_wanted = request.resume_memory || (memory.resumes_by_default && is_plain_copy);
    if !is_wanted || settings.has_docker() {
        return None;
    }
    let level = memory.isolation();
    if level < isolation || settings.isolation.is_some_and(|requested| requested != level) {
        return None;
    }
    let architecture = architecture::of_snapshot(region, snapshot);
    let can_resume = |node: &RegionNode| {
        node.isolation_levels().contains(level)
            && node.min_isolation <= level
            && node.health == NodeHealth::Ready
            && node.architecture.zip(architecture).is_none_or(|(own, required)| own == required)
    };
    region.nodes.values().any(can_resume).then_some(memory)
}
