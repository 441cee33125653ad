//! External registries that an organization pulls images from. Their credentials are sealed with the cluster
//! secret.

use std::fmt;

use atoll_api::ids::OrganizationId;
use serde::{Deserialize, Serialize};

use super::{ApplyResult, ClusterRejection, ClusterState};

pub const REGISTRIES_PER_ORGANIZATION_MAX: usize = 100;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryRecord {
    pub organization_id: OrganizationId,
    /// The display name.
    pub name: String,
    /// The URL as entered by the user.
    pub url: String,
    /// The host as it appears in image references, such as `docker.io` or `registry.example:5000`.
    pub host: String,
    pub username: String,
    /// Sealed with a label that includes the registry's ID.
    pub sealed_password: Vec<u8>,
    pub project: String,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
}

impl fmt::Debug for RegistryRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RegistryRecord")
            .field("name", &self.name)
            .field("host", &self.host)
            .finish_non_exhaustive()
    }
}

impl ClusterState {
    /// Creates or replaces a registry. Its organization cannot change.
    pub(super) fn put_registry(&mut self, registry_id: uuid::Uuid, registry: RegistryRecord) -> ApplyResult {
        if !self.organizations.contains_key(&registry.organization_id) {
            return Err(ClusterRejection::NotFound);
        }
        let same_organization = |other: &&RegistryRecord| other.organization_id == registry.organization_id;
        match self.registries.get(&registry_id) {
            Some(existing) if existing.organization_id != registry.organization_id => {
                return Err(ClusterRejection::NotFound);
            }
            Some(_) => {}
            None if self.registries.values().filter(same_organization).count()
                >= REGISTRIES_PER_ORGANIZATION_MAX =>
            {
                return Err(ClusterRejection::TooManyRegistries(REGISTRIES_PER_ORGANIZATION_MAX as u64));
            }
            None => {}
        }
        self.registries.insert(registry_id, registry);
        Ok(())
    }

    /// Deletes the registry, if it exists.
    pub(super) fn delete_registry(
        &mut self,
        registry_id: uuid::Uuid,
        organization_id: OrganizationId,
    ) -> ApplyResult {
        if self
            .registries
            .get(&registry_id)
            .is_some_and(|existing| existing.organization_id == organization_id)
        {
            self.registries.remove(&registry_id);
        }
        Ok(())
    }

    pub fn registries_of(
        &self,
        organization_id: OrganizationId,
    ) -> impl Iterator<Item = (&uuid::Uuid, &RegistryRecord)> {
        self.registries.iter().filter(move |(_, registry)| registry.organization_id == organization_id)
    }
}
