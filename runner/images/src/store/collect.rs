//! Mark-and-sweep garbage collection. The roots are the store's names and the manifests that the caller
//! needs.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use atoll_runtime::Digest;

use super::fetch::Store;
use super::in_use::InUse;
use super::layout::read_small;
use super::manifest::Parsed;
use super::names::{Named, Origin, millis, now_ms};
use super::reference::Reference;
use super::{MANIFEST_BYTES_MAX, StoreError};

/// Blobs used within this period are retained, because a blob may arrive before the manifest that references
/// it.
const GRACE: Duration = Duration::from_secs(3600);
const PARTIAL_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// TTL of tombstones. A node that was offline for longer may resurrect a removed name.
const REMOVED_AGE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Collected {
    pub blobs: u64,
    pub bytes: u64,
    /// Total size of the blobs that are left.
    pub left_bytes: u64,
}

impl Collected {
    fn add(&mut self, later: Collected) {
        self.blobs += later.blobs;
        self.bytes += later.bytes;
        self.left_bytes = later.left_bytes;
    }
}

/// Returns whether a name is retained even under disk pressure. Digest-pinned names are evictable: they only
/// protect a new image's blobs until the cluster state references them.
fn stays(named: &Named) -> bool {
    named.origin == Origin::Given && !named.name.contains('@')
}

impl Store {
    /// Removes blobs that are unreachable from any name or manifest in `needed`, except those in `preferred`.
    ///
    /// While usage exceeds `budget_bytes`, also evicts superseded images, then preferred blobs, then
    /// evictable names that are not needed, each in LRU order. Blocks on disk I/O.
    pub fn collect(
        &self,
        needed: &BTreeSet<Digest>,
        wished: &BTreeSet<Digest>,
        budget_bytes: u64,
    ) -> Result<Collected, StoreError> {
        self.collect_with(needed, wished, budget_bytes, GRACE)
    }

    pub(super) fn collect_with(
        &self,
        needed: &BTreeSet<Digest>,
        wished: &BTreeSet<Digest>,
        budget_bytes: u64,
        grace: Duration,
    ) -> Result<Collected, StoreError> {
        // Read this before the sweep, because later entries may be newer than `needed`.
        let superseded = self.unnamed().superseded();
        let mut collected = self.sweep(needed, wished, grace)?;
        if collected.left_bytes > budget_bytes && !superseded.is_empty() {
            superseded.into_iter().for_each(|manifest| self.retire(manifest));
            collected.add(self.sweep(needed, wished, grace)?);
        }
        let mut wished: Vec<Digest> = wished.iter().copied().collect();
        wished.sort_by_key(|digest| self.last_use(digest));
        // Evict half at a time, because each sweep scans the whole store.
        while collected.left_bytes > budget_bytes && !wished.is_empty() {
            wished.drain(..wished.len().div_ceil(2));
            collected.add(self.sweep(needed, &wished.iter().copied().collect(), grace)?);
        }
        let names = self.names().list()?;
        let removed_before = now_ms().saturating_sub(millis(REMOVED_AGE_MAX));
        for named in &names {
            if named.origin == Origin::Removed && named.set_ms < removed_before {
                self.names().remove(&named.name)?;
            }
        }
        let mut kept = needed.clone();
        kept.extend(names.iter().filter(|named| stays(named)).map(|named| named.digest));
        let may_go = |named: &Named| {
            named.origin != Origin::Removed
                && !kept.contains(&named.digest)
                && self.is_idle(&named.digest, grace)
        };
        let mut leaving: Vec<Named> = names.into_iter().filter(may_go).collect();
        leaving.sort_by_key(|named| self.last_use(&named.digest));
        for named in leaving {
            if collected.left_bytes <= budget_bytes {
                break;
            }
            self.names().remove(&named.name)?;
            collected.add(self.sweep(needed, &BTreeSet::new(), grace)?);
        }
        self.blobs().remove_partials_older_than(PARTIAL_AGE_MAX)?;
        Ok(collected)
    }

    pub fn keep_while_used(&self, manifest: Digest) -> InUse {
        self.uses().begin(manifest)
    }

    /// Marks a pinned image as replaced by a newer unnamed image. Its one-hour grace period, during which a
    /// backup may still request it, ends early under disk pressure.
    pub fn supersede(&self, old: &Reference) {
        if let Some(manifest) = old.digest() {
            self.unnamed().supersede(&old.repository, manifest);
        }
    }

    /// Ends the grace period of a manifest and its blobs, so the next collection removes them unless
    /// something else references them.
    pub fn retire(&self, manifest: Digest) {
        for digest in &self.led_to([manifest]) {
            let long_ago = std::fs::FileTimes::new().set_modified(SystemTime::UNIX_EPOCH);
            let file = std::fs::File::open(self.blobs().path(digest));
            if let Err(error) = file.and_then(|file| file.set_times(long_ago)) {
                tracing::debug!(%digest, %error, "cannot retire blob");
            }
        }
    }

    /// Returns the repositories with recently stored unnamed images.
    pub fn unnamed_repositories(&self) -> Vec<String> {
        self.unnamed().repositories()
    }

    /// Returns the repositories in which [`Store::retire_repositories`] would find images. Blocks on disk
    /// I/O.
    pub fn retirable_repositories(&self) -> Result<BTreeSet<String>, StoreError> {
        let named = self.settled_pins()?.into_iter().map(|(name, _)| name.repository);
        Ok(named.chain(self.unnamed_repositories()).collect())
    }

    /// Returns the local digest-pinned names that are past the grace period. Newer pins may still be about to
    /// be referenced by a record.
    fn settled_pins(&self) -> Result<Vec<(Reference, Digest)>, StoreError> {
        let set_before = now_ms().saturating_sub(millis(GRACE));
        let settled = self.names_here()?.into_iter().filter(|named| named.set_ms < set_before);
        let names = settled.filter_map(|named| named.name.parse::<Reference>().ok());
        Ok(names.filter(Reference::is_local).filter_map(|name| name.digest().map(|it| (name, it))).collect())
    }

    /// Retires the untagged images of these local repositories, except those in `needed`. Blocks on disk I/O.
    pub fn retire_all_of(
        &self,
        repositories: &BTreeSet<String>,
        needed: &BTreeSet<Digest>,
    ) -> Result<(), StoreError> {
        let mut manifests: Vec<Digest> = repositories.iter().flat_map(|it| self.unnamed().take(it)).collect();
        for (name, manifest) in self.settled_pins()? {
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
        wished: &BTreeSet<Digest>,
        grace: Duration,
    ) -> Result<Collected, StoreError> {
        // Read this before the names, because a pull releases its guard once it has set a name.
        let in_use = self.uses().manifests();
        let stands = self.names().list()?.into_iter().filter(|named| named.origin != Origin::Removed);
        // No record references these images yet, and they may share a blob with a retired image.
        let newest = self.unnamed().prune(|manifest| self.is_idle(manifest, grace));
        let roots = stands.map(|named| named.digest).chain(newest).chain(in_use);
        let marked = self.led_to(roots.chain(needed.iter().copied()));
        let mut collected = Collected::default();
        for blob in self.blobs().list()? {
            let (digest, bytes, used) = blob?;
            let is_old = SystemTime::now().duration_since(used).is_ok_and(|ago| ago >= grace);
            if marked.contains(&digest) || wished.contains(&digest) || !is_old {
                collected.left_bytes += bytes;
                continue;
            }
            self.blobs().remove(&digest)?;
            collected.blobs += 1;
            collected.bytes += bytes;
        }
        Ok(collected)
    }

    /// Returns `roots` and all digests reachable through locally stored manifests. Does not update the last
    /// use.
    pub(super) fn led_to(&self, roots: impl IntoIterator<Item = Digest>) -> BTreeSet<Digest> {
        let (mut manifests, mut parts) = (BTreeSet::new(), BTreeSet::new());
        let mut todo: Vec<Digest> = roots.into_iter().collect();
        while let Some(digest) = todo.pop() {
            if !manifests.insert(digest) {
                continue;
            }
            match self.parsed(&digest) {
                Some(index @ Parsed::Index(_)) => todo.extend(index.references()),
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
    pub(super) fn parsed(&self, digest: &Digest) -> Option<Parsed> {
        let file = std::fs::File::open(self.blobs().path(digest)).ok()?;
        file.metadata().ok().filter(|metadata| metadata.len() <= MANIFEST_BYTES_MAX)?;
        Parsed::read(&read_small(file, digest, MANIFEST_BYTES_MAX).ok()?).ok()
    }

    fn is_idle(&self, digest: &Digest, since: Duration) -> bool {
        SystemTime::now().duration_since(self.last_use(digest)).is_ok_and(|ago| ago >= since)
    }

    pub(super) fn last_use(&self, digest: &Digest) -> SystemTime {
        let metadata = std::fs::metadata(self.blobs().path(digest));
        metadata.and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH)
    }
}
