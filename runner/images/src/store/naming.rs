//! Resolves names, here and on other nodes. A foreign registry decides what its tags refer to. For our own names the
//! latest record of any node wins, and a removal is a record, too.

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

    /// Returns the later of two records of a name. Nodes that receive them in different orders agree.
    pub fn later(one: Option<Named>, other: Option<Named>) -> Option<Named> {
        one.into_iter().chain(other).max_by_key(|named| (named.set_ms, named.digest))
    }
}

impl Store {
    /// What a complete name refers to on this machine.
    pub fn name_here(&self, name: &Reference) -> Option<Named> {
        self.word_here(name).filter(|named| !named.is_removed())
    }

    /// Like [`Store::name_here`], but also returns the record of a removal.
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

    /// Records of the names that begin with `prefix`, removals included. Blocks on the disk.
    pub fn words_below(&self, prefix: &str) -> Result<Vec<Named>, StoreError> {
        let mut names = self.names().list()?;
        names.retain(|named| named.name.starts_with(prefix));
        Ok(names)
    }

    /// Every manifest to which such a name refers here, and all to which these refer. Blocks on the disk.
    pub fn digests_below(&self, prefix: &str) -> Result<BTreeSet<Digest>, StoreError> {
        let stands = self.words_below(prefix)?.into_iter().filter(|named| !named.is_removed());
        Ok(self.led_to(stands.map(|named| named.digest)))
    }

    /// The latest record of a name here and on other nodes. Those are not asked if a foreign name is known here.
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

    /// Makes `name` refer to `digest`, whatever this node's earlier records say.
    pub fn set_name(&self, name: &Reference, digest: Digest, origin: Origin) -> Result<Named, StoreError> {
        self.set_name_after(name, digest, origin, 0)
    }

    /// The same, but also supersedes a record that another node made at `after_ms` by its own clock.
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
        Ok(decided.expect("a word was decided on"))
    }

    /// Replaces this node's record of a name by another node's if that is later. Returns whether it was. Names without
    /// a record here are not added.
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

    /// The records of tags that were pushed to the cluster, including removals. Blocks on the disk.
    pub fn pushed_tags(&self) -> Result<Vec<Named>, StoreError> {
        let mut names = self.words_below(&format!("{}/", super::LOCAL_HOST))?;
        names.retain(|named| !named.name.contains('@'));
        Ok(names)
    }

    /// Removes the name from this node only. Returns whether it was there.
    pub fn remove_name(&self, name: &Reference) -> Result<bool, StoreError> {
        Ok(self.names().remove(&name.to_string())?)
    }
}
