//! Mark-and-sweep garbage collection. The roots are the store's names and the manifests that the caller
//! needs.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use atoll_runtime::Digest;

use super::handle::Store;
use super::in_use::InUseGuard;
use super::layout::read_small;
use super::manifest::ManifestOrIndex;
use super::names::{NameRecord, Origin, millis, now_ms};
use super::reference::Reference;
use super::{MANIFEST_BYTES_MAX, StoreError};

/// Blobs used within this period are retained, because a blob may arrive before the manifest that references
/// it.
const GRACE: Duration = Duration::from_secs(3600);
const PARTIAL_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// TTL of tombstones. A node that was offline for longer may resurrect a removed name.
const TOMBSTONE_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GcStats {
    pub blobs: u64,
    pub bytes: u64,
    /// Total size of the blobs that are left.
    pub remaining_bytes: u64,
}

impl GcStats {
    fn add(&mut self, later: GcStats) {
        self.blobs += later.blobs;
        self.bytes += later.bytes;
        self.remaining_bytes = later.remaining_bytes;
    }
}

/// Returns whether a name is retained even under disk pressure. Digest-pinned names are evictable: they only
/// protect a new image's blobs until the cluster state references them.
fn is_permanent(record: &NameRecord) -> bool {
    record.origin == Origin::Given && !record.name.contains('@')
}

impl Store {
    /// Removes blobs that are unreachable from any name or manifest in `needed`, except those in `preferred`.
    ///
    /// While usage exceeds `budget_bytes`, also evicts superseded images, then preferred blobs, then
    /// evictable names that are not needed, each in LRU order. Blocks on disk I/O.
    pub fn collect(
        &self,
        needed: &BTreeSet<Digest>,
        preferred: &BTreeSet<Digest>,
        budget_bytes: u64,
    ) -> Result<GcStats, StoreError> {
        self.collect_with(needed, preferred, budget_bytes, GRACE)
    }

    pub(super) fn collect_with(
        &self,
        needed: &BTreeSet<Digest>,
        preferred: &BTreeSet<Digest>,
        budget_bytes: u64,
        grace: Duration,
    ) -> Result<GcStats, StoreError> {
        // Read this before the sweep, because later entries may be newer than `needed`.
        let superseded = self.unnamed().superseded();
        let mut stats = self.sweep(needed, preferred, grace)?;
        if stats.remaining_bytes > budget_bytes && !superseded.is_empty() {
            superseded.into_iter().for_each(|manifest| self.retire(manifest));
            stats.add(self.sweep(needed, preferred, grace)?);
        }
        let mut preferred: Vec<Digest> = preferred.iter().copied().collect();
        preferred.sort_by_key(|digest| self.last_use(digest));
        // Evict half at a time, because each sweep scans the whole store.
        while stats.remaining_bytes > budget_bytes && !preferred.is_empty() {
            preferred.drain(..preferred.len().div_ceil(2));
            stats.add(self.sweep(needed, &preferred.iter().copied().collect(), grace)?);
        }
        let names = self.names().list()?;
        let removed_before = now_ms().saturating_sub(millis(TOMBSTONE_TTL));
        for record in &names {
            if record.origin == Origin::Removed && record.set_ms < removed_before {
                self.names().remove(&record.name)?;
            }
        }
        let mut retained = needed.clone();
        retained.extend(names.iter().filter(|record| is_permanent(record)).map(|record| record.digest));
        let is_evictable = |record: &NameRecord| {
            record.origin != Origin::Removed
                && !retained.contains(&record.digest)
                && self.is_idle(&record.digest, grace)
        };
        let mut evictable: Vec<NameRecord> = names.into_iter().filter(is_evictable).collect();
        evictable.sort_by_key(|record| self.last_use(&record.digest));
        let mut evicted = 0;
        while stats.remaining_bytes > budget_bytes && evicted < evictable.len() {
            // Batches grow, because each sweep scans the whole store.
            let end = evictable.len().min(evicted + evicted / 4 + 1);
            for record in &evictable[evicted..end] {
                self.names().remove(&record.name)?;
            }
            evicted = end;
            stats.add(self.sweep(needed, &BTreeSet::new(), grace)?);
        }
        self.blobs().remove_partials_older_than(PARTIAL_AGE_MAX)?;
        Ok(stats)
    }

    pub fn mark_in_use(&self, manifest: Digest) -> InUseGuard {
        self.uses().acquire(manifest)
    }

    /// Marks a pinned image as replaced by a newer unnamed image. Its one-hour grace period, during which a
    /// backup may still request it, ends early under disk pressure.
    pub fn supersede(&self, old: &Reference) {
        if let Some(manifest) = old.digest() {
            self.unnamed().supersede(&old.repository, manifest);
        }
    }

    /// Returns the number of superseded images that are still stored.
    pub fn superseded_count(&self) -> usize {
        self.unnamed().superseded().len()
    }

    /// Ends the grace period of a manifest and its blobs, so the next collection removes them unless
    /// something else references them.
    pub fn retire(&self, manifest: Digest) {
        self.reachable_from([manifest]).iter().for_each(|digest| self.retire_blob(digest));
    }

    pub(super) fn retire_blob(&self, digest: &Digest) {
        let long_ago = std::fs::FileTimes::new().set_modified(SystemTime::UNIX_EPOCH);
        let file = std::fs::File::open(self.blobs().path(digest));
        if let Err(error) = file.and_then(|file| file.set_times(long_ago)) {
            tracing::debug!(%digest, %error, "cannot retire blob");
        }
    }

    /// Returns the repositories with recently stored unnamed images.
    pub fn unnamed_repositories(&self) -> Vec<String> {
        self.unnamed().repositories()
    }

    /// Returns the repositories in which [`Store::retire_repositories`] would find images. Blocks on disk
    /// I/O.
    pub fn retirable_repositories(&self) -> Result<BTreeSet<String>, StoreError> {
        let record = self.expired_pins()?.into_iter().map(|(name, _)| name.repository);
        Ok(record.chain(self.unnamed_repositories()).collect())
    }

    /// Returns the local digest-pinned names that are past the grace period. Newer pins may still be about to
    /// be referenced by a record.
    fn expired_pins(&self) -> Result<Vec<(Reference, Digest)>, StoreError> {
        let set_before = now_ms().saturating_sub(millis(GRACE));
        let expired = self.local_names()?.into_iter().filter(|record| record.set_ms < set_before);
        let names = expired.filter_map(|record| record.name.parse::<Reference>().ok());
        Ok(names.filter(Reference::is_local).filter_map(|name| name.digest().map(|it| (name, it))).collect())
    }

    /// Retires the untagged images of these local repositories, except those in `needed`. Blocks on disk I/O.
    pub fn retire_repositories(
        &self,
        repositories: &BTreeSet<String>,
        needed: &BTreeSet<Digest>,
    ) -> Result<(), StoreError> {
        let mut manifests: Vec<Digest> = repositories.iter().flat_map(|it| self.unnamed().take(it)).collect();
        for (name, manifest) in self.expired_pins()? {
            if repositories.contains(&name.repository) && !needed.contains(&manifest) {
                self.remove_name(&name)?;
                manifests.push(manifest);
            }
        }
        for manifest in manifests.into_iter().filter(|manifest| !needed.contains(manifest)) {
            self.retire(manifest);
        }
        Ok(())
    }

    fn sweep(
        &self,
        needed: &BTreeSet<Digest>,
        preferred: &BTreeSet<Digest>,
        grace: Duration,
    ) -> Result<GcStats, StoreError> {
        // Read this before the names, because a pull releases its guard once it has set a name.
        let in_use = self.uses().manifests();
        let live_names = self.names().list()?.into_iter().filter(|record| record.origin != Origin::Removed);
        // No record references these images yet, and they may share a blob with a retired image.
        let recent = self.unnamed().prune(|manifest| self.is_idle(manifest, grace));
        let roots = live_names.map(|record| record.digest).chain(recent).chain(in_use);
        let marked = self.reachable_from(roots.chain(needed.iter().copied()));
        let mut stats = GcStats::default();
        for blob in self.blobs().list()? {
            let (digest, bytes, used) = blob?;
            let is_old = SystemTime::now().duration_since(used).is_ok_and(|ago| ago >= grace);
            if marked.contains(&digest) || preferred.contains(&digest) || !is_old {
                stats.remaining_bytes += bytes;
                continue;
            }
            // The runtime may have a manifest's layers even if their blobs were pruned or never fetched.
            let parts = self.parse_local_manifest(&digest).map(|manifest| manifest.references());
            let unused = parts
                .into_iter()
                .flatten()
                .filter(|part| !marked.contains(part) && !preferred.contains(part));
            unused.chain([digest]).for_each(|blob| self.journal().record(&blob));
            self.blobs().remove(&digest)?;
            stats.blobs += 1;
            stats.bytes += bytes;
        }
        Ok(stats)
    }

    /// Returns `roots` and all digests reachable through locally stored manifests. Does not update the last
    /// use.
    pub(super) fn reachable_from(&self, roots: impl IntoIterator<Item = Digest>) -> BTreeSet<Digest> {
        let (mut manifests, mut parts) = (BTreeSet::new(), BTreeSet::new());
        let mut todo: Vec<Digest> = roots.into_iter().collect();
        while let Some(digest) = todo.pop() {
            if !manifests.insert(digest) {
                continue;
            }
            match self.parse_local_manifest(&digest) {
                Some(index @ ManifestOrIndex::Index(_)) => todo.extend(index.references()),
                // A layer refers to nothing, even if it looks like a manifest.
                Some(manifest) => parts.extend(manifest.references()),
                None => {}
            }
        }
        parts.append(&mut manifests);
        parts
    }

    /// Parses a stored manifest. Returns `None` for other blobs and for seed manifests, which retain no local
    /// blobs.
    pub(super) fn parse_local_manifest(&self, digest: &Digest) -> Option<ManifestOrIndex> {
        let file = std::fs::File::open(self.blobs().path(digest)).ok()?;
        file.metadata().ok().filter(|metadata| metadata.len() <= MANIFEST_BYTES_MAX)?;
        ManifestOrIndex::read(&read_small(file, digest, MANIFEST_BYTES_MAX).ok()?).ok()
    }

    pub(super) fn is_idle(&self, digest: &Digest, since: Duration) -> bool {
        SystemTime::now().duration_since(self.last_use(digest)).is_ok_and(|ago| ago >= since)
    }

    pub(super) fn last_use(&self, digest: &Digest) -> SystemTime {
        let metadata = std::fs::metadata(self.blobs().path(digest));
        metadata.and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH)
    }
}
