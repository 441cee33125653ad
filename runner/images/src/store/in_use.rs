//! Tracks images that are being read or fetched. Garbage collection retains all their blobs, including blobs
//! shared with a retired image.

use std::sync::{Arc, Weak};

use atoll_runtime::Digest;
use parking_lot::Mutex;

/// Protects an image from garbage collection until dropped.
#[must_use]
pub struct InUseGuard {
    _manifest: Arc<Digest>,
}

#[derive(Debug, Default)]
pub(super) struct InUseSet(Mutex<Vec<Weak<Digest>>>);

impl InUseSet {
    pub(super) fn acquire(&self, manifest: Digest) -> InUseGuard {
        let manifest = Arc::new(manifest);
        let mut uses = self.0.lock();
        uses.retain(|it| it.strong_count() > 0);
        uses.push(Arc::downgrade(&manifest));
        InUseGuard { _manifest: manifest }
    }

    pub(super) fn manifests(&self) -> Vec<Digest> {
        self.0.lock().iter().filter_map(|it| it.upgrade().as_deref().copied()).collect()
    }
}
