//! An organization's snapshots, with indexes that keep every command independent of their number.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use atoll_api::ids::SnapshotId;
use serde::{Deserialize, Serialize, Serializer};

use super::snapshots::{Listing, SnapshotRecord};

/// Dereferences to the snapshots by name, which is also its stored form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<String, SnapshotRecord>")]
pub struct OwnSnapshots {
    by_name: BTreeMap<String, SnapshotRecord>,
    by_id: BTreeSet<(SnapshotId, String)>,
    /// The snapshots that are pending or in progress, by the time of their creation.
    unfinished: BTreeSet<(u64, String)>,
    /// The other unlisted snapshots, by the time of their last use.
    cached: BTreeSet<(u64, String)>,
    listed: Usage,
    unlisted: Usage,
}

/// What the snapshots of one [`Listing`] take of their limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub count: usize,
    pub text_bytes: usize,
}

impl OwnSnapshots {
    pub fn by_id(&self, id: SnapshotId) -> Option<(&String, &SnapshotRecord)> {
        let (_, name) = self.by_id.range((id, String::new())..).next().filter(|(found, _)| *found == id)?;
        self.by_name.get_key_value(name)
    }

    /// Returns the snapshots that are pending or in progress, oldest first.
    pub fn unfinished(&self) -> impl Iterator<Item = (&String, &SnapshotRecord)> {
        self.unfinished.iter().map(|(_, name)| (name, &self.by_name[name]))
    }

    /// Returns the finished unlisted snapshots, least recently used first.
    pub fn cached(&self) -> impl ExactSizeIterator<Item = (&String, &SnapshotRecord)> {
        self.cached.iter().map(|(_, name)| (name, &self.by_name[name]))
    }

    pub(super) fn usage(&self, listing: Listing) -> Usage {
        if listing == Listing::Listed { self.listed } else { self.unlisted }
    }

    pub fn insert(&mut self, name: String, snapshot: SnapshotRecord) {
        self.remove(&name);
        self.by_id.insert((snapshot.id, name.clone()));
        if let Some((queue, at_ms)) = self.queue_of(&snapshot) {
            queue.insert((at_ms, name.clone()));
        }
        let usage = self.usage_of(&snapshot);
        usage.count += 1;
        usage.text_bytes += snapshot.text_bytes();
        self.by_name.insert(name, snapshot);
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<SnapshotRecord> {
        let (name, snapshot) = self.by_name.remove_entry(name)?;
        self.by_id.remove(&(snapshot.id, name.clone()));
        if let Some((queue, at_ms)) = self.queue_of(&snapshot) {
            queue.remove(&(at_ms, name));
        }
        let usage = self.usage_of(&snapshot);
        usage.count -= 1;
        usage.text_bytes -= snapshot.text_bytes();
        Some(snapshot)
    }

    /// Returns `None` if there is no such snapshot.
    pub(super) fn update<T>(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut SnapshotRecord) -> T,
    ) -> Option<T> {
        let mut snapshot = self.remove(name)?;
        let result = change(&mut snapshot);
        self.insert(name.to_owned(), snapshot);
        Some(result)
    }

    /// Returns the ordered index that the snapshot belongs to, and its position there.
    fn queue_of(&mut self, snapshot: &SnapshotRecord) -> Option<(&mut BTreeSet<(u64, String)>, u64)> {
        match (snapshot.state.is_unfinished(), snapshot.listing) {
            (true, _) => Some((&mut self.unfinished, snapshot.created_at_ms)),
            (false, Listing::Unlisted) => Some((&mut self.cached, snapshot.last_used_ms())),
            (false, Listing::Listed) => None,
        }
    }

    fn usage_of(&mut self, snapshot: &SnapshotRecord) -> &mut Usage {
        if snapshot.listing == Listing::Listed { &mut self.listed } else { &mut self.unlisted }
    }
}

impl Deref for OwnSnapshots {
    type Target = BTreeMap<String, SnapshotRecord>;

    fn deref(&self) -> &Self::Target {
        &self.by_name
    }
}

impl From<BTreeMap<String, SnapshotRecord>> for OwnSnapshots {
    fn from(snapshots: BTreeMap<String, SnapshotRecord>) -> OwnSnapshots {
        let mut own = OwnSnapshots::default();
        snapshots.into_iter().for_each(|(name, snapshot)| own.insert(name, snapshot));
        own
    }
}

impl Serialize for OwnSnapshots {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_name.serialize(serializer)
    }
}
