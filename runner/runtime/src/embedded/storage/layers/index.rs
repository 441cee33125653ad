//! An index of a sandbox's writable layer at its last checkpoint. It records the checkpoint at which each
//! entry last changed, so a layer can be written relative to any earlier checkpoint.
//!
//! Checkpoints are numbered from 1. An entry has changed if its inode number or ctime differs: every write,
//! rename, link and attribute change updates the ctime, and no process can set it back. The index also
//! records removals, because a layer needs a whiteout for each.

use std::collections::BTreeMap;

use rustix::fs::Stat;
use serde::{Deserialize, Serialize};

/// Of an entry that may have changed once more at the same time. No time equals it.
const UNSURE: i64 = i64::MIN;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// Of the last checkpoint; 0: there was none.
    pub number: u32,
    pub(super) root: Option<Seen>,
    /// By path; the root's is empty.
    pub(super) folders: BTreeMap<Vec<u8>, Folder>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Folder {
    pub(super) entries: BTreeMap<Vec<u8>, Seen>,
    /// Names that are gone, with the first checkpoint that does not have them.
    pub(super) removed: BTreeMap<Vec<u8>, u32>,
    /// The first checkpoint that has this folder.
    pub(super) since: u32,
    /// Since which checkpoint it hides what older layers have there; 0: it does not.
    pub(super) opaque: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Seen {
    inode: u64,
    changed_at_ns: i64,
    /// The first checkpoint that has it as it is.
    pub(super) changed: u32,
}

/// Looks at a layer for its next checkpoint.
pub(super) struct Look<'a> {
    pub(super) before: &'a Index,
    pub(super) now: Index,
    /// What has changed since this time may have changed again without another time: the clock of files is coarse, and a program that
    /// has mapped a file writes to it unnoticed until the kernel has written the page to disk.
    unsure_from_ns: i64,
}

impl<'a> Look<'a> {
    pub(super) fn new(before: &'a Index, unsure_from_ns: i64) -> Look<'a> {
        let now = Index { number: before.number.saturating_add(1), ..Index::default() };
        Look { before, now, unsure_from_ns }
    }

    /// `renewed`: the layers below do not show it, whatever they have.
    pub(super) fn see(&self, before: Option<&Seen>, stat: &Stat, renewed: bool) -> Seen {
        let changed_at_ns =
            stat.st_ctime.saturating_mul(1_000_000_000).saturating_add(stat.st_ctime_nsec as i64);
        let same = before.filter(|before| {
            !renewed && before.inode == stat.st_ino && before.changed_at_ns == changed_at_ns
        });
        same.copied().unwrap_or(Seen {
            inode: stat.st_ino,
            changed_at_ns: if changed_at_ns >= self.unsure_from_ns { UNSURE } else { changed_at_ns },
            changed: self.now.number,
        })
    }

    pub(super) fn since(&self, path: &[u8]) -> u32 {
        self.before.folders.get(path).map_or(self.now.number, |before| before.since)
    }

    /// Since which checkpoint a folder hides what older layers have there. `is_opaque` is what the overlay says: it hides the image's
    /// folder. `replaces`: older checkpoints had something else there, below which there may be an even older folder.
    pub(super) fn opaque(&self, path: &[u8], is_opaque: bool, replaces: bool) -> u32 {
        let before = self.before.folders.get(path).map_or(0, |folder| folder.opaque);
        match before {
            0 if is_opaque || replaces => self.now.number,
            before => before,
        }
    }

    /// The names that a folder has lost: those of before that have not come back, and new ones.
    pub(super) fn removed(&self, path: &[u8], entries: &BTreeMap<Vec<u8>, Seen>) -> BTreeMap<Vec<u8>, u32> {
        let Some(before) = self.before.folders.get(path) else { return BTreeMap::new() };
        let lately = before.entries.keys().map(|name| (name, self.now.number));
        let earlier = before.removed.iter().map(|(name, number)| (name, *number));
        let gone = earlier.chain(lately).filter(|(name, _)| !entries.contains_key(*name));
        gone.map(|(name, number)| (name.clone(), number)).collect()
    }

    /// Whether this folder takes the place of something that was no folder, or was gone.
    pub(super) fn replaces(&self, parent: &[u8], name: &[u8], path: &[u8]) -> bool {
        let Some(before) = self.before.folders.get(parent) else { return false };
        let was_other = before.entries.contains_key(name) && !self.before.folders.contains_key(path);
        was_other || before.removed.contains_key(name)
    }
}
