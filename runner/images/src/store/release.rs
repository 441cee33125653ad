//! Frees the blobs of images that the cluster has forgotten, before their grace period ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use atoll_runtime::Digest;

use super::names::millis;
use super::{LOCAL_HOST, ManifestOrIndex, Origin, Reference, Store, StoreError};

impl Store {
    /// Returns the total size of the blobs that this process has stored, including those that it has removed since.
    pub fn added_bytes(&self) -> u64 {
        self.blobs().added_bytes()
    }

    /// Returns the size of each stored blob. Blocks on disk I/O.
    pub fn blob_sizes(&self) -> Result<BTreeMap<Digest, u64>, StoreError> {
        let sizes = self.blobs().list()?.map(|blob| blob.map(|(digest, bytes, _)| (digest, bytes)));
        Ok(sizes.collect::<Result<_, _>>()?)
    }

    /// Returns the blobs of these images and of the images that are being read. Blocks on disk I/O.
    pub fn blobs_in_use(&self, needed: &BTreeSet<Digest>) -> BTreeSet<Digest> {
        self.reachable_from(needed.iter().copied().chain(self.uses().manifests()))
    }

    /// Returns an image's blobs and its last use in Unix milliseconds, if this node stores its top layer. A node that
    /// has only resolved the image has at most the layers that other images share. Blocks on disk I/O.
    pub fn stored_image(&self, manifest: Digest) -> Option<(BTreeSet<Digest>, u64)> {
        let ManifestOrIndex::Manifest(parsed) = self.parse_local_manifest(&manifest)? else { return None };
        parsed.layers.last().filter(|top| self.has_blob(&top.digest))?;
        let layers = parsed.layers.iter().map(|layer| layer.digest);
        let used = self.last_use(&manifest).duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Some((layers.chain([manifest, parsed.config.digest]).collect(), millis(used)))
    }

    /// Lets the next collection remove the blobs of these pinned images, except those of the `needed` images. Also
    /// forgets the pulled images that would retain those blobs, such as the base of a build. Blocks on disk I/O.
    pub fn release_images(&self, images: &[Reference], needed: &BTreeSet<Digest>) -> Result<(), StoreError> {
        let retained = self.blobs_in_use(needed);
        let unused_blobs = |manifest: Digest| &self.reachable_from([manifest]) - &retained;
        let mut released = BTreeSet::new();
        for image in images {
            let Some(manifest) = image.digest().filter(|manifest| !retained.contains(manifest)) else {
                continue;
            };
            released.extend(unused_blobs(manifest));
            // An external name may belong to an imported image.
            if image.is_local() {
                self.remove_name(image)?;
            }
        }
        let mut pulled = BTreeSet::new();
        for record in self.local_names()? {
            if record.origin == Origin::Fetched && !record.name.starts_with(LOCAL_HOST) {
                let blobs = unused_blobs(record.digest);
                if !blobs.is_disjoint(&released) {
                    self.names().remove(&record.name)?;
                    pulled.extend(blobs);
                }
            }
        }
        released.union(&pulled).for_each(|blob| self.retire_blob(blob));
        Ok(())
    }
}
