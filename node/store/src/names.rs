//! Resolves image names within an organization. A name refers either to one of its own images, pushed to any
//! node, or to an external registry. Other organizations' images are never visible.

pub mod shadowing;

use atoll_api::cluster_domain::REGION_LABEL;
use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_common::config::NodeUrl;
use atoll_consensus::state::cluster::ClusterState;
use atoll_images::store::{LOCAL_HOST, NameRecord, Reference, Store, StoreError};

use crate::blobs::{PeerStores, name_prefix};

#[derive(Clone)]
pub struct OwnImages {
    pub(crate) store: Store,
    pub(crate) peers: PeerStores,
}

impl OwnImages {
    pub fn new(store: Store, peers: PeerStores) -> OwnImages {
        OwnImages { store, peers }
    }

    /// Checks that the digest in an internal reference belongs to one of the organization's images. The store
    /// itself would resolve any digest under any name.
    pub async fn check(&self, organization_id: OrganizationId, name: &Reference) -> Result<(), StoreError> {
        let Some(digest) = name.digest().filter(|_| name.is_local()) else { return Ok(()) };
        let has =
            |names: Vec<NameRecord>| names.iter().any(|named| named.digest == digest && !named.is_removed());
        let own = name_prefix(organization_id);
        let is_own = self.store.latest_name(name).await.is_some()
            || has(self.store.records_with_prefix(&own)?)
            || has(self.peers.records_with_prefix(&own).await.0);
        is_own
            .then_some(())
            .ok_or_else(|| StoreError::NotFound(format!("no node knows the image {name}: push it first")))
    }
}

/// Resolves a user-supplied image name.
///
/// # Errors
///
/// Returns a message for the user. It does not reveal whether another organization has such an image.
pub fn resolve(
    state: &ClusterState,
    organization_id: OrganizationId,
    name: &str,
) -> Result<Reference, String> {
    let reference: Reference = name.parse().map_err(|error| format!("{error}"))?;
    let is_cluster = is_cluster_host(state, &reference.host);
    if !(is_cluster || reference.is_local()) {
        return Ok(reference);
    }
    let own = format!("{organization_id}/");
    let image = match reference.repository.strip_prefix(&own) {
        Some(image) => image,
        None if is_cluster && !starts_with_uuid(&reference.repository) => reference.repository.as_str(),
        None => {
            return Err(format!(
                "{} holds no image of your organization named {}",
                reference.host, reference.repository
            ));
        }
    };
    Reference::local(&organization_id.to_string(), image, reference.version.clone())
        .map_err(|error| error.to_string())
}

/// The repository in which an organization keeps an image that it imported under an external name, such as
/// `docker.io/library/python`. A `_` replaces the colon before a port, as no host name contains one.
pub fn imported_path(name: &Reference) -> Result<String, StoreError> {
    let path = match name.is_local() {
        true => name.repository.clone(),
        false => format!("{}/{}", name.host.to_lowercase().replace(':', "_"), name.repository),
    };
    // This refuses IPv6 hosts, which are not valid in a path.
    format!("{LOCAL_HOST}/{path}").parse::<Reference>().map(|_| path)
}

/// The inverse of [`imported_path`]. The path may begin with the organization's id.
pub fn from_imported_path(path: &str) -> String {
    let below = path.split_once('/').filter(|(first, _)| first.parse::<uuid::Uuid>().is_ok());
    let rest = below.map_or(path, |(_, rest)| rest);
    match rest.split_once('/') {
        Some((host, repository)) if host.contains(['.', '_']) || host == "localhost" => {
            format!("{}/{repository}", host.replace('_', ":"))
        }
        _ => format!("{LOCAL_HOST}/{path}"),
    }
}

/// The organization's own import of an external image, on any node. It takes precedence over the registry.
pub async fn imported(store: &Store, organization_id: OrganizationId, name: &Reference) -> Option<Reference> {
    if name.is_local() {
        return None;
    }
    let path = imported_path(name).ok()?;
    let own = Reference::local(&organization_id.to_string(), &path, name.version.clone()).ok()?;
    store.latest_name(&own).await.map(|_| own)
}

fn is_cluster_host(state: &ClusterState, host: &str) -> bool {
    let mut urls = state.nodes.values().flat_map(|node| {
        let addresses = &node.addresses;
        std::iter::once(&addresses.http).chain(&addresses.https)
    });
    urls.any(|url| url.parse::<NodeUrl>().is_ok_and(|url| url.authority() == host))
        || is_domain_host(state, host)
}

/// Returns whether `host`, with any port or none, is a name of the API in the cluster's domain.
fn is_domain_host(state: &ClusterState, host: &str) -> bool {
    let Some(record) = &state.cluster_domain else { return false };
    let domain = &record.settings.name;
    let name = host.split_once(':').map_or(host, |(name, _)| name).to_ascii_lowercase();
    name == domain.as_str()
        || state.regions.keys().any(|region| name == format!("{region}.{REGION_LABEL}.{domain}"))
}

fn starts_with_uuid(repository: &str) -> bool {
    repository.split('/').next().is_some_and(|first| first.parse::<uuid::Uuid>().is_ok())
}

/// Name of the image of a sandbox's disk, without a version.
pub fn image_name(organization_id: OrganizationId, sandbox_id: SandboxId) -> String {
    format!("{LOCAL_HOST}/{organization_id}/sandbox-{sandbox_id}")
}

/// Returns the sandbox whose disk images are stored in an internal repository. See [`image_name`].
pub fn sandbox_of(repository: &str) -> Option<SandboxId> {
    repository.split_once('/')?.1.strip_prefix("sandbox-")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{NodeId, RegionOrdinal};
    use atoll_consensus::state::cluster::{ClusterDomainRecord, DomainSettings, RegionRecord};

    use super::*;

    #[test]
    fn names_in_the_cluster_domain_resolve_to_pushed_images() {
        let settings = DomainSettings {
            name: "box.example".parse().unwrap(),
            ssh_port: 22,
            name_servers: Vec::new(),
            addresses: Default::default(),
            acme: None,
        };
        let region = RegionRecord {
            ordinal: RegionOrdinal::new(0).unwrap(),
            bootstrap_node: NodeId(1),
            created_at_ms: 0,
        };
        let mut state = ClusterState::default();
        state.regions.insert("eu".parse().unwrap(), region);
        state.cluster_domain =
            Some(ClusterDomainRecord { settings, certificate: None, failure: None, challenges: Vec::new() });
        let own = OrganizationId(uuid::Uuid::from_u128(1));
        let resolved = |name: String| resolve(&state, own, &name).map(|image| image.to_string());

        for host in ["box.example", "Box.Example:443", "eu.region.box.example", "eu.region.box.example:9101"]
        {
            for path in ["app:1".to_owned(), format!("{own}/app:1")] {
                assert_eq!(
                    resolved(format!("{host}/{path}")),
                    Ok(format!("{LOCAL_HOST}/{own}/app:1")),
                    "{host}"
                );
            }
            assert!(resolved(format!("{host}/{}/app:1", uuid::Uuid::from_u128(2))).is_err(), "{host}");
        }
        for host in
            ["sandbox.example", "box.example.org", "us.region.box.example", "5000-a.preview.box.example"]
        {
            assert_eq!(resolved(format!("{host}/app:1")), Ok(format!("{host}/app:1")));
        }
    }

    #[test]
    fn imported_path_round_trips() {
        let organization = uuid::Uuid::nil();
        for (written, path, shown) in [
            ("python:3.12", "docker.io/library/python", "docker.io/library/python"),
            ("Registry.lan:5000/a/b:1", "registry.lan_5000/a/b", "registry.lan:5000/a/b"),
            ("localhost/a", "localhost/a", "localhost/a"),
        ] {
            assert_eq!(imported_path(&written.parse().unwrap()).unwrap(), path, "{written}");
            assert_eq!(from_imported_path(&format!("{organization}/{path}")), shown);
        }
        assert!(imported_path(&"[::1]:5000/a:1".parse().unwrap()).is_err());
        let own = format!("{organization}/team/app");
        assert_eq!(from_imported_path(&own), format!("{LOCAL_HOST}/{own}"));
    }
}
