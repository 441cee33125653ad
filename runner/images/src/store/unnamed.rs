//! In-memory index of recently stored unnamed images, such as checkpoints. Persisting a record for each would
//! cost two fsyncs. After a restart, they are collected like any other unreferenced blob.

use std::collections::BTreeMap;

use atoll_runtime::Digest;
use parking_lot::Mutex;

/// Images by repository, newest last.
#[derive(Debug, Default)]
pub(super) struct UnnamedImages(Mutex<BTreeMap<String, Vec<Stored>>>);

#[derive(Debug)]
struct Stored {
    manifest: Digest,
    is_superseded: bool,
}

impl UnnamedImages {
    pub(super) fn insert(&self, repository: &str, manifest: Digest) {
        let mut all = self.0.lock();
        let images = all.entry(repository.to_owned()).or_default();
        images.retain(|image| image.manifest != manifest);
        images.push(Stored { manifest, is_superseded: false });
    }

    pub(super) fn supersede(&self, repository: &str, manifest: Digest) {
        let mut all = self.0.lock();
        let older =
            all.get_mut(repository).and_then(|images| images.split_last_mut()).map(|(_, older)| older);
        for image in older.into_iter().flatten() {
            image.is_superseded |= image.manifest == manifest;
        }
    }

    pub(super) fn superseded(&self) -> Vec<Digest> {
        self.0
            .lock()
            .values()
            .flatten()
            .filter(|image| image.is_superseded)
            .map(|image| image.manifest)
            .collect()
    }

    pub(super) fn repositories(&self) -> Vec<String> {
        self.0.lock().keys().cloned().collect()
    }

    pub(super) fn take(&self, repository: &str) -> Vec<Digest> {
        self.0.lock().remove(repository).into_iter().flatten().map(|image| image.manifest).collect()
    }

    /// Removes expired images and returns the remaining ones that are not superseded. `is_expired` runs without the
    /// lock held.
    pub(super) fn prune(&self, is_expired: impl Fn(&Digest) -> bool) -> Vec<Digest> {
        let mut expired: Vec<Digest> = self.0.lock().values().flatten().map(|image| image.manifest).collect();
        expired.retain(is_expired);
        expired.sort_unstable();
        let mut all = self.0.lock();
        all.retain(|_, images| {
            images.retain(|image| expired.binary_search(&image.manifest).is_err());
            !images.is_empty()
        });
        all.values().flatten().filter(|image| !image.is_superseded).map(|image| image.manifest).collect()
    }
}
