//! Creates sandboxes: resolves the snapshot and selects a node with capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use atoll_api::access::Caller;
use atoll_api::ids::{NodeId, RegionOrdinal, SandboxId};
use atoll_api::isolation::{DOCKER, DOCKER_DATA, ISOLATION, Isolation, wants_docker};
use atoll_api::sandbox::{Desired, Link, Phase, SandboxSpec, VolumeMount, Volumes};
use atoll_api::tokens::PreviewToken;
use atoll_api_rest::BuildProgress;
use atoll_cluster::owner::causes::{Told, tell};
use atoll_common::clock::now_ms;
use atoll_consensus::Feature;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::place::{Needs, PassedOver, PlaceRequest, Reason, Unschedulable, place};
use atoll_consensus::state::cluster::{ClusterCommand, SnapshotKey, SnapshotRecord, SnapshotState};
use atoll_consensus::state::region::{
    CreateRequest, Intervals, NewSandbox, NodeHealth, RegionCommand, RegionNode, RegionOutcome,
    RegionRejection, RegionState,
};
use atoll_ops::spec::{AUTO_ARCHIVE_MINUTES, spec_of};
use atoll_ops::*;
use tokio::time::sleep;
use tracing::{debug, info, warn};
use uuid::Uuid;

use super::queue::NotPlaced;
use super::resources::ends_after;
use crate::organizations::secrets::NO_PROXY;
use crate::plane::not_found;
use crate::region::{RegionHandler, SETTLE_DEADLINE, rejected, unavailable};
use crate::volumes::BESIDE_VOLUMES;
use crate::volumes::buckets::NO_CLIENT;

/// Maximum placements proposed for one sandbox.
const PLACE_ATTEMPTS_MAX: usize = 4;

/// Within this time of starting, a node has exchanged heartbeats with all its peers, including the region
/// leader.
const KNOWS_NODES_WITHIN: Duration = Duration::from_secs(3);
pub(crate) const LOOKS_AGAIN_AFTER: Duration = Duration::from_millis(100);

const AUTO_STOP_MINUTES: u32 = 15;

impl RegionHandler {
    pub(crate) async fn create(
        &self,
        caller: &Caller,
        create: CreateSandbox,
    ) -> Result<SandboxView, OpError> {
        if let Some(request) = create.request {
            self.cluster.require(Feature::SandboxTokens, "does not support idempotent creates")?;
            if let Some(sandbox_id) = self.created_by(caller, request) {
                return self.made(sandbox_id).await;
            }
        }
        self.can_have_proxy(&create.egress, !create.secrets.is_empty())?;
        let linked_to = match &create.linked_to {
            Some(sandbox) => Some(self.linkable(caller, sandbox).await?),
            None => None,
        };
        let with = Attachments {
            linked_to,
            mounts: self.mounts(caller, &create.volumes).await?,
            secrets: self.secrets_named(caller, &create.secrets).await?,
        };
        let (snapshot_name, snapshot) = match &create.build {
            Some(params) => self.build(caller, params).await?,
            None => self.snapshot(caller, create.snapshot.as_deref()).await?,
        };
        let used = snapshot.key(&snapshot_name);
        let is_news = snapshot.is_news(now_ms());
        let request = create.request;
        let mut created = Box::pin(self.create_of(caller, create, with, snapshot_name, snapshot));
        let created = tokio::select! {
            biased;
            created = &mut created => created,
            () = self.note_use(used), if is_news => created.await,
        };
        match (created, request) {
            // Another node may have just executed the same idempotent request.
            (Err(error @ OpError::Conflict(_)), Some(request)) => {
                self.linearize().await?;
                match self.created_by(caller, request) {
                    Some(sandbox_id) => self.made(sandbox_id).await,
                    None => Err(error),
                }
            }
            (created, _) => created,
        }
    }

    pub(crate) fn created_by(&self, caller: &Caller, request: CreateRequest) -> Option<SandboxId> {
        self.group.read(|state| state.created_by(caller.organization_id, request.key))
    }

    pub(crate) async fn create_of(
        &self,
        caller: &Caller,
        create: CreateSandbox,
        with: Attachments,
        snapshot_name: String,
        snapshot: SnapshotRecord,
    ) -> Result<SandboxView, OpError> {
        let Attachments { linked_to, mounts, secrets } = with;
        let ordinal = self.group.read(|state| state.ordinal).ok_or_else(|| OpError::Unavailable {
            message: format!("region {} is initializing", self.region),
            retry_after_s: 1,
        })?;
        if create.ttl_minutes.is_some() {
            self.all_know_resizing()?;
        }
        let memory = self.memory_of(&create, &snapshot);
        let isolation = match memory {
            Some(_) => Isolation::Gvisor,
            None => isolation_of(&self.cluster, caller, &create)?.max(snapshot.isolation),
        };
        if Isolation::of_labels(&create.labels)
            .is_ok_and(|asked| asked.is_some_and(|asked| asked < snapshot.isolation))
        {
            let message = format!("sandboxes of {snapshot_name} run on gVisor; remove the label {ISOLATION}");
            return Err(OpError::BadRequest(message));
        }
        let patience = self.patience(caller, &create);
        let unbuilt = (snapshot.state != SnapshotState::Active).then_some(snapshot.id);
        let mut spec = spec_of(&create, snapshot_name, snapshot);
        let home = self.gathered(&mounts, Needs { resources: spec.resources, isolation }).await?;
        let at = match (&linked_to, home) {
            // A node that mounts buckets can also inject secrets.
            (None, None) if !create.buckets.is_empty() => Where::WithBuckets(self.peers.me()),
            (None, None) if !secrets.is_empty() => Where::WithSecrets(self.peers.me()),
            (None, None) => Where::Near(self.peers.me()),
            (None, Some(home)) => Where::Beside(home, BESIDE_VOLUMES),
            (Some(view), _) => Where::Beside(view.record.placement.node_id, "the one that it is linked to"),
        };
        if let Where::Beside(node_id, what) = at
            && !create.buckets.is_empty()
            && !self.peers.mounts_buckets(node_id)
        {
            let message =
                format!("the node of {what} has no rclone, which mounts buckets (`apt install rclone`)");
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
            },
            preview_token_hash: PreviewToken::derive(self.secrets.now().reveal(), sandbox_id).hash(),
            node_id: self.peers.me(),
            spec: SandboxSpec { link: linked_to.as_ref().map(|view| link(view, sandbox_id)), ..spec.clone() },
            destroy_at_ms: create.ttl_minutes.map(ends_after),
            request: create.request,
            memory: memory.clone(),
        };
        if let Some(snapshot_id) = unbuilt {
            return self.create_unbuilt(ordinal, snapshot_id, at, patience, &sandbox).await;
        }
        // Warm pool members have no links, and may be on nodes that cannot inject secrets.
        let any_member_will_do = spec.secrets.is_empty()
            || self.is_known_everywhere(&spec.secrets)
                && !self
                    .group
                    .read(|region| region.nodes.keys().any(|node_id| self.peers.cannot_link(*node_id)));
        if linked_to.is_none()
            && memory.is_none()
            && any_member_will_do
            && let Some(view) = self.claim(caller.organization_id, &spec, &sandbox).await?
        {
            return Ok(view);
        }
        let sandbox_id = SandboxId::new(ordinal, rand::random());
        let new = NewSandbox { node_id: at.node_id(), ..sandbox(sandbox_id) };
        self.let_others_first().await;
        let placed = self.place(Needs::from(&new.spec), at, |node_id| RegionCommand::CreateSandbox {
            sandbox_id,
            sandbox: Box::new(NewSandbox { node_id, ..new.clone() }),
            now_ms: now_ms(),
        });
        match placed.await {
            Ok(_told) => self.made(sandbox_id).await,
            Err(not_placed) => self.queue(sandbox_id, None, new, patience, not_placed).await,
        }
    }

    /// Returns the memory image that a new sandbox resumes from. The owner checks later whether its gVisor
    /// version is compatible.
    fn memory_of(&self, create: &CreateSandbox, snapshot: &SnapshotRecord) -> Option<String> {
        let is_to_share = Isolation::of_labels(&create.labels) == Ok(Some(Isolation::SharedKernel));
        let memory =
            snapshot.memory.as_ref().filter(|_| create.goes_on && !is_to_share && !has_docker(create))?;
        let can_copy = |node: &RegionNode| !node.isolation.is_default() && node.health == NodeHealth::Ready;
        let has_gvisor = |state: &RegionState| state.nodes.values().any(can_copy);
        let can_go_on = self.cluster.supports(Feature::MemoryForks) && self.group.read(has_gvisor);
        can_go_on.then(|| memory.image.clone())
    }

    /// Creates a sandbox whose image is not built yet. Returns without waiting for the build; clients can
    /// follow the build log.
    pub(crate) async fn create_unbuilt(
        &self,
        ordinal: RegionOrdinal,
        snapshot_id: uuid::Uuid,
        at: Where,
        patience: Option<u32>,
        sandbox: impl Fn(SandboxId) -> NewSandbox,
    ) -> Result<SandboxView, OpError> {
        let sandbox_id = SandboxId::new(ordinal, rand::random());
        let new = NewSandbox { node_id: at.node_id(), ..sandbox(sandbox_id) };
        self.let_others_first().await;
        let placed = self.place(Needs::from(&new.spec), at, |node_id| RegionCommand::CreateUnbuilt {
            sandbox_id,
            snapshot_id,
            sandbox: Box::new(NewSandbox { node_id, ..new.clone() }),
            now_ms: now_ms(),
        });
        let mut view = match placed.await {
            Ok(_told) => {
                info!(%sandbox_id, %snapshot_id, "created; waiting for the image build");
                let view = self.settled(sandbox_id, Duration::ZERO, |_| true).await?;
                view.ok_or_else(|| not_found(&sandbox_id))?
            }
            Err(not_placed) => self.queue(sandbox_id, Some(snapshot_id), new, patience, not_placed).await?,
        };
        // Report this even if the build has started, because SDKs stream the log only if create returns
        // `pending_build`.
        if let Some(build) = &mut view.build {
            build.progress = BuildProgress::Waiting;
        }
        Ok(view)
    }

    /// Waits for a new sandbox to run or fail.
    pub(crate) async fn made(&self, sandbox_id: SandboxId) -> Result<SandboxView, OpError> {
        let view = self.settled(sandbox_id, SETTLE_DEADLINE, |record| {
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
        needs: Needs,
        at: Where,
        command: impl Fn(NodeId) -> RegionCommand,
    ) -> Result<Told, NotPlaced> {
        let near = at.node_id();
        let is_unfit = |node_id: &NodeId| match at {
            Where::Near(_) => false,
            Where::WithSecrets(_) => self.peers.cannot_link(*node_id),
            Where::WithBuckets(_) => !self.peers.mounts_buckets(*node_id),
            Where::Beside(..) => *node_id != near,
        };
        let mut refused: BTreeSet<NodeId> =
            self.group.read(|region| region.nodes.keys().copied().filter(is_unfit).collect());
        if self.group.read(|region| region.nodes.len()) == refused.len() {
            match at {
                Where::WithSecrets(_) => {
                    let message = format!("no sandbox can have secrets here: {NO_PROXY}");
                    return Err(OpError::BadRequest(message).into());
                }
                Where::WithBuckets(_) => return Err(OpError::BadRequest(NO_CLIENT.into()).into()),
                Where::Near(_) | Where::Beside(..) => {}
            }
        }
        let patient_until = Instant::now() + KNOWS_NODES_WITHIN;
        for _ in 0..PLACE_ATTEMPTS_MAX {
            let node_id = match self.choose(needs, near, &refused, patient_until).await {
                Ok(node_id) => node_id,
                Err(why_not) => {
                    let room = self.room_of_members(needs, &refused).await;
                    room.ok_or_else(|| at.no_room(&why_not))?
                }
            };
            let command = command(node_id);
            self.check_footprint(&command)?;
            let told = tell(&self.cluster, &self.claims.link, node_id, &command);
            match self.group.propose(command).await.map_err(unavailable)? {
                RegionOutcome::Applied => return Ok(told),
                RegionOutcome::Rejected(
                    rejection @ (RegionRejection::NodeNotReady
                    | RegionRejection::NoRoom
                    | RegionRejection::NodeUnknown),
                ) => {
                    warn!(%node_id, %rejection, "placement rejected; retrying");
                    refused.insert(node_id);
                }
                RegionOutcome::Rejected(rejection) => return Err(rejected(rejection).into()),
            }
        }
        let message = format!("{PLACE_ATTEMPTS_MAX} nodes refused the sandbox in turn; try again");
        Err(NotPlaced::Full(OpError::NoRoom(message)))
    }

    /// Chooses the next node to try. Waits until `deadline` for transient conditions, such as a node restart,
    /// to clear.
    async fn choose(
        &self,
        needs: Needs,
        near: NodeId,
        refused_by: &BTreeSet<NodeId>,
        patient_until: Instant,
    ) -> Result<NodeId, Unschedulable> {
        loop {
            let request = PlaceRequest { needs, asking_node_id: near, refused_by, random: rand::random() };
            let loads = self.peers.loads();
            let placed = self
                .cluster
                .read(|cluster| self.group.read(|region| place(cluster, region, &loads, &request)));
            match placed {
                Err(why_not) if why_not.is_brief() && Instant::now() < patient_until => {
                    sleep(LOOKS_AGAIN_AFTER).await;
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
        let look = || {
            self.cluster.read(|state| {
                let (name, snapshot) = state.snapshot(caller.organization_id, name)?;
                Some((name.clone(), snapshot.clone()))
            })
        };
        let why_not = |(name, snapshot): &(String, SnapshotRecord)| snapshot.why_unusable(name, &self.region);
        if let Some(found) = look().filter(|found| why_not(found).is_none()) {
            return Ok(found);
        }
        // The snapshot may have just been created or activated through another node.
        self.cluster.linearize().await.map_err(unavailable)?;
        let found = look().ok_or_else(|| OpError::NotFound(format!("Snapshot {name} not found")))?;
        match why_not(&found) {
            None => Ok(found),
            Some(why_not) => Err(OpError::BadRequest(why_not)),
        }
    }

    /// Updates the snapshot's last-use time. Best effort: runs concurrently with the create and is dropped if
    /// that finishes first.
    pub(crate) async fn note_use(&self, key: SnapshotKey) {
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
    let isolation = Isolation::of_labels(&create.labels).map_err(OpError::BadRequest)?.unwrap_or(required);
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
pub(crate) enum Where {
    /// On any node, preferably this one.
    Near(NodeId),
    /// Like `Near`, but only on nodes that can inject secrets.
    WithSecrets(NodeId),
    /// Like `Near`, but only on nodes that can mount buckets.
    WithBuckets(NodeId),
    /// Only on this node. The string names the colocated resource, for error messages.
    Beside(NodeId, &'static str),
}

impl Where {
    fn node_id(self) -> NodeId {
        let (Where::Near(node_id)
        | Where::WithSecrets(node_id)
        | Where::WithBuckets(node_id)
        | Where::Beside(node_id, _)) = self;
        node_id
    }

    fn no_room(self, why_not: &Unschedulable) -> NotPlaced {
        let node = match self {
            Where::Near(_) | Where::WithSecrets(_) | Where::WithBuckets(_) => None,
            Where::Beside(node_id, what) => {
                why_not.nodes.iter().find(|node| node.node_id == node_id).map(|node| (node, what))
            }
        };
        if !why_not.nodes.is_empty() && why_not.nodes.iter().all(|node| node.reason == Reason::NoGvisor) {
            let message = format!(
                "no node here has gVisor, which the label {ISOLATION} or {DOCKER}, the snapshot's class or the organization asks for"
            );
            return OpError::BadRequest(message).into();
        }
        let Some((PassedOver { name, reason, .. }, what)) = node else {
            return NotPlaced::Full(OpError::NoRoom(why_not.to_string()));
        };
        let message =
            format!("the sandbox must run on {name}, beside {what}, and that node cannot take it: {reason}");
        NotPlaced::Full(match reason {
            // No other node may take it and waiting rarely helps, so clients are not told to retry.
            Reason::Cpus { .. }
            | Reason::Memory { .. }
            | Reason::Disk { .. }
            | Reason::Full { .. }
            | Reason::NoGvisor => OpError::Conflict(message),
            _ => OpError::NoRoom(message),
        })
    }
}
