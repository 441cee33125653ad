//! Has the runtime verify indexed layers, and fetches the files that it finds corrupt.

use std::collections::HashSet;

use atoll_runtime::{Compression, Digest, Image, Layer, RuntimeError, Unsupported};
use parking_lot::Mutex;
use tracing::debug;

use super::LayerCache;

const MAX_FRESH_LAYERS: usize = 1024;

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
            // Docker and older runners do not support this.
            if !is_fresh && let Err(error) = self.verify(layer.diff_id).await {
                debug!(diff_id = %layer.diff_id, %error, "cannot verify a layer");
            }
        }
    }
}
