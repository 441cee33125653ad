//! Deletes the layer blobs of images that other nodes store, and fetches them again. Manifests, configurations
//! and names stay, so a pruned image still resolves on this node.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use atoll_runtime::{Compression, Digest, RuntimeError};

use super::layout::read_small;
use super::manifest::compression;
use super::{Descriptor, LOCAL_HOST, MANIFEST_BYTES_MAX, ManifestOrIndex, Origin, Store, StoreError};
use crate::source::ImageSource;

/// A smaller blob is not worth fetching twice.
pub(super) const PRUNED_BYTES_MIN: u64 = 1 << 20;

impl Store {
    /// Returns whether the image has blobs that [`Store::prune`] could delete. Blocks on disk I/O.
    pub fn has_prunable_blobs(&self, manifest: &Digest) -> bool {
        self.prunable_layers(manifest).iter().any(|layer| self.blobs().path(&layer.digest).exists())
    }

    /// Deletes the large compressed layers that only the `surplus` images reference and that were unused for
    /// `idle`. The caller must have confirmed that other nodes store these images. Returns the number of
    /// freed bytes. Blocks on disk I/O.
    pub fn prune(&self, surplus: &BTreeSet<Digest>, idle: Duration) -> Result<u64, StoreError> {
        let retained = self.retained_blobs(surplus)?;
        let mut freed = 0;
        for Descriptor { digest, size, .. } in surplus.iter().flat_map(|image| self.prunable_layers(image)) {
            // An image that has arrived since the scan has marked its blobs as used.
            if !retained.contains(&digest)
                && self.blobs().path(&digest).exists()
                && self.is_idle(&digest, idle)
            {
                self.blobs().remove(&digest)?;
                freed += size;
            }
        }
        Ok(freed)
    }

    /// Fetches the layers that [`Store::prune`] may have deleted. Does nothing unless the manifest is stored.
    pub async fn fetch_pruned(&self, manifest: Digest) -> Result<(), RuntimeError> {
        for layer in self.prunable_layers(&manifest) {
            ImageSource::open(self, &layer.digest).await?;
        }
        Ok(())
    }

    fn prunable_layers(&self, manifest: &Digest) -> Vec<Descriptor> {
        let Some(ManifestOrIndex::Manifest(manifest)) = self.parse_local_manifest(manifest) else {
            return Vec::new();
        };
        let is_prunable = |layer: &Descriptor| {
            layer.size >= PRUNED_BYTES_MIN
                && compression(&layer.media_type).is_ok_and(|kind| kind != Compression::None)
        };
        manifest.layers.into_iter().filter(is_prunable).collect()
    }

    /// Returns the blobs of all other images, and of surplus images that were also pushed or are being read.
    ///
    /// This scans the store instead of the roots of garbage collection, because a node may hold a replica
    /// that no record mentions yet.
    fn retained_blobs(&self, surplus: &BTreeSet<Digest>) -> Result<BTreeSet<Digest>, StoreError> {
        let mut names = self.local_names()?;
        names.retain(|record| record.origin != Origin::Fetched || record.name.starts_with(LOCAL_HOST));
        let mut retained =
            self.reachable_from(names.iter().map(|record| record.digest).chain(self.uses().manifests()));
        for blob in self.blobs().list()? {
            let (digest, bytes, _) = blob?;
            if bytes <= MANIFEST_BYTES_MAX && !surplus.contains(&digest) {
                retained.extend(self.references_of(&digest)?);
            }
        }
        Ok(retained)
    }

    /// Returns no references unless the blob is a manifest. Fails if it might be one and cannot be read.
    fn references_of(&self, digest: &Digest) -> Result<Vec<Digest>, StoreError> {
        let file = match File::open(self.blobs().path(digest)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            file => file?,
        };
        // The first byte rules out nearly all layers.
        let mut first = [0u8];
        if file.read_at(&mut first, 0)? == 0 || !(first[0] == b'{' || first[0].is_ascii_whitespace()) {
            return Ok(Vec::new());
        }
        let json = read_small(file, digest, MANIFEST_BYTES_MAX)?;
        Ok(ManifestOrIndex::read(&json).map(|parsed| parsed.references()).unwrap_or_default())
    }
}
