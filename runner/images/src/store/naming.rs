//! Resolves names locally and on other nodes. An external registry is authoritative for its own tags. For
//! cluster-local names, the latest record on any node wins, and removals are recorded as tombstones.

use std::collections::BTreeSet;

use atoll_runtime::Digest;

use super::StoreError;
use super::handle::Store;
use super::names::{NameRecord, Origin, now_ms};
use super::reference::Reference;

impl NameRecord {
    pub fn is_removed(&self) -> bool {
        self.origin == Origin::Removed
    }

    /// Returns the newer of two records. Ties are broken by digest, so nodes agree regardless of arrival
    /// order.
    pub fn newer(a: Option<NameRecord>, b: Option<NameRecord>) -> Option<NameRecord> {
        a.into_iter().chain(b).max_by_key(|record| (record.set_ms, record.digest))
    }
}

impl Store {
    /// Looks up a fully qualified name on this node.
    pub fn local_name(&self, name: &Reference) -> Option<NameRecord> {
        self.local_record(name).filter(|record| !record.is_removed())
    }

    /// Like [`Store::local_name`], but also returns tombstones.
    pub fn local_record(&self, name: &Reference) -> Option<NameRecord> {
        let seeded = || {
            let digest = self.seeds().iter().find_map(|seed| seed.find(name))?;
            Some(NameRecord { name: name.to_string(), digest, origin: Origin::Given, set_ms: 0 })
        };
        self.names().get(name).or_else(seeded)
    }

    pub fn local_names(&self) -> Result<Vec<NameRecord>, StoreError> {
        let mut names = self.names().list()?;
        names.retain(|record| !record.is_removed());
        Ok(names)
    }

    /// Returns the records whose names start with `prefix`, including tombstones. Blocks on disk I/O.
    pub fn records_with_prefix(&self, prefix: &str) -> Result<Vec<NameRecord>, StoreError> {
        let mut names = self.names().list()?;
        names.retain(|record| record.name.starts_with(prefix));
        Ok(names)
    }

    /// Returns all digests reachable from this node's names that start with `prefix`. Blocks on disk I/O.
    pub fn digests_with_prefix(&self, prefix: &str) -> Result<BTreeSet<Digest>, StoreError> {
        let live = self.records_with_prefix(prefix)?.into_iter().filter(|record| !record.is_removed());
        Ok(self.reachable_from(live.map(|record| record.digest)))
    }

    /// Returns the latest record of a name across nodes. Peers are not queried for an external name that is
    /// known locally.
    pub async fn latest_name(&self, name: &Reference) -> Option<NameRecord> {
        let local = self.local_record(name);
        let latest = match (self.peers(), &local) {
            (Some(peers), Some(_)) if name.is_local() => {
                NameRecord::newer(local, peers.name(&name.to_string()).await)
            }
            (Some(peers), None) => peers.name(&name.to_string()).await,
            _ => local,
        };
        latest.filter(|record| !record.is_removed())
    }

    /// Points `name` at `digest`, superseding this node's earlier record.
    pub fn set_name(
        &self,
        name: &Reference,
        digest: Digest,
        origin: Origin,
    ) -> Result<NameRecord, StoreError> {
        self.set_name_after(name, digest, origin, 0)
    }

    /// Like [`Store::set_name`], but also supersedes another node's record with timestamp `after_ms`.
    pub fn set_name_after(
        &self,
        name: &Reference,
        digest: Digest,
        origin: Origin,
        after_ms: u64,
    ) -> Result<NameRecord, StoreError> {
        let updated = self.names().update(name, |before| {
            let before_ms = before.map_or(0, |before| before.set_ms).max(after_ms);
            let set_ms = now_ms().max(before_ms.saturating_add(1));
            Some(NameRecord { name: name.to_string(), digest, origin, set_ms })
        })?;
        Ok(updated.expect("the closure always returns a record"))
    }

    /// Replaces the local record with a peer's record if that is newer, and returns whether it did. Names
    /// without a local record are not added.
    pub fn adopt_name(&self, record: &NameRecord) -> Result<bool, StoreError> {
        let name: Reference = record.name.parse()?;
        if !name.is_local() {
            return Ok(false);
        }
        let updated = self.names().update(&name, |local| {
            let local = local?;
            ((local.set_ms, local.digest) < (record.set_ms, record.digest)).then(|| record.clone())
        })?;
        Ok(updated.is_some())
    }

    /// Stores another node's record of a name, unless this node has a later record.
    pub fn import_name(&self, record: &NameRecord) -> Result<(), StoreError> {
        self.names().update(&record.name.parse()?, |local| NameRecord::newer(local, Some(record.clone())))?;
        Ok(())
    }

    /// Returns the records of tags pushed to the cluster, including tombstones. Blocks on disk I/O.
    pub fn pushed_tags(&self) -> Result<Vec<NameRecord>, StoreError> {
        let mut names = self.records_with_prefix(&format!("{}/", super::LOCAL_HOST))?;
        names.retain(|record| !record.name.contains('@'));
        Ok(names)
    }

    /// Removes the name from this node only. Returns whether it existed.
    pub fn remove_name(&self, name: &Reference) -> Result<bool, StoreError> {
        Ok(self.names().remove(&name.to_string())?)
    }
}
