//! Operations on the catalogue: an organization's snapshots, and the registries that it pulls from. The pulls themselves are
//! in `atoll_store::catalogue`.

mod build;

use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, SnapshotId};
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::Resources;
use atoll_api_rest::SnapshotWarming;
use atoll_cluster::context::NodeContext;
use atoll_cluster::settings::LiveSettings;
use atoll_common::clock::now_ms;
use atoll_common::config::DEFAULT_RESOURCES;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{
    Activation, ClusterCommand, ClusterOutcome, ClusterRejection, Listing, RegistryRecord, SnapshotRecord,
    SnapshotSource, SnapshotState, TagChange,
};
use atoll_images::store::Version;
use atoll_ops::builds::is_build;
use atoll_ops::callers::may_administer;
use atoll_ops::catalogue::{self as ops, CatalogueOp};
use atoll_ops::*;
use atoll_store::credentials::password_purpose;
use atoll_store::layers::LayerCache;
use atoll_store::names;
use atoll_store::replication::mirror::Mirror;
use tracing::info;
use uuid::Uuid;

use crate::catalogue::build::retry_command;
use crate::organizations::default_region;
use crate::region::unavailable;
use crate::requirements::require_region;

/// After this time, a copy to another region is reported as pending. The receiving node continues it.
const COPY_WAIT: Duration = Duration::from_secs(15);

pub(crate) struct CatalogueHandler {
    pub(crate) home: RegionName,
    pub(crate) cluster: ClusterGroup,
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) layers: Arc<LayerCache>,
    pub(crate) mirror: Mirror,
    settings: Arc<LiveSettings>,
}

impl CatalogueHandler {
    pub(crate) fn new(node: &NodeContext, layers: Arc<LayerCache>, mirror: Mirror) -> CatalogueHandler {
        CatalogueHandler {
            home: node.home.clone(),
            cluster: node.cluster.clone(),
            secrets: node.secrets.clone(),
            layers,
            mirror,
            settings: node.settings.clone(),
        }
    }

    pub async fn perform(&self, caller: &Caller, op: CatalogueOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            CatalogueOp::ListSnapshots(ops::ListSnapshots(query)) => {
                self.cluster.catch_up().await;
                ops::ListSnapshots::reply(
                    self.cluster.read(|state| query.select(state.snapshots_of(caller.organization_id))),
                )
            }
            CatalogueOp::FindSnapshots(ops::FindSnapshots { prefix, allow_stale }) => {
                if !allow_stale {
                    self.cluster.catch_up().await;
                }
                ops::FindSnapshots::reply(self.snapshots(caller, &prefix))
            }
            CatalogueOp::GetSnapshot(ops::GetSnapshot { id_or_name }) => {
                self.cluster.catch_up().await;
                ops::GetSnapshot::reply(self.snapshot(caller, &id_or_name)?)
            }
            CatalogueOp::CreateSnapshot(ops::CreateSnapshot(new)) => {
                ops::CreateSnapshot::reply(self.create_snapshot(caller, new).await?)
            }
            CatalogueOp::ActivateSnapshot(ops::ActivateSnapshot { id_or_name, activation }) => {
                ops::ActivateSnapshot::reply(self.activate_snapshot(caller, &id_or_name, activation).await?)
            }
            CatalogueOp::RetrySnapshot(ops::RetrySnapshot { id_or_name }) => {
                ops::RetrySnapshot::reply(self.retry_snapshot(caller, &id_or_name).await?)
            }
            CatalogueOp::TagSnapshot(ops::TagSnapshot { id_or_name, change }) => {
                ops::TagSnapshot::reply(self.tag_snapshot(caller, &id_or_name, change).await?)
            }
            CatalogueOp::LocateSnapshot(ops::LocateSnapshot { id_or_name }) => {
                let (_, snapshot) = self.snapshot(caller, &id_or_name)?;
                ops::LocateSnapshot::reply(self.mirror.locate(&snapshot).await)
            }
            CatalogueOp::WarmSnapshot(warm) => {
                ops::WarmSnapshot::reply(self.warm_snapshot(caller, warm).await?)
            }
            CatalogueOp::DeleteSnapshot(ops::DeleteSnapshot { id_or_name }) => {
                ops::DeleteSnapshot::reply(self.delete_snapshot(caller, &id_or_name).await?)
            }
            CatalogueOp::ListRegistries(_) => ops::ListRegistries::reply(self.registries(caller).await?),
            CatalogueOp::GetRegistry(ops::GetRegistry { registry_id }) => {
                self.cluster.catch_up().await;
                ops::GetRegistry::reply((registry_id, self.registry(caller, registry_id)?))
            }
            CatalogueOp::CreateRegistry(ops::CreateRegistry(spec)) => {
                ops::CreateRegistry::reply(self.create_registry(caller, spec).await?)
            }
            CatalogueOp::UpdateRegistry(ops::UpdateRegistry { registry_id, registry }) => {
                ops::UpdateRegistry::reply(self.update_registry(caller, registry_id, registry).await?)
            }
            CatalogueOp::DeleteRegistry(ops::DeleteRegistry { registry_id }) => {
                ops::DeleteRegistry::reply(self.delete_registry(caller, registry_id).await?)
            }
            CatalogueOp::ListSecrets(_) => ops::ListSecrets::reply(self.list_secrets(caller).await?),
            CatalogueOp::GetSecret(ops::GetSecret { secret_id }) => {
                self.cluster.catch_up().await;
                ops::GetSecret::reply(self.local_secret(caller, secret_id)?)
            }
            CatalogueOp::CreateSecret(ops::CreateSecret { name, secret }) => {
                ops::CreateSecret::reply(self.create_secret(caller, name, secret).await?)
            }
            CatalogueOp::UpdateSecret(ops::UpdateSecret { secret_id, secret }) => {
                ops::UpdateSecret::reply(self.update_secret(caller, secret_id, secret).await?)
            }
            CatalogueOp::DeleteSecret(ops::DeleteSecret { secret_id }) => {
                ops::DeleteSecret::reply(self.delete_secret(caller, secret_id).await?)
            }
        })
    }

    fn snapshots(&self, caller: &Caller, prefix: &str) -> Vec<(String, SnapshotRecord)> {
        self.cluster.read(|state| {
            state
                .snapshots_with_prefix(caller.organization_id, prefix)
                .filter(|(_, snapshot)| snapshot.listing == Listing::Listed)
                .map(|(name, snapshot)| (name.clone(), snapshot.clone()))
                .collect()
        })
    }

    async fn warm_snapshot(
        &self,
        caller: &Caller,
        warm: ops::WarmSnapshot,
    ) -> Result<SnapshotWarming, OpError> {
        self.linearize().await?;
        let (name, snapshot) = self.snapshot(caller, &warm.id_or_name)?;
        let region = warm.region.unwrap_or_else(|| default_region(&self.cluster, &self.home, caller));
        require_region(&self.cluster, &region)?;
        if let Some(reason) = snapshot.unusable_reason(&name, &region) {
            return Err(OpError::BadRequest(reason));
        }
        let mut warming =
            self.layers.warm_region(snapshot.image.clone(), snapshot.architecture, region.clone()).await;
        // Warmed layers can be evicted, and do not include the snapshot's memory.
        if warming.pending == 0 && warming.failures.is_empty() {
            match tokio::time::timeout(COPY_WAIT, self.mirror.copy(&snapshot, &region)).await {
                Ok(true) => {}
                Ok(false) => {
                    let message = format!(
                        "no node of region {region} could store a replica of {name}; see `atoll status`"
                    );
                    return Err(OpError::unavailable(message, 5));
                }
                Err(_) => (warming.ready, warming.pending) = (warming.ready.saturating_sub(1), 1),
            }
        }
        Ok(warming)
    }

    async fn registries(&self, caller: &Caller) -> Result<Vec<(Uuid, RegistryRecord)>, OpError> {
        self.cluster.catch_up().await;
        Ok(self.cluster.read(|state| {
            let own = state.registries_of(caller.organization_id);
            own.map(|(registry_id, registry)| (*registry_id, registry.clone())).collect()
        }))
    }

    async fn delete_registry(&self, caller: &Caller, registry_id: Uuid) -> Result<(), OpError> {
        self.linearize().await?;
        self.registry(caller, registry_id)?;
        let organization_id = caller.organization_id;
        self.propose(ClusterCommand::DeleteRegistry { registry_id, organization_id }).await
    }

    async fn create_snapshot(
        &self,
        caller: &Caller,
        new: NewSnapshot,
    ) -> Result<(String, SnapshotRecord), OpError> {
        let NewSnapshot { name, source, entrypoint, cpu, memory_gib, disk_gib, region, isolation, tags } =
            new;
        self.linearize().await?;
        // A request names a class, which stands for its weakest level.
        let linux_vm_class = self.settings.current().config.linux_vm_class.unwrap_or(Isolation::Gvisor);
        let isolation = if isolation.is_default() { isolation } else { isolation.max(linux_vm_class) };
        if let Some(region) = &region {
            require_region(&self.cluster, region)?;
        }
        let source = match source {
            SnapshotSource::Image { name } => SnapshotSource::Image { name: self.image_name(caller, &name)? },
            other => other,
        };
        let resources = Resources {
            cpu: cpu.unwrap_or(DEFAULT_RESOURCES.cpu),
            memory_gib: memory_gib.unwrap_or(DEFAULT_RESOURCES.memory_gib),
            disk_gib: disk_gib.unwrap_or(DEFAULT_RESOURCES.disk_gib),
        };
        let build_region = region.clone().unwrap_or_else(|| self.home.clone());
        // Build names are reserved, so users cannot choose them.
        let listing = if is_build(&name) { Listing::Unlisted } else { Listing::Listed };
        let now_ms = now_ms();
        let snapshot = SnapshotRecord {
            tags: tags.map(|tags| tags.into_iter().map(|tag| (tag, now_ms)).collect()),
            listing,
            entrypoint,
            isolation,
            regions: region.into_iter().collect(),
            made_in: Some(build_region),
            ..SnapshotRecord::pending(
                SnapshotId(Uuid::new_v4()),
                caller.organization_id,
                source,
                resources,
                now_ms,
            )
        };
        let key = snapshot.key(&name);
        self.propose(self.cluster.read(|state| state.create_snapshot_command(name, snapshot))).await?;
        info!(snapshot = key.name, snapshot_id = %key.id, "snapshot requested");
        self.snapshot(caller, &key.name)
    }

    /// Resolves a name to an image of an external registry, or to one that the caller's organization has pushed.
    fn image_name(&self, caller: &Caller, name: &str) -> Result<String, OpError> {
        let image = self.cluster.read(|state| names::resolve(state, caller.organization_id, name));
        let image = image.map_err(|error| OpError::BadRequest(format!("imageName: {error}")))?;
        if !image.is_local() && is_floating(&image.version) {
            return Err(OpError::BadRequest(format!(
                "imageName: give {name} a fixed tag or a digest, not latest, lts or stable"
            )));
        }
        Ok(image.to_string())
    }

    async fn activate_snapshot(
        &self,
        caller: &Caller,
        id_or_name: &str,
        activation: Activation,
    ) -> Result<(String, SnapshotRecord), OpError> {
        self.linearize().await?;
        let (name, snapshot) = self.snapshot_for_update(caller, id_or_name)?;
        let desired = match activation {
            Activation::Active => SnapshotState::Active,
            Activation::Inactive => SnapshotState::Inactive,
        };
        if activation == Activation::Active && snapshot.state == desired {
            return Err(OpError::BadRequest(format!("Snapshot {name} is already active")));
        }
        let key = snapshot.key(&name);
        self.propose(ClusterCommand::ActivateSnapshot { key, activation, now_ms: now_ms() }).await?;
        self.snapshot(caller, &name)
    }

    /// Retries a failed snapshot or reactivates an inactive one. Has no effect in other states.
    async fn retry_snapshot(
        &self,
        caller: &Caller,
        id_or_name: &str,
    ) -> Result<(String, SnapshotRecord), OpError> {
        self.linearize().await?;
        let (name, snapshot) = self.snapshot_for_update(caller, id_or_name)?;
        if let Some(command) = retry_command(snapshot.key(&name), &snapshot) {
            self.propose(command).await?;
        }
        self.snapshot(caller, &name)
    }

    async fn tag_snapshot(
        &self,
        caller: &Caller,
        id_or_name: &str,
        change: TagChange,
    ) -> Result<(), OpError> {
        self.linearize().await?;
        let (name, snapshot) = self.snapshot_for_update(caller, id_or_name)?;
        self.propose(ClusterCommand::TagSnapshot { key: snapshot.key(&name), change }).await
    }

    async fn delete_snapshot(&self, caller: &Caller, id_or_name: &str) -> Result<(), OpError> {
        self.linearize().await?;
        let (name, snapshot) = self.snapshot_for_update(caller, id_or_name)?;
        let key = snapshot.key(&name);
        self.propose(ClusterCommand::RemoveSnapshot { key, now_ms: Some(now_ms()) }).await?;
        info!(snapshot = name, snapshot_id = %snapshot.id, "snapshot deleted");
        Ok(())
    }

    async fn create_registry(
        &self,
        caller: &Caller,
        spec: RegistrySpec,
    ) -> Result<(Uuid, RegistryRecord), OpError> {
        let RegistrySpec { name, url, host, username, password, project } = spec;
        let password = password.ok_or_else(|| OpError::BadRequest("password is required".into()))?;
        let (registry_id, now_ms) = (Uuid::new_v4(), now_ms());
        let registry = RegistryRecord {
            organization_id: caller.organization_id,
            name,
            url,
            host,
            username,
            sealed_password: Vec::new(),
            project: project.unwrap_or_default(),
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
        };
        self.put_registry(registry_id, registry, Some(password.0.into_bytes())).await
    }

    async fn update_registry(
        &self,
        caller: &Caller,
        registry_id: Uuid,
        spec: RegistrySpec,
    ) -> Result<(Uuid, RegistryRecord), OpError> {
        self.linearize().await?;
        let before = self.registry(caller, registry_id)?;
        let RegistrySpec { name, url, host, username, password, project } = spec;
        let password = match password {
            Some(password) => Some(password.0.into_bytes()),
            // Otherwise a user who can edit a registry could redirect its password to their own host.
            None if host != before.host => {
                return Err(OpError::BadRequest(
                    "send the password again when you change the registry's url".into(),
                ));
            }
            None => {
                self.secrets.current().unseal(&password_purpose(registry_id), &before.sealed_password).ok()
            }
        };
        let registry = RegistryRecord {
            name,
            url,
            host,
            username,
            project: project.unwrap_or(before.project),
            updated_at_ms: now_ms(),
            ..before
        };
        self.put_registry(registry_id, registry, password).await
    }

    /// Stores a registry. `password` is `None` if the existing password is unchanged and cannot be decrypted.
    async fn put_registry(
        &self,
        registry_id: Uuid,
        mut registry: RegistryRecord,
        password: Option<Vec<u8>>,
    ) -> Result<(Uuid, RegistryRecord), OpError> {
        loop {
            let secret = self.secrets.current();
            if let Some(password) = &password {
                registry.sealed_password = secret.seal(&password_purpose(registry_id), password);
            }
            self.propose(ClusterCommand::PutRegistry { registry_id, registry: registry.clone() }).await?;
            // If the cluster secret was rotated concurrently, the password must be sealed again.
            if self.secrets.current() == secret {
                return Ok((registry_id, registry));
            }
        }
    }

    fn registry(&self, caller: &Caller, registry_id: Uuid) -> Result<RegistryRecord, OpError> {
        let own = |registry: &&RegistryRecord| registry.organization_id == caller.organization_id;
        let found = self.cluster.read(|state| state.registries.get(&registry_id).filter(own).cloned());
        found.ok_or_else(|| OpError::NotFound(format!("Registry {registry_id} not found")))
    }

    fn snapshot(&self, caller: &Caller, id_or_name: &str) -> Result<(String, SnapshotRecord), OpError> {
        let found = self.cluster.read(|state| {
            let (name, snapshot) = state.snapshot(caller.organization_id, id_or_name)?;
            Some((name.clone(), snapshot.clone()))
        });
        found.ok_or_else(|| OpError::NotFound(format!("Snapshot {id_or_name} not found")))
    }

    /// Looks up a snapshot for modification. Only administrators may modify shared snapshots.
    fn snapshot_for_update(
        &self,
        caller: &Caller,
        id_or_name: &str,
    ) -> Result<(String, SnapshotRecord), OpError> {
        let (name, snapshot) = self.snapshot(caller, id_or_name)?;
        if snapshot.organization_id.is_none() && !self.cluster.read(|state| may_administer(state, caller)) {
            return Err(OpError::Forbidden(format!(
                "Snapshot {name} is shared by all organizations; only an administrator can change it"
            )));
        }
        Ok((name, snapshot))
    }

    pub(crate) async fn propose(&self, command: ClusterCommand) -> Result<(), OpError> {
        match self.cluster.propose(command).await.map_err(unavailable)? {
            ClusterOutcome::Applied => Ok(()),
            ClusterOutcome::Rejected(rejection) => Err(map_rejection(rejection)),
        }
    }

    pub(crate) async fn linearize(&self) -> Result<(), OpError> {
        self.cluster.linearize().await.map_err(unavailable)
    }
}

/// Returns whether the tag moves regularly, which would make a snapshot non-reproducible.
fn is_floating(version: &Version) -> bool {
    matches!(version, Version::Tag(tag) if matches!(tag.as_str(), "latest" | "lts" | "stable"))
}

pub(crate) fn map_rejection(rejection: ClusterRejection) -> OpError {
    let message = rejection.to_string();
    match rejection {
        ClusterRejection::NotFound => OpError::NotFound(message),
        ClusterRejection::SnapshotNameTaken(_)
        | ClusterRejection::SecretNameTaken(_)
        | ClusterRejection::BucketNameTaken(_) => OpError::Conflict(message),
        ClusterRejection::SnapshotIs(_)
        | ClusterRejection::TooManySnapshots(_)
        | ClusterRejection::SnapshotsTooLarge(_)
        | ClusterRejection::TooManyTags(_)
        | ClusterRejection::TooManyRegistries(_)
        | ClusterRejection::TooManySecrets(_)
        | ClusterRejection::BucketEgressDenied { .. }
        | ClusterRejection::TooManyBuckets(_) => OpError::BadRequest(message),
        other => OpError::Internal(other.to_string()),
    }
}
