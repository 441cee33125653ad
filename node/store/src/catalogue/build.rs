//! Builds a snapshot from a Dockerfile, with its organization's access to base images.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use atoll_api::architecture::Architecture;
use atoll_api::egress::EgressPolicy;
use atoll_api::ids::{ImageRef, OrganizationId};
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{SnapshotKey, SnapshotReport, SnapshotState};
use atoll_images::build::{AuthorizedBase, BaseAccess, BuildRequest, BuildState, Builds, StartError};
use atoll_images::store::{InUseGuard, Origin, Reference, Store, StoreError, Version};
use atoll_runtime::{Digest, Image, ImageConfig, Layer};
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::warn;

use super::{failed, full_disk};
use crate::build_logs::BuildId;
use crate::catalogue::Puller;
use crate::credentials::RegistryPasswords;
use crate::names;
use crate::replicator::Replicator;
use crate::s3::Contexts;

pub struct Builder {
    /// `None` with the Docker runtime, which keeps its own images.
    pub(crate) builds: Option<Builds>,
    pub(crate) store: Store,
    pub(crate) contexts: Contexts,
    pub(crate) replicator: Replicator,
    pub(crate) cluster: ClusterGroup,
    pub(crate) passwords: RegistryPasswords,
    pub(crate) own: names::OwnImages,
}

impl Builder {
    pub fn new(
        builds: Option<Builds>,
        contexts: Contexts,
        replicator: Replicator,
        puller: &Puller,
    ) -> Builder {
        let (store, passwords, own) = (puller.store.clone(), puller.passwords.clone(), puller.own.clone());
        Builder { builds, store, contexts, cluster: replicator.cluster.clone(), replicator, passwords, own }
    }

    /// Returns whether any client is following the build log.
    pub fn has_viewers(&self, key: &SnapshotKey, attempt: u64) -> bool {
        let id = BuildId { snapshot_id: key.id, attempt }.to_string();
        self.builds.as_ref().and_then(|builds| builds.log(&id)).is_some_and(|log| log.followers() > 0)
    }

    /// Dropping the future cancels the build.
    pub async fn build(
        &self,
        key: &SnapshotKey,
        attempt: u64,
        organization_id: OrganizationId,
        dockerfile: &str,
        context_hashes: &[String],
    ) -> SnapshotReport {
        let Some(builds) = &self.builds else {
            return failed("this node uses the Docker runtime; builds require the embedded runtime");
        };
        let id = BuildId { snapshot_id: key.id, attempt }.to_string();
        // This retains the build's layers until its image is published.
        let access = Arc::new(OrganizationImages {
            organization_id,
            cluster: self.cluster.clone(),
            passwords: self.passwords.clone(),
            store: self.store.clone(),
            own: self.own.clone(),
            retained: Mutex::default(),
        });
        let start = || self.start(builds, &id, access.clone(), dockerfile, context_hashes);
        let mut states = match full_disk::retry(start).await {
            Ok(states) => states,
            Err(error) => return failed(&error.to_string()),
        };
        let mut guard = CancelGuard { builds, id: Some(id) };
        let final_state = states.wait_for(BuildState::is_final).await.map(|state| state.clone());
        guard.id = None;
        match final_state {
            Ok(BuildState::Built(image)) => match self.publish(key, organization_id, &image).await {
                Ok(report) => report,
                Err(error) => failed(&error.to_string()),
            },
            Ok(BuildState::Failed(reason)) => failed(&reason),
            Ok(BuildState::Waiting | BuildState::Running) | Err(_) => failed("the build was interrupted"),
        }
    }

    /// Fetches the build's contexts and queues the build.
    async fn start(
        &self,
        builds: &Builds,
        id: &str,
        access: Arc<OrganizationImages>,
        dockerfile: &str,
        context_hashes: &[String],
    ) -> Result<watch::Receiver<BuildState>, StoreError> {
        let request = self.request(access, dockerfile, context_hashes).await?;
        match builds.start(id, request) {
            Ok(states) => Ok(states),
            // The job is about to be cancelled, and the next attempt builds the snapshot.
            Err(StartError::Stopping) => std::future::pending().await,
            Err(error @ StartError::DiskFull) => {
                Err(io::Error::new(io::ErrorKind::StorageFull, error).into())
            }
            Err(error) => Err(StoreError::Invalid(error.to_string())),
        }
    }

    async fn request(
        &self,
        access: Arc<OrganizationImages>,
        dockerfile: &str,
        context_hashes: &[String],
    ) -> Result<BuildRequest, StoreError> {
        let organization_id = access.organization_id;
        let mut contexts = Vec::with_capacity(context_hashes.len());
        for hash in context_hashes {
            let hash =
                hash.parse().map_err(|error| StoreError::Invalid(format!("contextHashes: {error}")))?;
            contexts.push(self.contexts.open(organization_id, &hash).await?);
        }
        Ok(BuildRequest {
            dockerfile: dockerfile.to_owned(),
            build_args: Default::default(),
            contexts,
            owner: organization_id.to_string(),
            isolation: self.cluster.read(|state| state.default_isolation_for(organization_id)),
            access,
        })
    }

    /// Tags the image to protect it from garbage collection, then replicates it to another node.
    async fn publish(
        &self,
        key: &SnapshotKey,
        organization_id: OrganizationId,
        image: &Image,
    ) -> Result<SnapshotReport, StoreError> {
        let digest: Digest =
            image.reference.parse().map_err(|_| StoreError::Invalid("no digest".to_owned()))?;
        let repository = format!("build-{}", key.id);
        let name = Reference::local(&organization_id.to_string(), &repository, Version::Digest(digest))?;
        let _in_use = self.store.mark_in_use(digest);
        full_disk::retry(|| std::future::ready(self.store.set_name(&name, digest, Origin::Given))).await?;
        let pinned = ImageRef::from(name.to_string());
        if self.replicator.copy(&pinned, 1).await.is_empty() {
            warn!(image = %pinned, "a built image has no replica on another node");
        }
        let ImageConfig { entrypoint, cmd, user, .. } = image.config.clone();
        Ok(SnapshotReport::Ready {
            image: pinned,
            size_bytes: image.layers.iter().map(|layer| layer.blob_bytes).sum(),
            user: user.unwrap_or_else(|| "root".to_owned()),
            entrypoint: [entrypoint, cmd].concat(),
            architecture: Some(Architecture::HOST),
        })
    }
}

/// Cancels the build when dropped, unless `id` was cleared.
struct CancelGuard<'a> {
    builds: &'a Builds,
    id: Option<String>,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(id) = &self.id {
            self.builds.cancel(id);
        }
    }
}

/// Base images that an organization's Dockerfiles may use: snapshots by name, its own images, and external ones.
struct OrganizationImages {
    organization_id: OrganizationId,
    cluster: ClusterGroup,
    passwords: RegistryPasswords,
    store: Store,
    own: names::OwnImages,
    retained: Mutex<Vec<InUseGuard>>,
}

impl std::fmt::Debug for OrganizationImages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "OrganizationImages({})", self.organization_id)
    }
}

#[async_trait]
impl BaseAccess for OrganizationImages {
    async fn authorize(&self, reference: &str) -> Result<AuthorizedBase, String> {
        let snapshot_image = self.cluster.read(|state| {
            let snapshot = state.snapshot_named(self.organization_id, reference)?;
            (snapshot.state == SnapshotState::Active).then(|| snapshot.image.to_string())
        });
        if let Some(reference) = snapshot_image {
            return Ok(AuthorizedBase { reference, identities: Vec::new() });
        }
        let image = self.cluster.read(|state| names::resolve(state, self.organization_id, reference))?;
        self.own.check(self.organization_id, &image).await.map_err(|error| error.to_string())?;
        if let Some(imported) = names::imported(&self.store, self.organization_id, &image).await {
            return Ok(AuthorizedBase { reference: imported.to_string(), identities: Vec::new() });
        }
        let identities = self.passwords.for_image(self.organization_id, &image);
        Ok(AuthorizedBase { reference: image.to_string(), identities })
    }

    fn retain(&self, layer: &Layer) {
        self.retained.lock().push(self.store.mark_in_use(layer.blob));
    }

    fn egress_policy(&self) -> Result<EgressPolicy, String> {
        self.cluster
            .read(|state| state.egress_policy(self.organization_id))
            .map_err(|error| error.to_string())
    }

    fn organization_id(&self) -> Option<OrganizationId> {
        Some(self.organization_id)
    }
}
