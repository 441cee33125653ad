//! Resolves names locally and on other nodes. An external registry is authoritative for its own tags. For
//! cluster-local names, the latest record on any node wins, and removals are recorded as tombstones.

use std::collections::BTreeSet;

use atoll_runtime::Digest;

use super::StoreError;
use super::fetch::Store;
use super::names::{Named, Origin, now_ms};
use super::reference::Reference;

impl Named {
    pub fn is_removed(&self) -> bool {
        self.origin == Origin::Removed
    }

    /// Returns the newer of two records. Ties are broken by digest, so nodes agree regardless of arrival
    /// order.
    pub fn later(one: Option<Named>, other: Option<Named>) -> Option<Named> {
        one.into_iter().chain(other).max_by_key(|named| (named.set_ms, named.digest))
    }
}

impl Store {
    /// Looks up a fully qualified name on this node.
    pub fn name_here(&self, name: &Reference) -> Option<Named> {
        self.word_here(name).filter(|named| !named.is_removed())
    }

    /// Like [`Store::local_name`], but also returns tombstones.
    pub fn word_here(&self, name: &Reference) -> Option<Named> {
        let seeded = || {
            let digest = self.seeds().iter().find_map(|seed| seed.find(name))?;
            Some(Named { name: name.to_string(), digest, origin: Origin::Given, set_ms: 0 })
        };
        self.names().get(name).or_else(seeded)
    }

    pub fn names_here(&self) -> Result<Vec<Named>, StoreError> {
        let mut names = self.names().list()?;
        names.retain(|named| !named.is_removed());
        Ok(names)
    }

    /// Returns the records whose names start with `prefix`, including tombstones. Blocks on disk I/O.
    pub fn words_below(&self, prefix: &str) -> Result<Vec<Named>, StoreError> {
        let mut names = self.names().list()?;
        names.retain(|named| named.name.starts_with(prefix));
        Ok(names)
    }

    /// Returns all digests reachable from this node's names that start with `prefix`. Blocks on disk I/O.
    pub fn digests_below(&self, prefix: &str) -> Result<BTreeSet<Digest>, StoreError> {
        let stands = self.words_below(prefix)?.into_iter().filter(|named| !named.is_removed());
        Ok(self.led_to(stands.map(|named| named.digest)))
    }

    /// Returns the latest record of a name across nodes. Peers are not queried for an external name that is
    /// known locally.
    pub async fn latest_name(&self, name: &Reference) -> Option<Named> {
        let here = self.word_here(name);
        let latest = match (self.peers(), &here) {
            (Some(peers), Some(_)) if name.is_local() => {
                Named::later(here, peers.name(&name.to_string()).await)
            }
            (Some(peers), None) => peers.name(&name.to_string()).await,
            _ => here,
        };
        latest.filter(|named| !named.is_removed())
    }

    /// Points `name` at `digest`, superseding this node's earlier record.
    pub fn set_name(&self, name: &Reference, digest: Digest, origin: Origin) -> Result<Named, StoreError> {
        self.set_name_after(name, digest, origin, 0)
    }

    /// Like [`Store::set_name`], but also supersedes another node's record with timestamp `after_ms`.
    pub fn set_name_after(
        &self,
        name: &Reference,
        digest: Digest,
        origin: Origin,
        after_ms: u64,
    ) -> Result<Named, StoreError> {
        let decided = self.names().decide(name, |before| {
            let before_ms = before.map_or(0, |before| before.set_ms).max(after_ms);
            let set_ms = now_ms().max(before_ms.saturating_add(1));
            Some(Named { name: name.to_string(), digest, origin, set_ms })
        })?;
        Ok(decided.expect("the closure always returns a record"))
    }

    /// Replaces the local record with a peer's record if that is newer, and returns whether it did. Names
    /// without a local record are not added.
    pub fn adopt_name(&self, named: &Named) -> Result<bool, StoreError> {
        let name: Reference = named.name.parse()?;
        if !name.is_local() {
            return Ok(false);
        }
        let decided = self.names().decide(&name, |here| {
            let here = here?;
            ((here.set_ms, here.digest) < (named.set_ms, named.digest)).then(|| named.clone())
        })?;
        Ok(decided.is_some())
    }

    /// Stores another node's record of a name, unless this node has a later record.
    pub fn import_name(&self, named: &Named) -> Result<(), StoreError> {
        self.names().decide(&named.name.parse()?, |here| Named::later(here, Some(named.clone())))?;
        Ok(())
    }

    /// Returns the records of tags pushed to the cluster, including tombstones. Blocks on disk I/O.
    pub fn pushed_tags(&self) -> Result<Vec<Named>, StoreError> {
        let mut names = self.words_below(&format!("{}/", super::LOCAL_HOST))?;
        names.retain(|named| !named.name.contains('@'));
        Ok(names)
    }

    /// Removes the name from this node only. Returns whether it existed.
    pub fn remove_name(&self, name: &Reference) -> Result<bool, StoreError> {
        Ok(self.names().remove(&name.to_string())?)
    }
}
