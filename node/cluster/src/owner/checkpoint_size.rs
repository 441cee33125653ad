//! Measures checkpoints for the size limit of a sandbox's history.

use std::time::Duration;

use atoll_api::tokens::TokenHash;
use atoll_consensus::state::region::RetainedLayer;
use atoll_images::store::Store;
use atoll_runtime::{Compression, Layer};

/// Bounds the wait for a manifest that is not on this node.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the layers that `image` adds to `snapshot`. If either manifest is unavailable, the image counts as one
/// unshared layer of `written_bytes`, so that the checkpoint still succeeds.
pub async fn disk_layers(
    store: &Store,
    snapshot: &str,
    image: &str,
    written_bytes: u64,
) -> Vec<RetainedLayer> {
    match tokio::join!(layers_of(store, snapshot), layers_of(store, image)) {
        (Some(base), Some(layers)) => added_layers(&base, &layers),
        _ => vec![retained(image, written_bytes)],
    }
}

/// Returns the accounting entry for a layer digest, or for a pinned image that shares no layers.
pub(super) fn retained(name: &str, bytes: u64) -> RetainedLayer {
    let id =
        u64::from_str_radix(&TokenHash::of(name).to_hex()[..16], 16).expect("16 hex digits fit in a u64");
    RetainedLayer { id, bytes }
}

async fn layers_of(store: &Store, image: &str) -> Option<Vec<Layer>> {
    let resolved = tokio::time::timeout(RESOLVE_TIMEOUT, Box::pin(store.resolve(image))).await;
    Some(resolved.ok()?.ok()?.layers)
}

fn added_layers(base: &[Layer], layers: &[Layer]) -> Vec<RetainedLayer> {
    // Captured layers are uncompressed.
    let captured = layers.iter().filter(|layer| layer.compression == Compression::None);
    let added = captured.filter(|layer| base.iter().all(|other| other.diff_id != layer.diff_id));
    added.map(|layer| retained(&layer.blob.to_string(), layer.blob_bytes)).collect()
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
