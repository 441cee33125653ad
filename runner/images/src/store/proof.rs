//! Proof of possession: a registry must serve the blobs that its manifests reference.
//!
//! Blobs are deduplicated across tenants, so otherwise an attacker's registry could reference another
//! tenant's layer by digest to gain access to it. A host need not serve a blob twice, but must confirm that
//! the repository contains it.

use std::collections::BTreeSet;

use atoll_runtime::Digest;
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::fetch::{LAYERS_AT_ONCE, Progress, Store};
use super::manifest::Parsed;
use super::reference::{Reference, Version};
use super::registry::Place;
use super::{CONFIG_BYTES_MAX, StoreError};

impl Store {
    /// Verifies that the registry has the blobs of `json`, the manifest or index that it returned for `name`.
    pub(super) async fn prove(
        &self,
        name: &Reference,
        place: &Place,
        json: &[u8],
        progress: &Progress,
    ) -> Result<(), StoreError> {
        let top = Parsed::read(json)?;
        let digest = match &top {
            Parsed::Manifest(_) => Digest::of(json),
            Parsed::Index(index) => index.here()?.digest,
        };
        // A node has already pulled this manifest from this repository.
        if self.latest_name(&name.pinned(digest)).await.is_some() {
            return Ok(());
        }
        let parsed = match top {
            Parsed::Index(_) => {
                let json = self.registry().manifest(place, &Version::Digest(digest)).await?;
                if self.put_bytes(&json).await? != digest {
                    return Err(StoreError::Bad(format!("{} gives a damaged {digest}", name.host)));
                }
                Parsed::read(&json)?
            }
            manifest => manifest,
        };
        // The subsequent `read_image` reports the error.
        let Parsed::Manifest(manifest) = parsed else { return Ok(()) };
        if manifest.config.size > CONFIG_BYTES_MAX {
            return Ok(());
        }
        let (store, host) = (self.clone(), name.host.clone());
        let sent = tokio::task::spawn_blocking(move || store.sent_by(&host));
        let sent = sent.await.map_err(std::io::Error::other)??;
        let is_everybodys =
            |digest: &Digest| self.seeds().iter().any(|seed| seed.open_blob(digest).is_some());
        let parts =
            std::iter::once(&manifest.config).chain(&manifest.layers).map(|part| (part.digest, part.size));
        let unproven: Vec<_> = parts.filter(|(digest, _)| !is_everybodys(digest)).collect();
        let downloads = stream::iter(unproven).map(|(digest, bytes)| {
            self.download_once(place, digest, bytes, sent.contains(&digest), progress)
        });
        downloads.buffer_unordered(LAYERS_AT_ONCE).try_collect().await
    }

    /// Returns the blobs of the images pulled from `host`, excluding other platforms listed in an index.
    /// Blocks on disk I/O.
    fn sent_by(&self, host: &str) -> Result<BTreeSet<Digest>, StoreError> {
        let names = self.words_below(&format!("{host}/"))?;
        let pinned = names.iter().filter(|named| named.name.contains('@') && !named.is_removed());
        let manifests = pinned.filter_map(|named| self.parsed(&named.digest));
        Ok(manifests
            .filter(|parsed| matches!(parsed, Parsed::Manifest(_)))
            .flat_map(|parsed| parsed.references())
            .collect())
    }
}
