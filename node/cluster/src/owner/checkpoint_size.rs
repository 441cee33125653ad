//! Measures checkpoints for the size limit of a sandbox's history.

use std::time::Duration;

use atoll_api::ids::{ImageRef, SandboxId};
use atoll_api::tokens::TokenHash;
use atoll_consensus::group::RegionGroup;
use atoll_consensus::state::region::{RetainedLayer, SandboxRecord, SavedDisk};
use atoll_images::history::{Pruned, prune};
use atoll_images::store::Store;
use atoll_runtime::{Compression, Image, Layer};
use tracing::warn;

/// Bounds the wait for a manifest that is not on this node.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Measures the images of one sandbox.
pub struct HistoryMeter<'a> {
    pub store: &'a Store,
    pub region: &'a RegionGroup,
    pub sandbox_id: SandboxId,
    pub record: &'a SandboxRecord,
}

impl HistoryMeter<'_> {
    /// Returns the layers that a checkpoint adds to the sandbox's snapshot. If either manifest is unavailable, the image
    /// counts as one unshared layer, so that the checkpoint still succeeds.
    pub async fn layers(&self, disk: &SavedDisk) -> Vec<RetainedLayer> {
        match self.resolve(disk).await {
            Some((base, image)) => added_layers(&base.layers, &image.layers),
            None => vec![retained(&disk.image, disk.bytes)],
        }
    }

    /// Returns an image with the same files and without deleted data, if the checkpoint and its `memory` would
    /// otherwise exceed the size limit. The caller must replicate that image.
    pub async fn prune_to_fit(&self, disk: &SavedDisk, memory: Option<RetainedLayer>) -> Option<Pruned> {
        let (base, image) = self.resolve(disk).await?;
        let added = added_layers(&base.layers, &image.layers);
        let layers: Vec<RetainedLayer> = added.iter().copied().chain(memory).collect();
        if self.region.read(|state| state.fits_in_history(self.sandbox_id, &layers)) {
            return None;
        }
        // The layers of manual checkpoints count in any case, so a pruned copy would only add to them.
        let manual = self.record.storage.history.entries.iter().filter(|entry| !entry.is_automatic);
        let counted: Vec<&RetainedLayer> = manual.flat_map(|entry| &entry.layers).collect();
        let may_rewrite = |layer: &Layer| {
            let layer = retained_layer(layer);
            added.contains(&layer) && !counted.contains(&&layer)
        };
        let pruned = Box::pin(prune(self.store, &image, may_rewrite)).await;
        pruned.inspect_err(|error| warn!(image = %disk.image, %error, "cannot prune a checkpoint")).ok()?
    }

    /// Returns the sandbox's snapshot and the checkpoint's image.
    async fn resolve(&self, disk: &SavedDisk) -> Option<(Image, Image)> {
        let (base, image) =
            tokio::join!(resolve(self.store, &self.record.spec.image), resolve(self.store, &disk.image));
        base.zip(image)
    }
}

/// Returns the accounting entry for a layer digest, or for a pinned image that shares no layers.
pub(super) fn retained(name: &str, bytes: u64) -> RetainedLayer {
    let id =
        u64::from_str_radix(&TokenHash::of(name).to_hex()[..16], 16).expect("16 hex digits fit in a u64");
    RetainedLayer { id, bytes }
}

fn retained_layer(layer: &Layer) -> RetainedLayer {
    retained(&layer.blob.to_string(), layer.blob_bytes)
}

async fn resolve(store: &Store, image: &ImageRef) -> Option<Image> {
    tokio::time::timeout(RESOLVE_TIMEOUT, Box::pin(store.resolve(image))).await.ok()?.ok()
}

fn added_layers(base: &[Layer], layers: &[Layer]) -> Vec<RetainedLayer> {
    // Captured layers are uncompressed.
    let captured = layers.iter().filter(|layer| layer.compression == Compression::None);
    let added = captured.filter(|layer| base.iter().all(|other| other.diff_id != layer.diff_id));
    added.map(retained_layer).collect()
}

#[cfg(test)]
mod tests {
    use atoll_runtime::Digest;

    use super::*;

    #[test]
    fn only_layers_above_the_snapshot_count_and_shared_ones_are_equal() {
        let [base, shared, old, new] = [1u8, 2, 3, 4].map(|n| {
            let digest = Digest::of(&[n]);
            Layer { diff_id: digest, blob: digest, blob_bytes: 10, compression: Compression::None }
        });

        let [first, second] = [old, new].map(|top| added_layers(&[base], &[base, shared, top]));

        assert_eq!(first.iter().map(|layer| layer.bytes).sum::<u64>(), 20);
        assert_eq!(first[0], second[0]);
        assert_ne!(first[1], second[1]);
    }
}
