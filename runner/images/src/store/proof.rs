//! Proof of possession: a registry must serve the blobs that its manifests reference.
//!
//! Blobs are deduplicated across tenants, so otherwise an attacker's registry could reference another
//! tenant's layer by digest to gain access to it. A host need not serve a blob to the cluster twice, but must confirm
//! that the repository contains it.

use std::collections::BTreeSet;

use atoll_runtime::{Digest, Layer};
use futures_util::TryFutureExt;
use futures_util::stream::{self, StreamExt};

use super::handle::{MAX_PARALLEL_LAYERS, Store};
use super::layout::read_small;
use super::manifest::{self, Manifest, ManifestOrIndex};
use super::progress::Progress;
use super::reference::{Reference, Version};
use super::registry::RemoteRepository;
use super::{CONFIG_BYTES_MAX, MANIFEST_BYTES_MAX, StoreError};

impl Store {
    /// Returns the last known manifest or index of `name`, if a node has pulled its image from the same repository.
    pub(super) async fn proven_manifest(&self, name: &Reference) -> Option<Vec<u8>> {
        let top = match &name.version {
            Version::Digest(digest) => *digest,
            Version::Tag(_) => self.latest_name(name).await?.digest,
        };
        let json = read_small(self.open_local(&top)?.0, &top, MANIFEST_BYTES_MAX).ok()?;
        let digest = match ManifestOrIndex::read(&json).ok()? {
            ManifestOrIndex::Manifest(_) => top,
            ManifestOrIndex::Index(index) => index.for_host_platform().ok()?.digest,
        };
        self.latest_name(&name.pinned(digest)).await.map(|_| json)
    }

    /// Verifies that the registry has the blobs of `json`, the manifest or index that it returned for `name`.
    pub(super) async fn verify_possession(
        &self,
        name: &Reference,
        remote: &RemoteRepository,
        json: &[u8],
        progress: &Progress,
    ) -> Result<(), StoreError> {
        let top = ManifestOrIndex::read(json)?;
        let digest = match &top {
            ManifestOrIndex::Manifest(_) => Digest::of(json),
            ManifestOrIndex::Index(index) => index.for_host_platform()?.digest,
        };
        // A node has already pulled this manifest from this repository.
        if self.latest_name(&name.pinned(digest)).await.is_some() {
            return Ok(());
        }
        let parsed = match top {
            ManifestOrIndex::Index(_) => {
                let json = self.registry().manifest(remote, &Version::Digest(digest), None).await?;
                if self.put_bytes(&json).await? != digest {
                    return Err(StoreError::Invalid(format!("{} gives a damaged {digest}", name.host)));
                }
                ManifestOrIndex::read(&json)?
            }
            manifest => manifest,
        };
        // The subsequent `read_image` reports the error.
        let ManifestOrIndex::Manifest(manifest) = parsed else { return Ok(()) };
        if manifest.config.size > CONFIG_BYTES_MAX {
            return Ok(());
        }
        self.download_blobs(name, remote, &manifest, progress).await
    }

    /// Downloads the unproven blobs. The configuration comes first, so that each layer can be indexed on arrival.
    async fn download_blobs(
        &self,
        name: &Reference,
        remote: &RemoteRepository,
        manifest: &Manifest,
        progress: &Progress,
    ) -> Result<(), StoreError> {
        let served = self.served_blobs(name, remote, manifest).await?;
        let is_public = |digest: &Digest| self.seeds().iter().any(|seed| seed.open_blob(digest).is_some());
        let download = |(digest, bytes): (Digest, u64)| {
            self.download_unless_proven(remote, digest, bytes, served.contains(&digest), progress)
                .map_ok(move |()| digest)
        };
        if !is_public(&manifest.config.digest) {
            download((manifest.config.digest, manifest.config.size)).await?;
        }
        let layers = self.layers_of(manifest).unwrap_or_default();
        let unproven: Vec<(Digest, u64)> = manifest
            .layers
            .iter()
            .map(|part| (part.digest, part.size))
            .filter(|(digest, _)| !is_public(digest))
            .collect();
        let mut downloads = stream::iter(unproven).map(download).buffer_unordered(MAX_PARALLEL_LAYERS);
        while let Some(downloaded) = downloads.next().await {
            self.announce_layer(&layers, downloaded?);
        }
        Ok(())
    }

    /// Returns blobs that the host has served before, among which are those of `manifest` that any node knows of.
    async fn served_blobs(
        &self,
        name: &Reference,
        remote: &RemoteRepository,
        manifest: &Manifest,
    ) -> Result<BTreeSet<Digest>, StoreError> {
        let blobs: Vec<Digest> =
            manifest.layers.iter().chain([&manifest.config]).map(|part| part.digest).collect();
        let mut served = BTreeSet::from_iter(self.recently_served(&remote.host, &blobs));
        if let Some(peers) = self.peers() {
            served.extend(peers.served_by(&remote.host, &blobs).await);
        }
        // Nodes forget this when they restart. The scan is slow in a store with thousands of images.
        if blobs.iter().any(|blob| !served.contains(blob) && self.has_blob(blob)) {
            let (store, host) = (self.clone(), name.host.clone());
            let scan = tokio::task::spawn_blocking(move || store.blobs_served_by(&host));
            served.extend(scan.await.map_err(std::io::Error::other)??);
        }
        Ok(served)
    }

    /// Returns `None` if the configuration is invalid, which the subsequent `read_image` reports.
    fn layers_of(&self, manifest: &Manifest) -> Option<Vec<Layer>> {
        let config = &manifest.config.digest;
        let json = read_small(self.open_local(config)?.0, config, CONFIG_BYTES_MAX).ok()?;
        Some(manifest::image("", manifest, &json, manifest::Architectures::Host).ok()?.layers)
    }

    fn announce_layer(&self, layers: &[Layer], blob: Digest) {
        let stored = layers.iter().find(|layer| layer.blob == blob && self.has_blob(&blob));
        if let Some((indexer, layer)) = self.indexer().zip(stored) {
            indexer.layer_pulled(*layer);
        }
    }

    /// Returns the blobs of the images pulled from `host`, excluding other platforms listed in an index.
    /// Blocks on disk I/O.
    fn blobs_served_by(&self, host: &str) -> Result<BTreeSet<Digest>, StoreError> {
        let names = self.records_with_prefix(&format!("{host}/"))?;
        let pinned = names.iter().filter(|record| record.name.contains('@') && !record.is_removed());
        let manifests = pinned.filter_map(|record| self.parse_local_manifest(&record.digest));
        Ok(manifests
            .filter(|parsed| matches!(parsed, ManifestOrIndex::Manifest(_)))
            .flat_map(|parsed| parsed.references())
            .collect())
    }
}
