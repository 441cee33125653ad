//! Pulls an image from a registry, with an organization's credentials.

use std::time::Duration;

use atoll_api::architecture::Architecture;
use atoll_api::ids::OrganizationId;
use atoll_consensus::state::cluster::SnapshotReport;
use atoll_images::store::{Progress, PulledImage, Reference, Store, StoreError};
use atoll_runtime::ImageConfig;
use tracing::info;

use super::{failed, full_disk};
use crate::credentials::RegistryPasswords;
use crate::names;

/// Timeout per image, across all attempts.
const PULL_TIMEOUT: Duration = Duration::from_secs(45 * 60);

pub struct Puller {
    pub(crate) store: Store,
    pub(crate) passwords: RegistryPasswords,
    pub(crate) own: names::OwnImages,
}

impl Puller {
    pub fn new(store: Store, passwords: RegistryPasswords, own: names::OwnImages) -> Puller {
        Puller { store, passwords, own }
    }

    pub async fn pull(&self, organization_id: OrganizationId, image: &str) -> SnapshotReport {
        let deadline = PULL_TIMEOUT;
        let pulling = full_disk::retry(|| self.pull_with_retry(organization_id, image));
        match tokio::time::timeout(deadline, pulling).await {
            Ok(Ok(pulled)) => ready(pulled),
            Ok(Err(error)) => failed(&error.to_string()),
            Err(_) => failed(&format!("pulling {image} timed out after {} minutes", deadline.as_secs() / 60)),
        }
    }

    async fn pull_with_retry(
        &self,
        organization_id: OrganizationId,
        image: &str,
    ) -> Result<PulledImage, StoreError> {
        let reference: Reference = image.parse()?;
        self.own.check(organization_id, &reference).await?;
        if let Some(imported) = names::imported(&self.store, organization_id, &reference).await {
            return self.store.pull(&imported.to_string(), None, Progress::default()).await;
        }
        let identities = self.passwords.for_image(organization_id, &reference);
        let log = |reason: &str| info!(image, reason, "retrying a registry request");
        self.store.pull_with_retry(image, identities, Progress::default(), log).await
    }
}

fn ready(pulled: PulledImage) -> SnapshotReport {
    let PulledImage { pinned, image, bytes, .. } = pulled;
    let ImageConfig { entrypoint, cmd, user, .. } = image.config;
    SnapshotReport::Ready {
        image: pinned.into(),
        size_bytes: bytes,
        // An image without a user runs as root.
        user: user.unwrap_or_else(|| "root".to_owned()),
        entrypoint: [entrypoint, cmd].concat(),
        architecture: Some(Architecture::HOST),
    }
}
