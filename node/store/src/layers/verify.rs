//! Has the runtime verify indexed layers, and fetches the files that it finds corrupt.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use atoll_runtime::{Compression, Digest, Image, Layer, RuntimeError, Unsupported};
use parking_lot::Mutex;
use tracing::debug;

use super::LayerCache;

const MAX_FRESH_LAYERS: usize = 1024;
/// The images of an evaluation share large layers, and hashing those for each image would take longer than its task.
const REVERIFY_AFTER: Duration = Duration::from_secs(600);

/// The layers that pulls in progress have indexed, which need no verification yet.
#[derive(Default)]
pub(super) struct FreshLayers(Mutex<HashSet<Digest>>);

impl FreshLayers {
    pub(super) fn insert(&self, layers: &[Layer]) {
        let mut fresh = self.0.lock();
        // A failed pull leaves its entries behind.
        if fresh.len() >= MAX_FRESH_LAYERS {
            fresh.clear();
        }
        fresh.extend(layers.iter().map(|layer| layer.diff_id));
    }
}

/// When a new image has last caused the verification of each layer.
#[derive(Default)]
pub(super) struct VerifiedLayers(Mutex<HashMap<Digest, Instant>>);

impl VerifiedLayers {
    /// Returns whether the layer is due, and if so counts it as verified.
    fn claim(&self, diff_id: Digest, now: Instant) -> bool {
        let mut verified = self.0.lock();
        verified.retain(|_, verified_at| now.duration_since(*verified_at) < REVERIFY_AFTER);
        let is_due = !verified.contains_key(&diff_id);
        verified.entry(diff_id).or_insert(now);
        is_due
    }
}

impl LayerCache {
    pub(crate) async fn indexed_layers(&self) -> Result<Vec<Digest>, RuntimeError> {
        let Some(indexed) = self.node.runtime.indexed_layers() else { return Ok(Vec::new()) };
        indexed.list_indexed().await
    }

    /// Returns the number of corrupt files. They are fetched at once if a sandbox uses the layer, and otherwise when
    /// the next sandbox does.
    pub(crate) async fn verify(&self, diff_id: Digest) -> Result<u64, RuntimeError> {
        let indexed = self.node.runtime.indexed_layers().ok_or(Unsupported::IndexedLayers)?;
        let corrupt = indexed.verify_layer(diff_id).await?;
        if corrupt > 0 {
            self.fills.start_now();
        }
        Ok(corrupt)
    }

    /// Verifies the layers that a new image shares with earlier ones.
    pub(super) async fn verify_reused_layers(&self, image: &Image) {
        for layer in image.layers.iter().filter(|layer| layer.compression != Compression::None) {
            let is_fresh = self.fresh.0.lock().remove(&layer.diff_id);
            let is_due = !is_fresh && self.verified.claim(layer.diff_id, Instant::now());
            // Docker and older runners do not support this.
            if is_due && let Err(error) = self.verify(layer.diff_id).await {
                debug!(diff_id = %layer.diff_id, %error, "cannot verify a layer");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_layer_is_verified_once_per_interval_however_often_it_is_used() {
        let (layers, start) = (VerifiedLayers::default(), Instant::now());
        let claim =
            |name: &[u8], halves: u32| layers.claim(Digest::of(name), start + REVERIFY_AFTER / 2 * halves);

        assert_eq!([0, 0, 1, 2, 3].map(|halves| claim(b"base", halves)), [true, false, false, true, false]);
        assert!(claim(b"other", 3));
    }
}
