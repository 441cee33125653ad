//! An index of a sandbox's writable layer at its last checkpoint. It records the checkpoint at which each
//! entry last changed, so a layer can be written relative to any earlier checkpoint.
//!
//! Checkpoints are numbered from 1. An entry has changed if its inode number or ctime differs: every write,
//! rename, link and attribute change updates the ctime, and no process can set it back. The index also
//! records removals, because a layer needs a whiteout for each.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::ops::{Deref, RangeInclusive};
use std::sync::Arc;

use rustix::fs::Stat;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::blocks::{BlockTable, FileId};
use super::overlay::{join, split};

/// Sentinel ctime for an entry that could have changed again within the same timestamp. It never matches a
/// real ctime.
const RACY_CTIME: i64 = i64::MIN;
/// An estimate examines every file above this size, because even a tiny change adds the whole file to the layer.
const SMALL_FILE_BYTES: i64 = 32 << 10;
/// The typical size of an entry's headers and padding in a layer.
const HEADER_BYTES: u64 = 2 << 10;

/// Returns a time that is not later than the ctime of any future change.
pub(crate) fn file_clock_ns() -> i64 {
    let now = clock_gettime(ClockId::RealtimeCoarse);
    now.tv_sec * 1_000_000_000 + now.tv_nsec
}

/// The names that a checkpoint must examine, by directory.
pub(super) type Selection<'a> = HashMap<&'a [u8], BTreeSet<&'a [u8]>>;

/// Consecutive indexes share their unchanged directories.
type Dirs = BTreeMap<Vec<u8>, Arc<SealedDir>>;

fn serialize_dirs<S: Serializer>(dirs: &Dirs, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(dirs.iter().map(|(path, dir)| (path, &dir.index)))
}

fn deserialize_dirs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Dirs, D::Error> {
    let dirs = BTreeMap::<Vec<u8>, DirIndex>::deserialize(deserializer)?;
    Ok(dirs.into_iter().map(|(path, dir)| (path, dir.seal())).collect())
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// Number of the last checkpoint, or 0 if there is none.
    pub number: u32,
    pub(super) root: Option<IndexEntry>,
    /// Directories by path. The root's path is empty.
    #[serde(rename = "folders", serialize_with = "serialize_dirs", deserialize_with = "deserialize_dirs")]
    pub(super) dirs: Dirs,
    /// Size of the image's files in renamed directories. They are in the checkpoint but not on the disk.
    #[serde(default)]
    pub renamed_bytes: u64,
    /// The saved content of large files, by path. Omitted if empty.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) tables: BTreeMap<Vec<u8>, BlockTable>,
    /// Whether the layer that was just written has patches.
    #[serde(skip)]
    pub has_patches: bool,
    /// After a measurement, how much a save would read of the files that may become patches.
    #[serde(skip)]
    pub patch_read_bytes: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DirIndex {
    pub(super) entries: BTreeMap<Vec<u8>, IndexEntry>,
    /// Removed names, each with the first checkpoint that lacks it.
    pub(super) removed: BTreeMap<Vec<u8>, u32>,
    /// The first checkpoint that contains this directory.
    pub(super) since: u32,
    /// The checkpoint at which the directory became opaque, or 0 if it is not opaque.
    pub(super) opaque: u32,
}

/// A complete [`DirIndex`], with a summary that spares a selection from reading its entries.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SealedDir {
    index: DirIndex,
    /// The last checkpoint at which an entry changed, or `u32::MAX` if one is racy.
    changed: u32,
    /// Narrow, because ext4 allocates a directory's files close together.
    inodes: RangeInclusive<u64>,
}

impl DirIndex {
    pub(super) fn seal(self) -> Arc<SealedDir> {
        let inodes = || self.entries.values().map(|entry| entry.inode);
        let inodes = inodes().min().unwrap_or(0)..=inodes().max().unwrap_or(0);
        let changed = self.entries.values().map(IndexEntry::last_possible_change).max().unwrap_or(0);
        Arc::new(SealedDir { index: self, changed, inodes })
    }
}

impl Deref for SealedDir {
    type Target = DirIndex;

    fn deref(&self) -> &DirIndex {
        &self.index
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IndexEntry {
    inode: u64,
    changed_at_ns: i64,
    /// The checkpoint at which the entry last changed.
    pub(super) changed: u32,
    /// A write sets the ctime when it begins, so only the size shows that it was still in progress.
    #[serde(default)]
    size: Option<i64>,
}

impl IndexEntry {
    fn last_possible_change(&self) -> u32 {
        if self.changed_at_ns == RACY_CTIME { u32::MAX } else { self.changed }
    }
}

impl Index {
    pub(crate) fn inodes(&self) -> impl Iterator<Item = u64> {
        self.dirs.values().flat_map(|dir| dir.entries.values()).map(|entry| entry.inode)
    }

    /// Selects the entries that a layer with all changes after checkpoint `from` may need, and their ancestors, given
    /// the `inodes` that have changed since this index.
    pub(super) fn select(&self, from: u32, inodes: &HashSet<u64>) -> Selection<'_> {
        let inodes: BTreeSet<u64> = inodes.iter().copied().collect();
        let is_needed =
            |entry: &IndexEntry| entry.last_possible_change() > from || inodes.contains(&entry.inode);
        let may_be_needed =
            |dir: &SealedDir| dir.changed > from || inodes.range(dir.inodes.clone()).next().is_some();
        let mut selection = Selection::new();
        for (path, dir) in self.dirs.iter().filter(|(_, dir)| may_be_needed(dir)) {
            for (name, _) in dir.entries.iter().filter(|(_, entry)| is_needed(entry)) {
                let (mut parent, mut name) = (path.as_slice(), name.as_slice());
                while selection.entry(parent).or_default().insert(name) && !parent.is_empty() {
                    (parent, name) = split(parent);
                }
            }
        }
        selection
    }

    /// Estimates the size of one layer with all changes after checkpoint `from`.
    pub fn bytes_since(&self, from: u32) -> u64 {
        let mut bytes: u64 = 0;
        for (path, dir) in &self.dirs {
            let whiteouts = dir.removed.values().filter(|number| **number > from).count() as u64;
            bytes = bytes.saturating_add(whiteouts * HEADER_BYTES);
            for (name, entry) in dir.entries.iter().filter(|(_, entry)| entry.changed > from) {
                let content = match self.tables.get(&join(path, name)) {
                    Some(table) => table.bytes_since(from),
                    None => entry.size.unwrap_or(0) as u64,
                };
                bytes = bytes.saturating_add(content).saturating_add(HEADER_BYTES);
            }
        }
        bytes
    }

    /// Returns whether any checkpoint so far may have replaced or hidden the image's file at `path`.
    pub(super) fn covers(&self, path: &[u8]) -> bool {
        let mut parent = Vec::new();
        for name in path.split(|byte| *byte == b'/') {
            let Some(dir) = self.dirs.get(&parent) else { return true };
            if dir.opaque != 0 || dir.removed.contains_key(name) {
                return true;
            }
            if !dir.entries.contains_key(name) {
                return false;
            }
            parent = join(&parent, name);
        }
        true
    }

    /// Returns the names that an estimate examines in an unchanged directory: subdirectories, large files, and
    /// files that were being edited at the last checkpoint.
    pub(super) fn sample(&self, path: &[u8]) -> Option<Vec<Vec<u8>>> {
        let dir = self.dirs.get(path)?;
        let sampled = dir.entries.iter().filter(|(name, entry)| {
            let was_edited = entry.changed == self.number && entry.changed > dir.since;
            was_edited
                || entry.changed_at_ns == RACY_CTIME
                || entry.size.is_none_or(|size| size > SMALL_FILE_BYTES)
                || self.dirs.contains_key(&join(path, name))
        });
        Some(sampled.map(|(name, _)| name.clone()).collect())
    }
}

/// Builds the index for the next checkpoint.
pub(super) struct IndexBuilder<'a> {
    pub(super) before: &'a Index,
    pub(super) current: Index,
    /// Entries changed since this time could change again without a new ctime. File timestamps are coarse,
    /// and writes to a dirty mapped page are not noticed until writeback.
    racy_since_ns: i64,
    /// The paths of the tables in `before`.
    table_paths: OnceCell<HashMap<FileId, &'a [u8]>>,
}

impl<'a> IndexBuilder<'a> {
    pub(super) fn new(before: &'a Index, racy_since_ns: i64) -> IndexBuilder<'a> {
        let current = Index { number: before.number.saturating_add(1), ..Index::default() };
        IndexBuilder { before, current, racy_since_ns, table_paths: OnceCell::new() }
    }

    /// Returns the new index entry for a file. `force_changed` means that lower layers are hidden, so it must
    /// be written again.
    pub(super) fn entry_for(
        &self,
        before: Option<&IndexEntry>,
        stat: &Stat,
        force_changed: bool,
    ) -> IndexEntry {
        let changed_at_ns =
            stat.st_ctime.saturating_mul(1_000_000_000).saturating_add(stat.st_ctime_nsec as i64);
        let unchanged = before.filter(|before| {
            !force_changed
                && before.inode == stat.st_ino
                && before.changed_at_ns == changed_at_ns
                && before.size.is_none_or(|size| size == stat.st_size)
        });
        unchanged.copied().unwrap_or(IndexEntry {
            inode: stat.st_ino,
            changed_at_ns: if changed_at_ns >= self.racy_since_ns { RACY_CTIME } else { changed_at_ns },
            changed: self.current.number,
            size: Some(stat.st_size),
        })
    }

    /// Returns whether a file has changed in place since the last checkpoint, or already has a table. `changed` is from
    /// its new entry.
    pub(super) fn is_edited(&self, path: &[u8], stat: &Stat, changed: u32) -> bool {
        let (parent, name) = split(path);
        let before = self.before.dirs.get(parent).and_then(|dir| dir.entries.get(name));
        self.before.tables.contains_key(path)
            || changed == self.current.number && before.is_some_and(|entry| entry.inode == stat.st_ino)
    }

    /// Returns a table for a file of `size` bytes at `path`, if the last checkpoint has that file at another path.
    pub(super) fn renamed_table(&self, path: &[u8], file: &File, size: u64) -> Option<BlockTable> {
        let (tables, file_id) = (&self.before.tables, FileId::of(file)?);
        let replaced = tables.get(path);
        if replaced.is_some_and(|table| table.file_id == Some(file_id)) {
            return None;
        }
        let list =
            || tables.iter().filter_map(|(path, table)| Some((table.file_id?, path.as_slice()))).collect();
        let old_path = *self.table_paths.get_or_init(list).get(&file_id)?;
        // If only the beginning of a new version was saved, the version that it replaces may be the better base.
        let table = tables.get(old_path).filter(|table| replaced.is_none() || table.size > size / 2)?;
        Some(table.renamed(old_path, self.current.number))
    }

    /// Adds the directories and block tables that a walk has skipped, because they have not changed after checkpoint
    /// `from`.
    pub(super) fn copy_skipped(&mut self, from: u32) {
        let is_skipped = |dirs: &Dirs, path: &[u8]| {
            let (parent, name) = split(path);
            dirs.get(parent).and_then(|dir| dir.entries.get(name)).is_some_and(|entry| entry.changed <= from)
        };
        // A directory sorts before its descendants.
        for (path, dir) in &self.before.dirs {
            if is_skipped(&self.current.dirs, path) {
                self.current.dirs.entry(path.clone()).or_insert_with(|| dir.clone());
            }
        }
        for (path, table) in &self.before.tables {
            if is_skipped(&self.current.dirs, path) {
                self.current.tables.entry(path.clone()).or_insert_with(|| table.clone());
            }
        }
    }

    pub(super) fn since(&self, path: &[u8]) -> u32 {
        self.before.dirs.get(path).map_or(self.current.number, |before| before.since)
    }

    /// Returns the checkpoint at which a directory became opaque, or 0.
    ///
    /// `is_opaque` is the overlay's flag, which hides the image's directory. `replaces` means that earlier
    /// checkpoints had something else at this path, which may itself hide an older directory.
    pub(super) fn opaque(&self, path: &[u8], is_opaque: bool, replaces: bool) -> u32 {
        let before = self.before.dirs.get(path).map_or(0, |dir| dir.opaque);
        match before {
            0 if is_opaque || replaces => self.current.number,
            before => before,
        }
    }

    /// Returns the names removed from a directory, now or earlier, that have not been recreated.
    pub(super) fn removed(
        &self,
        path: &[u8],
        entries: &BTreeMap<Vec<u8>, IndexEntry>,
    ) -> BTreeMap<Vec<u8>, u32> {
        let Some(before) = self.before.dirs.get(path) else { return BTreeMap::new() };
        let recent = before.entries.keys().map(|name| (name, self.current.number));
        let earlier = before.removed.iter().map(|(name, number)| (name, *number));
        let gone = earlier.chain(recent).filter(|(name, _)| !entries.contains_key(*name));
        gone.map(|(name, number)| (name.clone(), number)).collect()
    }

    /// Returns whether this directory replaces a non-directory or a removed entry.
    pub(super) fn replaces(&self, parent: &[u8], name: &[u8], path: &[u8]) -> bool {
        let Some(before) = self.before.dirs.get(parent) else { return false };
        let was_other = before.entries.contains_key(name) && !self.before.dirs.contains_key(path);
        was_other || before.removed.contains_key(name)
    }
}
