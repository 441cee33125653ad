//! Complete local copies of images, including every platform of an index.

use std::collections::BTreeSet;
use std::io::Read;

use atoll_runtime::Digest;

use super::layout::read_small;
use super::{MANIFEST_BYTES_MAX, ManifestOrIndex, Store, StoreError};

impl Store {
    /// Returns whether this node has the manifest and every blob that it references. Blocks on disk I/O.
    pub fn has_replica(&self, manifest: Digest) -> bool {
        self.has_blob(&manifest) && self.reachable_from([manifest]).iter().all(|digest| self.has_blob(digest))
    }

    /// Unlike opening the blob, this does not count as a use.
    pub(super) fn has_blob(&self, digest: &Digest) -> bool {
        self.blobs().path(digest).exists() || self.seeds().iter().any(|seed| seed.open_blob(digest).is_some())
    }

    /// Reads the blobs that a save of a disk adds: its manifest, its configuration and its top layer. Omits the blobs
    /// above `bytes_max`. Blocks on disk I/O.
    pub fn read_newest_blobs(&self, manifest: Digest, bytes_max: u64) -> Vec<Vec<u8>> {
        let Some(ManifestOrIndex::Manifest(parsed)) = self.parse_local_manifest(&manifest) else {
            return Vec::new();
        };
        let digests = [manifest, parsed.config.digest]
            .into_iter()
            .chain(parsed.layers.last().map(|layer| layer.digest));
        let read = |digest: Digest| {
            let (mut file, bytes) = self.open_local(&digest).filter(|(_, bytes)| *bytes <= bytes_max)?;
            let mut content = vec![0; bytes as usize];
            file.read_exact(&mut content).ok().map(|()| content)
        };
        digests.filter_map(read).collect()
    }

    /// Fetches the missing blobs of an image from other nodes.
    pub async fn fetch_replica(&self, manifest: Digest) -> Result<(), StoreError> {
        let _in_use = self.mark_in_use(manifest);
        let (mut manifests, mut seen) = (vec![manifest], BTreeSet::new());
        while let Some(digest) = manifests.pop() {
            let (file, _) = self.fetch_by_digest(digest).await?;
            let parsed = ManifestOrIndex::read(&read_small(file, &digest, MANIFEST_BYTES_MAX)?)?;
            for part in parsed.references() {
                match parsed {
                    ManifestOrIndex::Index(_) => manifests.extend(seen.insert(part).then_some(part)),
                    ManifestOrIndex::Manifest(_) => drop(self.fetch_by_digest(part).await?),
                }
            }
        }
        Ok(())
    }
}
