//! Resolves image references to manifests, and pulls complete images.

use std::sync::Arc;
use std::time::Duration;

use atoll_runtime::{Digest, Image};
use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{MAX_PARALLEL_LAYERS, Store};
use crate::store::access::{Credentials, Identity};
use crate::store::layout::read_small;
use crate::store::manifest::{self, Architectures, Manifest, ManifestOrIndex};
use crate::store::names::{NameRecord, Origin};
use crate::store::reference::{LOCAL_HOST, Reference, Version};
use crate::store::registry::RemoteRepository;
use crate::store::{CONFIG_BYTES_MAX, MANIFEST_BYTES_MAX, Progress, StoreError};

const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);
/// How long a pull waits for a registry that is down or limits its requests.
const OUTAGE_WAIT: Duration = Duration::from_secs(300);
/// The same for a registry that has never responded, whose name is probably mistyped.
const UNKNOWN_REGISTRY_WAIT: Duration = Duration::from_secs(3);

/// An image whose blobs are all in this store.
#[derive(Debug, Clone)]
pub struct PulledImage {
    /// A digest reference, which stays valid if the tag moves. Snapshots should store this name.
    pub pinned: String,
    /// Digest of the manifest for this platform.
    pub digest: Digest,
    pub image: Image,
    /// Total size of its layers, as stored.
    pub bytes: u64,
}

impl Store {
    /// Resolves `reference`, which is a name or the `sha256:…` of a manifest. Layers are fetched lazily when
    /// opened. A locally known tag is not checked against the registry.
    pub async fn resolve(&self, reference: &str) -> Result<Image, StoreError> {
        self.resolve_for(reference, Architectures::Host).await
    }

    /// Like [`Store::resolve`], for reading the files of an image that may have another architecture.
    pub async fn resolve_files(&self, reference: &str) -> Result<Image, StoreError> {
        self.resolve_for(reference, Architectures::Any).await
    }

    async fn resolve_for(&self, reference: &str, accepted: Architectures) -> Result<Image, StoreError> {
        // Knowing a digest implies access to the image, whereas a tag can be guessed.
        let identity = match reference.parse::<Reference>() {
            Ok(Reference { version: Version::Digest(_), .. }) => Identity::AnyKnown,
            Ok(_) | Err(_) => Identity::Specific(None),
        };
        let (name, remote) = self.read_reference(reference, identity)?;
        let top = match &name.version {
            Version::Digest(digest) => *digest,
            Version::Tag(_) => self.find_name(&name, remote.as_ref()).await?,
        };
        Ok(self.read_image(reference, top, remote.as_ref(), accepted).await?.2)
    }

    /// Pulls an image that a user has named, and waits while its registry is unavailable. An interrupted download
    /// resumes. `on_retry` receives the reason for each wait.
    pub async fn pull_with_retry(
        &self,
        reference: &str,
        identities: Vec<Credentials>,
        progress: Progress,
        on_retry: impl Fn(&str),
    ) -> Result<PulledImage, StoreError> {
        let (_, remote) = self.read_reference(reference, Identity::Specific(None))?;
        let (mut waited, mut delay) = (Duration::ZERO, RETRY_DELAY_MIN);
        // An attempt on a registry that hangs takes much longer than the delay after it.
        let received_at = Arc::new(Mutex::new(Instant::now()));
        let shared = received_at.clone();
        let progress = Progress::new(move |blob, written, bytes| {
            *shared.lock() = Instant::now();
            progress.report(blob, written, bytes);
        });
        loop {
            let pulled = self.pull_as_any(reference, identities.clone(), progress.clone()).await;
            let is_known = remote.as_ref().is_some_and(|remote| self.0.registry.has_responded(remote));
            let limit = if is_known { OUTAGE_WAIT } else { UNKNOWN_REGISTRY_WAIT };
            let may_wait = waited < limit && received_at.lock().elapsed() < OUTAGE_WAIT;
            match pulled {
                Err(StoreError::Unreachable(reason)) if may_wait => on_retry(&reason),
                pulled => return pulled,
            }
            tokio::time::sleep(delay).await;
            (waited, delay) = (waited + delay, RETRY_DELAY_MAX.min(2 * delay));
        }
    }

    /// Tries [`Store::pull`] with each identity until the registry grants access. With no identities, uses
    /// the operator's credentials, if any.
    async fn pull_as_any(
        &self,
        reference: &str,
        identities: Vec<Credentials>,
        progress: Progress,
    ) -> Result<PulledImage, StoreError> {
        if identities.is_empty() {
            return self.pull(reference, None, progress).await;
        }
        let mut last_error = StoreError::Denied(format!("pulling {reference} is not allowed"));
        for identity in identities {
            match self.pull(reference, Some(identity), progress.clone()).await {
                Err(error @ StoreError::Denied(_)) => last_error = error,
                result => return result,
            }
        }
        Err(last_error)
    }

    /// Fetches a complete image. Every pull resolves the tag and checks the credentials with the registry, so
    /// a cached private image is never served to an unauthorized caller. Names imported on this node skip
    /// this check.
    ///
    /// Every image that a user supplies passes through here before it is unpacked, so this rejects patches.
    pub async fn pull(
        &self,
        reference: &str,
        credentials: Option<Credentials>,
        progress: Progress,
    ) -> Result<PulledImage, StoreError> {
        let pulled = self.pull_for(reference, credentials, progress, Architectures::Host).await?;
        self.reject_patches(&pulled.image).await?;
        Ok(pulled)
    }

    /// Like [`Store::pull`], for the replica of a cluster-local image that may have another architecture, or be a
    /// saved disk with patches.
    pub async fn pull_replica(&self, reference: &str) -> Result<PulledImage, StoreError> {
        self.pull_for(reference, None, Progress::default(), Architectures::Any).await
    }

    async fn pull_for(
        &self,
        reference: &str,
        credentials: Option<Credentials>,
        progress: Progress,
        accepted: Architectures,
    ) -> Result<PulledImage, StoreError> {
        let (name, remote) = self.read_reference(reference, Identity::Specific(credentials))?;
        let is_imported = |record: &NameRecord| record.origin == Origin::Given && !name.is_local();
        let imported = self.local_name(&name).filter(is_imported);
        let (remote, top) = match (&name.version, imported, remote) {
            (_, Some(imported), _) => (None, imported.digest),
            (Version::Digest(digest), None, None) => (None, *digest),
            (Version::Tag(_), None, None) => (None, self.find_name(&name, None).await?),
            (_, None, Some(remote)) => {
                let cached = self.proven_manifest(&name).await;
                let json = self.0.registry.manifest(&remote, &name.version, cached.as_deref()).await?;
                self.verify_possession(&name, &remote, &json, &progress).await?;
                let digest = self.put_bytes(&json).await?;
                (Some(remote), digest)
            }
        };
        let _in_use = self.mark_in_use(top);
        let (digest, manifest, image) = self.read_image(reference, top, remote.as_ref(), accepted).await?;
        self.fetch_layers(&manifest, remote.as_ref(), &progress).await?;
        if remote.is_some() && matches!(name.version, Version::Tag(_)) {
            self.set_name(&name, top, Origin::Fetched)?;
        }
        let pinned = name.pinned(digest);
        // Protects its blobs from collection until something else refers to them.
        self.set_name(&pinned, digest, if remote.is_some() { Origin::Fetched } else { Origin::Given })?;
        Ok(PulledImage {
            pinned: pinned.to_string(),
            digest,
            image,
            bytes: manifest.layers.iter().map(|layer| layer.size).sum(),
        })
    }

    /// Fetches a complete cluster-local image without naming it, so it is retained only while it is needed.
    pub async fn pull_unnamed(&self, name: &Reference, digest: Digest) -> Result<(), StoreError> {
        let _in_use = self.mark_in_use(digest);
        let (_, manifest, _) = self.read_image(&name.to_string(), digest, None, Architectures::Any).await?;
        self.unnamed().insert(&name.repository, digest);
        self.fetch_layers(&manifest, None, &Progress::default()).await
    }

    async fn fetch_layers(
        &self,
        manifest: &Manifest,
        remote: Option<&RemoteRepository>,
        progress: &Progress,
    ) -> Result<(), StoreError> {
        let layers = manifest.layers.clone().into_iter();
        let fetches =
            layers.map(|layer| self.fetch(layer.digest, Some(layer.size), remote.cloned(), progress));
        let mut fetches = futures_util::stream::iter(fetches).buffer_unordered(MAX_PARALLEL_LAYERS);
        while let Some(fetched) = fetches.next().await {
            fetched?;
        }
        Ok(())
    }

    fn read_reference(
        &self,
        text: &str,
        identity: Identity,
    ) -> Result<(Reference, Option<RemoteRepository>), StoreError> {
        if let Ok(digest) = text.parse::<Digest>() {
            let reference = Reference {
                host: LOCAL_HOST.to_owned(),
                repository: "by-digest".to_owned(),
                version: Version::Digest(digest),
            };
            return Ok((reference, None));
        }
        let reference: Reference = text.parse()?;
        let remote = (!reference.is_local()).then(|| self.0.registry.remote(&reference, identity));
        Ok((reference, remote))
    }

    async fn find_name(
        &self,
        name: &Reference,
        remote: Option<&RemoteRepository>,
    ) -> Result<Digest, StoreError> {
        if let Some(record) = self.latest_name(name).await {
            return Ok(record.digest);
        }
        let Some(remote) = remote else {
            return Err(StoreError::NotFound(format!("no node knows the image {name}: push it first")));
        };
        let json = self.0.registry.manifest(remote, &name.version, None).await?;
        let digest = self.put_bytes(&json).await?;
        self.set_name(name, digest, Origin::Fetched)?;
        Ok(digest)
    }

    /// Returns the manifest for this platform with its digest, and the image.
    pub(in crate::store) async fn read_image(
        &self,
        reference: &str,
        top: Digest,
        remote: Option<&RemoteRepository>,
        accepted: Architectures,
    ) -> Result<(Digest, Manifest, Image), StoreError> {
        let (digest, manifest) = match ManifestOrIndex::read(&self.manifest_json(top, remote).await?)? {
            ManifestOrIndex::Manifest(manifest) => (top, manifest),
            ManifestOrIndex::Index(index) => {
                let digest = index.for_host_platform()?.digest;
                match ManifestOrIndex::read(&self.manifest_json(digest, remote).await?)? {
                    ManifestOrIndex::Manifest(manifest) => (digest, manifest),
                    ManifestOrIndex::Index(_) => {
                        return Err(StoreError::Invalid(format!("{reference} is an index of indexes")));
                    }
                }
            }
        };
        if manifest.config.size > CONFIG_BYTES_MAX {
            return Err(StoreError::Invalid(format!("the configuration of {reference} is too large")));
        }
        let config = manifest.config.digest;
        let json = self.fetch_small(config, Some(manifest.config.size), remote, CONFIG_BYTES_MAX).await?;
        let image = manifest::image(reference, &manifest, &json, accepted)?;
        if let Some(remote) = remote {
            self.0.record_remotes(remote, &manifest);
        }
        Ok((digest, manifest, image))
    }

    async fn manifest_json(
        &self,
        digest: Digest,
        remote: Option<&RemoteRepository>,
    ) -> Result<Vec<u8>, StoreError> {
        // Registries do not serve manifests as blobs, so this asks only this machine and other nodes.
        match (self.fetch_small(digest, None, remote, MANIFEST_BYTES_MAX).await, remote) {
            (Err(StoreError::NotFound(_)), Some(remote)) => {
                let json = self.0.registry.manifest(remote, &Version::Digest(digest), None).await?;
                self.put_bytes(&json).await?;
                Ok(json)
            }
            (found, _) => found,
        }
    }

    async fn fetch_small(
        &self,
        digest: Digest,
        bytes: Option<u64>,
        remote: Option<&RemoteRepository>,
        bytes_max: u64,
    ) -> Result<Vec<u8>, StoreError> {
        let progress = Progress::default();
        let (file, _) = self.fetch(digest, bytes, remote.cloned(), &progress).await?;
        let read = read_small(file, &digest, bytes_max);
        if read.is_ok() || !self.remove_if_corrupt(digest).await {
            return read;
        }
        read_small(self.fetch(digest, bytes, remote.cloned(), &progress).await?.0, &digest, bytes_max)
    }
}
