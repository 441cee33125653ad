//! Creates sandboxes: resolves the request's names, and performs the steps that [`atoll_consensus::create`] plans.

use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{RegionOrdinal, SandboxId};
use atoll_api::labels::LabelSettings;
use atoll_api::sandbox::{Desired, Egress, Link, Phase, RecordKind, SandboxSpec, VersionMount, VolumeMount};
use atoll_api::secrets::AttachedSecrets;
use atoll_api::tokens::PreviewToken;
use atoll_api_rest::BuildProgress;
use atoll_common::clock::now_ms;
use atoll_consensus::create::{
    Admitted, Attempts, CreatePlan, SandboxRequest, admit, check_isolation, plan_create,
};
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::queue::QUEUE_DEPTH_MAX;
use atoll_consensus::state::cluster::{ClusterCommand, SnapshotKey, SnapshotRecord};
use atoll_consensus::state::region::{IdempotencyKey, Intervals, NewSandbox, RegionCommand};
use atoll_ops::spec::{AUTO_ARCHIVE_MINUTES, egress_of, spec_of};
use atoll_ops::*;
use tracing::{debug, info};

use super::placement::map_create_rejection;
use super::resources::expiry_after;
use crate::organizations::secrets::{are_secrets_replicated, resolve_secrets, validate_proxy};
use crate::plane::not_found;
use crate::region::{RegionHandler, SETTLE_TIMEOUT, unavailable};

const AUTO_STOP_MINUTES: u32 = 15;

impl RegionHandler {
    pub(crate) async fn create(
        &self,
        caller: &Caller,
        mut create: CreateSandbox,
    ) -> Result<SandboxView, OpError> {
        if let Some(sandbox_id) = create.request.and_then(|request| self.created_by(caller, request)) {
            return self.wait_until_created(sandbox_id).await;
        }
        self.validate_egress(caller, &create, &create.egress).await?;
        let linked_to = match &create.linked_to {
            Some(sandbox) => Some(self.find_linkable(caller, sandbox).await?),
            None => None,
        };
        let (mounts, volume_versions) = self.mounts(caller, &create.volumes).await?;
        let attachments = Attachments {
            linked_to,
            mounts,
            volume_versions,
            secrets: resolve_secrets(&self.cluster, caller, &create.secrets).await?,
        };
        let (snapshot_name, snapshot) = match &create.build {
            Some(params) => self.build(caller, params).await?,
            None => self.snapshot(caller, create.snapshot.as_deref()).await?,
        };
        let egress = egress_of(&create, snapshot.egress.as_deref());
        if egress != create.egress {
            self.validate_egress(caller, &create, &egress).await.map_err(|error| match error {
                OpError::BadRequest(reason) => OpError::BadRequest(format!(
                    "cannot inherit the network policy of {snapshot_name}, so give another in the request: {reason}"
                )),
                error => error,
            })?;
        }
        self.add_default_labels(caller.organization_id, &mut create, &snapshot_name, &snapshot);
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

    async fn validate_egress(
        &self,
        caller: &Caller,
        create: &CreateSandbox,
        egress: &Egress,
    ) -> Result<(), OpError> {
        validate_proxy(egress, !create.secrets.is_empty())?;
        match &egress.policy {
            Some(policy) => self.confirm_rule_sets(caller, &policy.rules).await,
            None => Ok(()),
        }
    }

    pub(crate) fn created_by(&self, caller: &Caller, request: IdempotencyKey) -> Option<SandboxId> {
        self.group.read(|state| state.created_by(caller.organization_id, request.key))
    }

    async fn create_from_snapshot(
        &self,
        caller: &Caller,
        create: CreateSandbox,
        attachments: Attachments,
        snapshot_name: String,
        snapshot: SnapshotRecord,
    ) -> Result<SandboxView, OpError> {
        let Attachments { linked_to, mounts, volume_versions, secrets } = attachments;
        let ordinal = self
            .group
            .read(|state| state.ordinal)
            .ok_or_else(|| OpError::unavailable(format!("region {} is initializing", self.region), 1))?;
        let settings = LabelSettings::parse(&create.labels).map_err(OpError::BadRequest)?;
        let request = SandboxRequest {
            organization_id: caller.organization_id,
            settings: LabelSettings {
                architecture: create.architecture.or(settings.architecture),
                ..settings
            },
            snapshot: &snapshot,
            resume_memory: create.resume_memory,
            queue_minutes: create.queue_minutes,
            near: self.layers.preferred_node(&snapshot, &self.region),
            linked_node: linked_to.as_ref().map(|view| view.record.placement.node_id),
            are_secrets_replicated: are_secrets_replicated(&self.cluster, &secrets),
            spec: SandboxSpec {
                kind: RecordKind::Sandbox { volumes: mounts },
                volume_versions,
                secrets,
                ..spec_of(&create, snapshot_name, snapshot.clone())
            },
        };
        let admitted = self.cluster.read(|cluster| self.group.read(|region| admit(cluster, region, request)));
        let mut admitted = admitted.map_err(map_create_rejection)?;
        admitted.requested_node = create.node_id;
        self.prepare_volume_versions(&mut admitted.spec).await?;
        admitted.volume_node =
            self.colocate_volumes(admitted.spec.kind.mounts(), admitted.requirements()).await?;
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
            pinned_labels: create.pinned_labels.clone(),
            public: create.public,
            intervals: Intervals {
                auto_stop_minutes: create.auto_stop_minutes.unwrap_or(AUTO_STOP_MINUTES),
                auto_pause_minutes: create.auto_pause_minutes.unwrap_or(0),
                auto_archive_minutes: create.auto_archive_minutes.unwrap_or(AUTO_ARCHIVE_MINUTES),
                auto_delete_minutes: create.auto_delete_minutes.unwrap_or(-1),
                deletes_when_idle: Some(create.deletes_when_idle),
                timeout: create.timeout,
            },
            preview_token_hash: PreviewToken::derive(self.secrets.current().reveal(), sandbox_id).hash(),
            node_id: admitted.constraint().node_id(),
            spec: SandboxSpec {
                link: linked_to.as_ref().map(|view| link(view, sandbox_id)),
                ..admitted.spec.clone()
            },
            destroy_at_ms: create.ttl_minutes.map(expiry_after),
            request: create.request,
            memory: admitted.memory.clone(),
        };
        // The previous release forwards only the timeout.
        let is_e2b = create.is_e2b || !self.cluster.is_upgraded() && create.timeout.is_some();
        self.perform_create(new_sandbox_id(ordinal, is_e2b), &admitted, &sandbox).await
    }

    /// Performs planned steps until one ends the request. `sandbox` returns the new sandbox for a given ID, because
    /// a claim uses that of the pool's member.
    async fn perform_create(
        &self,
        sandbox_id: SandboxId,
        admitted: &Admitted,
        sandbox: &(dyn Fn(SandboxId) -> NewSandbox + Sync),
    ) -> Result<SandboxView, OpError> {
        let mut attempts = Attempts::default();
        let on = |node_id| Box::new(NewSandbox { node_id, ..sandbox(sandbox_id) });
        loop {
            match self.with_view(|view| plan_create(view, admitted, &attempts, rand::random())) {
                CreatePlan::Claim(pool_id) => match self.claim(pool_id, &admitted.spec, sandbox).await? {
                    Some(view) => return Ok(view),
                    None => attempts.record_failed_claim(),
                },
                CreatePlan::Place(target) => {
                    let command = |node_id| RegionCommand::CreateSandbox {
                        sandbox_id,
                        sandbox: on(node_id),
                        now_ms: now_ms(),
                    };
                    if let Some(_trace_guard) = self.propose_on(target, command, &mut attempts).await? {
                        return self.wait_until_created(sandbox_id).await;
                    }
                }
                CreatePlan::WaitForBuild { snapshot_id, target } => {
                    let command = |node_id| RegionCommand::CreateUnbuilt {
                        sandbox_id,
                        snapshot_id,
                        sandbox: on(node_id),
                        now_ms: now_ms(),
                    };
                    if self.propose_on(target, command, &mut attempts).await?.is_some() {
                        info!(%sandbox_id, %snapshot_id, "created; waiting for the image build");
                        return self.view_of_waiting(sandbox_id, admitted).await;
                    }
                }
                CreatePlan::Queue { minutes } => {
                    self.propose(RegionCommand::QueueSandbox {
                        sandbox_id,
                        snapshot_id: admitted.pending_build,
                        minutes,
                        waiting_max: Some(QUEUE_DEPTH_MAX),
                        sandbox: Box::new(sandbox(sandbox_id)),
                        now_ms: now_ms(),
                    })
                    .await?;
                    info!(%sandbox_id, minutes, "created; waiting for capacity");
                    return self.view_of_waiting(sandbox_id, admitted).await;
                }
                CreatePlan::Retry(delay) => self.delay(delay, &mut attempts).await,
                CreatePlan::Reject(rejection) => return Err(map_create_rejection(rejection)),
            }
        }
    }

    /// Returns a new sandbox without waiting for its capacity or its build. Clients can follow the build log.
    async fn view_of_waiting(
        &self,
        sandbox_id: SandboxId,
        admitted: &Admitted,
    ) -> Result<SandboxView, OpError> {
        let view = self.wait_for(sandbox_id, Duration::ZERO, |_| true).await?;
        let mut view = view.ok_or_else(|| not_found(&sandbox_id))?;
        // Report this even if the build has started, because SDKs stream the log only if create returns
        // `pending_build`.
        if let Some(build) = view.build.as_mut().filter(|_| admitted.pending_build.is_some()) {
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

pub(super) fn new_sandbox_id(region: RegionOrdinal, is_e2b: bool) -> SandboxId {
    let sandbox_id = SandboxId::new(region, rand::random());
    if is_e2b { sandbox_id.with_e2b_mark() } else { sandbox_id }
}

/// Checks that the cluster and the organization allow the requested isolation level.
pub(crate) fn validate_isolation(
    cluster: &ClusterGroup,
    caller: &Caller,
    create: &CreateSandbox,
) -> Result<(), OpError> {
    let settings = LabelSettings::parse(&create.labels).map_err(OpError::BadRequest)?;
    let checked = cluster.read(|state| check_isolation(state, caller.organization_id, &settings));
    checked.map(drop).map_err(map_create_rejection)
}

/// Existing resources to attach to a new sandbox.
struct Attachments {
    linked_to: Option<SandboxView>,
    mounts: Vec<VolumeMount>,
    volume_versions: Vec<VersionMount>,
    secrets: AttachedSecrets,
}
