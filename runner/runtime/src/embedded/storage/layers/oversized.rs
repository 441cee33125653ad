//! Remembers the layers that did not fit on the disk. The size of a compressed layer is unknown until it is
//! unpacked, so each retry would otherwise fill the disk up to the reserve again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

use crate::disk_space::NoSpace;
use crate::image::Digest;
use crate::layer_tar::LayerError;

/// A retry needs this much more space than the failed attempt had.
const RETRY_MARGIN_BYTES: u64 = 64 << 20;
/// Bounds the table, and the effect of a size that was overestimated.
const MAX_AGE: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Default)]
pub(super) struct OversizedLayers(Arc<Mutex<HashMap<Digest, (u64, Instant)>>>);

impl OversizedLayers {
    /// Returns the space that the next attempt needs, or 0 if none has failed.
    pub(super) fn bytes_needed(&self, diff_id: &Digest) -> u64 {
        self.lock().get(diff_id).map_or(0, |(bytes, _)| bytes + RETRY_MARGIN_BYTES)
    }

    pub(super) fn record(&self, diff_id: Digest, error: &LayerError) {
        if let LayerError::Io(cause) = error
            && let Some(no_space) = NoSpace::of(cause)
        {
            self.lock().insert(diff_id, (no_space.bytes, Instant::now()));
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Digest, (u64, Instant)>> {
        let mut layers = self.0.lock();
        layers.retain(|_, (_, failed_at)| failed_at.elapsed() < MAX_AGE);
        layers
    }
}
