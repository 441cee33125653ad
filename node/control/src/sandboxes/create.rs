//! Creates sandboxes: resolves the snapshot and selects a node with capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use atoll_api::access::Caller;
use atoll_api::ids::{NodeId, RegionOrdinal, SandboxId};
use atoll_api::isolation::{DOCKER, DOCKER_DATA, ISOLATION, Isolation, wants_docker};
use atoll_api::sandbox::{Desired, Link, Phase, SandboxSpec, VolumeMount, Volumes};
use atoll_api::tokens::PreviewToken;
use atoll_api_rest::BuildProgress;
use atoll_cluster::owner::trace_context::{PropagationGuard, propagate};
use atoll_common::clock::now_ms;
use atoll_consensus::Feature;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::place::{PlaceRequest, Reason, Requirements, SkippedNode, Unschedulable, place};
use atoll_consensus::state::cluster::{ClusterCommand, SnapshotKey, SnapshotRecord, SnapshotState};
use atoll_consensus::state::region::{
    CreateRequest, Intervals, NewSandbox, NodeHealth, RegionCommand, RegionNode, RegionOutcome,
    RegionRejection, RegionState,
};
use atoll_ops::spec::{AUTO_ARCHIVE_MINUTES, spec_of};
use atoll_ops::*;
use futures_util::TryFutureExt;
use tokio::time::sleep;
use tracing::{debug, info, warn};
use uuid::Uuid;

use super::queue::PlacementError;
use super::resources::expiry_after;
use crate::organizations::secrets::NO_PROXY;
use crate::plane::not_found;
use crate::region::{RegionHandler, SETTLE_TIMEOUT, map_rejection, unavailable};
use crate::sandboxes::egress::effective_egress;
use crate::volumes::BESIDE_VOLUMES;
use crate::volumes::buckets::NO_CLIENT;

/// Maximum placements proposed for one sandbox.
const MAX_PLACEMENT_ATTEMPTS: usize = 4;

/// Within this time of starting, a node has exchanged heartbeats with all its peers, including the region
/// leader.
const PEER_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const PLACEMENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

const AUTO_STOP_MINUTES: u32 = 15;

impl RegionHandler {
    pub(crate) async fn create(
        &self,
        caller: &Caller,
        mut create: CreateSandbox,
    ) -> Result<SandboxView, OpError> {
        if let Some(request) = create.request {
            self.cluster.require(Feature::SandboxTokens, "does not support idempotent creates")?;
            if let Some(sandbox_id) = self.created_by(caller, request) {
                return self.wait_until_created(sandbox_id).await;
            }
        }
        self.validate_proxy(&create.egress, !create.secrets.is_empty())?;
        let linked_to = match &create.linked_to {
            Some(sandbox) => Some(self.find_linkable(caller, sandbox).await?),
            None => None,
        };
        let attachments = Attachments {
            linked_to,
            mounts: self.mounts(caller, &create.volumes).await?,
            secrets: self.resolve_secrets(caller, &create.secrets).await?,
        };
        let (snapshot_name, snapshot) = match &create.build {
            Some(params) => self.build(caller, params).await?,
            None => self.snapshot(caller, create.snapshot.as_deref()).await?,
        };
        self.add_default_labels(&mut create, &snapshot_name, &snapshot.source);
        let snapshot_key = snapshot.key(&snapshot_name);
        let needs_touch = snapshot.should_record_use(now_ms());
        let request = create.request;
        let mut created =
            Box::pin(self.create_from_snapshot(caller, create, attachments, snapshot_name, snapshot));
        let created = tokio::select! {
            biased;
            created = &mut created => created,
            () = self.touch_snapshot(snapshot_key), if needs_touch => created.await,
        };
        match (created, request) {
            // Another node may have just executed the same idempotent request.
            (Err(error @ OpError::Conflict(_)), Some(request)) => {
                self.linearize().await?;
                match self.created_by(caller, request) {
                    Some(sandbox_id) => self.wait_until_created(sandbox_id).await,
                    None => Err(error),
                }
            }
            (created, _) => created,
        }
    }

    pub(crate) fn created_by(&self, caller: &Caller, request: CreateRequest) -> Option<SandboxId> {
        self.group.read(|state| state.created_by(caller.organization_id, request.key))
    }

    pub(crate) async fn create_from_snapshot(
        &self,
        caller: &Caller,
        create: CreateSandbox,
        attachments: Attachments,
        snapshot_name: String,
        snapshot: SnapshotRecord,
    ) -> Result<SandboxView, OpError> {
        let Attachments { linked_to, mounts, secrets } = attachments;
        let ordinal = self.group.read(|state| state.ordinal).ok_or_else(|| OpError::Unavailable {
            message: format!("region {} is initializing", self.region),
            retry_after_s: 1,
        })?;
        if create.ttl_minutes.is_some() {
            self.require_resizing()?;
        }
        let memory = self.memory_image(&create, &snapshot);
        let isolation = match memory {
            Some(_) => Isolation::Gvisor,
            None => isolation_of(&self.cluster, caller, &create)?.max(snapshot.isolation),
        };
        if Isolation::from_labels(&create.labels)
            .is_ok_and(|requested| requested.is_some_and(|requested| requested < snapshot.isolation))
        {
            let message = format!("sandboxes of {snapshot_name} run on gVisor; remove the label {ISOLATION}");
            return Err(OpError::BadRequest(message));
        }
        let queue_minutes = self.queue_timeout_minutes(caller, &create);
        let pending_build = (snapshot.state != SnapshotState::Active).then_some(snapshot.id);
        let near = self.layers.preferred_node(&snapshot, &self.region);
        let mut spec = spec_of(&create, snapshot_name, snapshot);
        let volume_node =
            self.colocate_volumes(&mounts, Requirements { resources: spec.resources, isolation }).await?;
        let needs_egress_control =
            !secrets.is_empty() || effective_egress(&self.cluster, caller, &spec.egress).has_policy();
        let constraint = match (&linked_to, volume_node) {
            // A node that mounts buckets can also inject secrets.
            (None, None) if !create.buckets.is_empty() => PlacementConstraint::WithBuckets(near),
            (None, None) if needs_egress_control => PlacementConstraint::WithSecrets(near),
            (None, None) => PlacementConstraint::Near(near),
            (None, Some(volume_node)) => PlacementConstraint::Pinned(volume_node, BESIDE_VOLUMES),
            (Some(view), _) => {
                PlacementConstraint::Pinned(view.record.placement.node_id, "the one that it is linked to")
            }
        };
        if let PlacementConstraint::Pinned(node_id, resource) = constraint
            && !create.buckets.is_empty()
            && !self.peers.mounts_buckets(node_id)
        {
            let message =
                format!("the node of {resource} has no rclone, which mounts buckets (`apt install rclone`)");
            return Err(OpError::BadRequest(message));
        }
        if !mounts.is_empty() {
            spec.volumes = Volumes::Mounted(mounts);
        }
        spec.secrets = secrets;
        spec.isolation = isolation;
        spec.docker = has_docker(&create);
        let mut paths = create
            .volumes
            .iter()
            .map(|mount| &mount.path)
            .chain(create.buckets.iter().map(|bucket| &bucket.mount.path));
        if spec.docker && paths.any(|path| std::path::Path::new(path).starts_with(DOCKER_DATA)) {
            return Err(OpError::BadRequest(format!(
                "{DOCKER_DATA} is reserved for Docker in this sandbox; choose another mount path"
            )));
        }
        let name = |sandbox_id: SandboxId| create.name.clone().unwrap_or_else(|| sandbox_id.to_string());
        let link = |view: &SandboxView, sandbox_id| Link {
            to: view.sandbox_id,
            to_name: view.record.name.clone(),
            name: name(sandbox_id),
        };
        let sandbox = |sandbox_id: SandboxId| NewSandbox {
            organization_id: caller.organization_id,
            name: name(sandbox_id),
            labels: create.labels.clone(),
            public: create.public,
            intervals: Intervals {
                auto_stop_minutes: create.auto_stop_minutes.unwrap_or(AUTO_STOP_MINUTES),
                auto_pause_minutes: create.auto_pause_minutes.unwrap_or(0),
                auto_archive_minutes: create.auto_archive_minutes.unwrap_or(AUTO_ARCHIVE_MINUTES),
                auto_delete_minutes: create.auto_delete_minutes.unwrap_or(-1),
                timeout: create.timeout,
            },
            preview_token_hash: PreviewToken::derive(self.secrets.current().reveal(), sandbox_id).hash(),
            node_id: self.peers.me(),
            spec: SandboxSpec { link: linked_to.as_ref().map(|view| link(view, sandbox_id)), ..spec.clone() },
            destroy_at_ms: create.ttl_minutes.map(expiry_after),
            request: create.request,
            memory: memory.clone(),
        };
        if let Some(snapshot_id) = pending_build {
            return self.create_unbuilt(ordinal, snapshot_id, constraint, queue_minutes, &sandbox).await;
        }
        // Warm pool members have no links, and may be on nodes that cannot inject secrets.
        let can_claim_warm = !needs_egress_control
            || self.are_secrets_replicated(&spec.secrets)
                && !self
                    .group
                    .read(|region| region.nodes.keys().any(|node_id| self.peers.cannot_link(*node_id)));
        if linked_to.is_none()
            && memory.is_none()
            && can_claim_warm
            && let Some(view) = self.claim(caller.organization_id, &spec, &sandbox).await?
        {
            return Ok(view);
        }
        let sandbox_id = SandboxId::new(ordinal, rand::random());
        let new = NewSandbox { node_id: constraint.node_id(), ..sandbox(sandbox_id) };
        let placed =
            self.place(Requirements::from(&new.spec), constraint, |node_id| RegionCommand::CreateSandbox {
                sandbox_id,
                sandbox: Box::new(NewSandbox { node_id, ..new.clone() }),
                now_ms: now_ms(),
            });
        match self.yield_to_queue(&new, queue_minutes).and_then(|()| placed).await {
            Ok(_trace_guard) => self.wait_until_created(sandbox_id).await,
            Err(not_placed) => self.enqueue(sandbox_id, None, new, queue_minutes, not_placed).await,
        }
    }

    /// Returns the memory image that a new sandbox resumes from. The owner checks later whether its gVisor
    /// version is compatible.
    fn memory_image(&self, create: &CreateSandbox, snapshot: &SnapshotRecord) -> Option<String> {
        let wants_shared_kernel = Isolation::from_labels(&create.labels) == Ok(Some(Isolation::SharedKernel));
        let memory = snapshot
            .memory
            .as_ref()
            .filter(|_| create.resume_memory && !wants_shared_kernel && !has_docker(create))?;
        let can_copy = |node: &RegionNode| !node.isolation.is_default() && node.health == NodeHealth::Ready;
        let has_gvisor = |state: &RegionState| state.nodes.values().any(can_copy);
        let can_resume = self.cluster.supports(Feature::MemoryForks) && self.group.read(has_gvisor);
        can_resume.then(|| memory.image.clone())
    }

    /// Creates a sandbox whose image is not built yet. Returns without waiting for the build; clients can
    /// follow the build log.
    pub(crate) async fn create_unbuilt(
        &self,
        ordinal: RegionOrdinal,
        snapshot_id: uuid::Uuid,
        constraint: PlacementConstraint,
        queue_minutes: Option<u32>,
        sandbox: impl Fn(SandboxId) -> NewSandbox,
    ) -> Result<SandboxView, OpError> {
        let sandbox_id = SandboxId::new(ordinal, rand::random());
        let new = NewSandbox { node_id: constraint.node_id(), ..sandbox(sandbox_id) };
        let placed =
            self.place(Requirements::from(&new.spec), constraint, |node_id| RegionCommand::CreateUnbuilt {
                sandbox_id,
                snapshot_id,
                sandbox: Box::new(NewSandbox { node_id, ..new.clone() }),
                now_ms: now_ms(),
            });
        let mut view = match self.yield_to_queue(&new, queue_minutes).and_then(|()| placed).await {
            Ok(_trace_guard) => {
                info!(%sandbox_id, %snapshot_id, "created; waiting for the image build");
                let view = self.wait_for(sandbox_id, Duration::ZERO, |_| true).await?;
                view.ok_or_else(|| not_found(&sandbox_id))?
            }
            Err(not_placed) => {
                self.enqueue(sandbox_id, Some(snapshot_id), new, queue_minutes, not_placed).await?
            }
        };
        // Report this even if the build has started, because SDKs stream the log only if create returns
        // `pending_build`.
        if let Some(build) = &mut view.build {
            build.progress = BuildProgress::Waiting;
        }
        Ok(view)
    }

    /// Waits for a new sandbox to run or fail.
    pub(crate) async fn wait_until_created(&self, sandbox_id: SandboxId) -> Result<SandboxView, OpError> {
        let view = self.wait_for(sandbox_id, SETTLE_TIMEOUT, |record| {
            // A sandbox that has been stopped will never reach `Running`.
            matches!(record.phase, Phase::Running | Phase::Failed { .. })
                || record.desired != Desired::Running
        });
        let view = view
            .await?
            .ok_or_else(|| OpError::Conflict(format!("sandbox {sandbox_id} was deleted meanwhile")))?;
        info!(%sandbox_id, node_id = %view.record.placement.node_id, phase = ?view.record.phase, "created");
        Ok(view)
    }

    /// Proposes placements until `apply` accepts one, choosing another node after each rejection. Hold the
    /// returned guard until the sandbox is created.
    pub(crate) async fn place(
        &self,
        needs: Requirements,
        constraint: PlacementConstraint,
        command: impl Fn(NodeId) -> RegionCommand,
    ) -> Result<PropagationGuard, PlacementError> {
        let near = constraint.node_id();
        let is_unfit = |node_id: &NodeId| !self.satisfies(*node_id, constraint);
        let mut refused: BTreeSet<NodeId> =
            self.group.read(|region| region.nodes.keys().copied().filter(is_unfit).collect());
        if self.group.read(|region| region.nodes.len()) == refused.len() {
            match constraint {
                PlacementConstraint::WithSecrets(_) => {
                    let message = format!("no sandbox can have secrets or egress policies here: {NO_PROXY}");
                    return Err(OpError::BadRequest(message).into());
                }
                PlacementConstraint::WithBuckets(_) => {
                    return Err(OpError::BadRequest(NO_CLIENT.into()).into());
                }
                PlacementConstraint::Near(_) | PlacementConstraint::Pinned(..) => {}
            }
        }
        let deadline = Instant::now() + PEER_DISCOVERY_TIMEOUT;
        for _ in 0..MAX_PLACEMENT_ATTEMPTS {
            let node_id = match self.choose_node(needs, near, &refused, deadline).await {
                Ok(node_id) => node_id,
                Err(unschedulable) => {
                    let freed_node = self.evict_warm(needs, &refused).await;
                    freed_node.ok_or_else(|| constraint.capacity_error(&unschedulable))?
                }
            };
            let command = command(node_id);
            self.check_footprint(&command)?;
            let trace_guard = propagate(&self.cluster, &self.claims.link, node_id, &command);
            match self.group.propose(command).await.map_err(unavailable)? {
                RegionOutcome::Applied => return Ok(trace_guard),
                RegionOutcome::Rejected(
                    rejection @ (RegionRejection::NodeNotReady
                    | RegionRejection::InsufficientCapacity
                    | RegionRejection::NodeUnknown),
                ) => {
                    warn!(%node_id, %rejection, "placement rejected; retrying");
                    refused.insert(node_id);
                }
                RegionOutcome::Rejected(rejection) => return Err(map_rejection(rejection).into()),
            }
        }
        let message = format!("{MAX_PLACEMENT_ATTEMPTS} nodes refused the sandbox in turn; try again");
        Err(PlacementError::Full(OpError::NoCapacity(message)))
    }

    pub(super) fn satisfies(&self, node_id: NodeId, constraint: PlacementConstraint) -> bool {
        match constraint {
            PlacementConstraint::Near(_) => true,
            PlacementConstraint::WithSecrets(_) => !self.peers.cannot_link(node_id),
            PlacementConstraint::WithBuckets(_) => self.peers.mounts_buckets(node_id),
            PlacementConstraint::Pinned(pinned, _) => node_id == pinned,
        }
    }

    /// Chooses the next node to try. Waits until `deadline` for transient conditions, such as a node restart,
    /// to clear.
    async fn choose_node(
        &self,
        needs: Requirements,
        near: NodeId,
        refused_by: &BTreeSet<NodeId>,
        deadline: Instant,
    ) -> Result<NodeId, Unschedulable> {
        let mut has_caught_up = false;
        loop {
            let request = PlaceRequest {
                requirements: needs,
                requesting_node_id: near,
                rejected_by: refused_by,
                random: rand::random(),
            };
            let loads = self.peers.loads();
            let placed = self
                .cluster
                .read(|cluster| self.group.read(|region| place(cluster, region, &loads, &request)));
            match placed {
                Err(unschedulable) if unschedulable.is_transient() && Instant::now() < deadline => {
                    sleep(PLACEMENT_POLL_INTERVAL).await;
                }
                // Learners receive entries in batches, and may have missed a stop that freed capacity.
                Err(_) if !has_caught_up && self.group.status().learners.contains(&self.peers.me()) => {
                    self.group.catch_up().await;
                    has_caught_up = true;
                }
                placed => return placed,
            }
        }
    }

    /// Finds a snapshot that is currently usable in this region.
    pub(crate) async fn snapshot(
        &self,
        caller: &Caller,
        name: Option<&str>,
    ) -> Result<(String, SnapshotRecord), OpError> {
        let name = name.unwrap_or(&self.default_snapshot);
        let lookup = || {
            self.cluster.read(|state| {
                let (name, snapshot) = state.snapshot(caller.organization_id, name)?;
                Some((name.clone(), snapshot.clone()))
            })
        };
        let unusable_reason =
            |(name, snapshot): &(String, SnapshotRecord)| snapshot.unusable_reason(name, &self.region);
        if let Some(found) = lookup().filter(|found| unusable_reason(found).is_none()) {
            return Ok(found);
        }
        // The snapshot may have just been created or activated through another node.
        self.cluster.linearize().await.map_err(unavailable)?;
        let found = lookup().ok_or_else(|| OpError::NotFound(format!("Snapshot {name} not found")))?;
        match unusable_reason(&found) {
            None => Ok(found),
            Some(unusable_reason) => Err(OpError::BadRequest(unusable_reason)),
        }
    }

    /// Updates the snapshot's last-use time. Best effort: runs concurrently with the create and is dropped if
    /// that finishes first.
    pub(crate) async fn touch_snapshot(&self, key: SnapshotKey) {
        let touch = ClusterCommand::TouchSnapshot { key, now_ms: now_ms() };
        if let Err(error) = self.cluster.propose(touch).await {
            debug!(%error, "cannot record the snapshot's last use");
        }
    }
}

/// Returns the isolation level for a create request. Fails if a node on an older release might ignore it.
pub(crate) fn isolation_of(
    cluster: &ClusterGroup,
    caller: &Caller,
    create: &CreateSandbox,
) -> Result<Isolation, OpError> {
    let required = cluster.read(|state| state.required_isolation(caller.organization_id));
    let isolation = Isolation::from_labels(&create.labels).map_err(OpError::BadRequest)?.unwrap_or(required);
    if isolation < required {
        return Err(OpError::Forbidden(format!(
            "your organization's sandboxes run on gVisor; remove the label {ISOLATION}"
        )));
    }
    if !isolation.is_default() {
        cluster.require(Feature::Isolation, "does not support isolation levels")?;
    }
    if has_docker(create) {
        cluster.require(Feature::DockerInSandbox, "does not support Docker in sandboxes")?;
    }
    Ok(isolation)
}

pub(crate) fn has_docker(create: &CreateSandbox) -> bool {
    wants_docker(&create.labels) == Ok(Some(true))
}

/// Existing resources to attach to a new sandbox.
pub(crate) struct Attachments {
    linked_to: Option<SandboxView>,
    mounts: Vec<VolumeMount>,
    /// Secret IDs by environment variable.
    secrets: BTreeMap<String, Uuid>,
}

/// Where a sandbox may be placed.
#[derive(Clone, Copy)]
pub(crate) enum PlacementConstraint {
    /// On any node, preferably this one.
    Near(NodeId),
    /// Like `Near`, but only on nodes that can inject secrets.
    WithSecrets(NodeId),
    /// Like `Near`, but only on nodes that can mount buckets.
    WithBuckets(NodeId),
    /// Only on this node. The string names the colocated resource, for error messages.
    Pinned(NodeId, &'static str),
}

impl PlacementConstraint {
    fn node_id(self) -> NodeId {
        let (PlacementConstraint::Near(node_id)
        | PlacementConstraint::WithSecrets(node_id)
        | PlacementConstraint::WithBuckets(node_id)
        | PlacementConstraint::Pinned(node_id, _)) = self;
        node_id
    }

    fn capacity_error(self, unschedulable: &Unschedulable) -> PlacementError {
        let node = match self {
            PlacementConstraint::Near(_)
            | PlacementConstraint::WithSecrets(_)
            | PlacementConstraint::WithBuckets(_) => None,
            PlacementConstraint::Pinned(node_id, resource) => {
                unschedulable.nodes.iter().find(|node| node.node_id == node_id).map(|node| (node, resource))
            }
        };
        if !unschedulable.nodes.is_empty()
            && unschedulable.nodes.iter().all(|node| node.reason == Reason::NoGvisor)
        {
            let message = format!(
                "no node here has gVisor, which the label {ISOLATION} or {DOCKER}, the snapshot's class or the organization asks for"
            );
            return OpError::BadRequest(message).into();
        }
        let Some((SkippedNode { name, reason, .. }, resource)) = node else {
            return PlacementError::Full(OpError::NoCapacity(unschedulable.to_string()));
        };
        let message = format!(
            "the sandbox must run on {name}, beside {resource}, and that node cannot take it: {reason}"
        );
        PlacementError::Full(match reason {
            // No other node may take it and waiting rarely helps, so clients are not told to retry.
            Reason::Cpus { .. }
            | Reason::Memory { .. }
            | Reason::Disk { .. }
            | Reason::Full { .. }
            | Reason::NoGvisor => OpError::Conflict(message),
            _ => OpError::NoCapacity(message),
        })
    }
}
