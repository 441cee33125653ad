//! Passwords of external registries, decrypted from this node's replica on each use and never cached.

use std::sync::Arc;

use atoll_api::ids::OrganizationId;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::RegistryRecord;
use atoll_images::store::{Credentials, KnownCredentials, Reference};
use tracing::error;

#[derive(Clone)]
pub struct RegistryPasswords {
    pub cluster: ClusterGroup,
    pub secrets: Arc<Secrets>,
}

impl RegistryPasswords {
    /// Returns the organization's credentials for an image's registry. Credentials for the image's project
    /// come first.
    pub fn for_image(&self, organization_id: OrganizationId, image: &Reference) -> Vec<Credentials> {
        let mut own: Vec<(uuid::Uuid, RegistryRecord)> = self.cluster.read(|state| {
            let own = state.registries_of(organization_id);
            let matching = own.filter(|(_, registry)| registry.host == image.host);
            matching.map(|(registry_id, registry)| (*registry_id, registry.clone())).collect()
        });
        own.sort_by_key(|(_, registry)| !is_in_project(&image.repository, &registry.project));
        own.into_iter().filter_map(|(registry_id, registry)| self.unseal(registry_id, registry)).collect()
    }

    fn unseal(&self, registry_id: uuid::Uuid, registry: RegistryRecord) -> Option<Credentials> {
        let plaintext =
            self.secrets.current().unseal(&password_purpose(registry_id), &registry.sealed_password);
        match plaintext.map(String::from_utf8) {
            Ok(Ok(password)) => Some(Credentials { username: registry.username, password }),
            Ok(Err(_)) | Err(_) => {
                error!(%registry_id, host = registry.host, "cannot decrypt a registry's password; set it again");
                None
            }
        }
    }
}

impl KnownCredentials for RegistryPasswords {
    fn for_host(&self, host: &str) -> Vec<Credentials> {
        let all: Vec<(uuid::Uuid, RegistryRecord)> = self.cluster.read(|state| {
            let matching = state.registries.iter().filter(|(_, registry)| registry.host == host);
            matching.map(|(registry_id, registry)| (*registry_id, registry.clone())).collect()
        });
        all.into_iter().filter_map(|(registry_id, registry)| self.unseal(registry_id, registry)).collect()
    }
}

fn is_in_project(repository: &str, project: &str) -> bool {
    !project.is_empty()
        && repository.strip_prefix(project).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the purpose label that binds a sealed password to its registry.
pub fn password_purpose(registry_id: uuid::Uuid) -> String {
    format!("password of registry {registry_id}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_matches_whole_path_segments() {
        for (repository, project, expected) in [
            ("team/app", "team", true),
            ("team", "team", true),
            ("teams/app", "team", false),
            ("team/app", "", false),
            ("app", "team", false),
        ] {
            assert_eq!(is_in_project(repository, project), expected, "{repository} {project}");
        }
    }
}
