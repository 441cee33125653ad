//! Decides which labels a change leaves in place.
//!
//! Some request fields are stored as labels. Their keys are *pinned*, because a client that replaces its own labels
//! does not mean to reset those settings.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A change to individual labels.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelUpdate {
    pub set: BTreeMap<String, String>,
    /// The keys to remove, even if they are pinned.
    pub remove: BTreeSet<String>,
    /// Whether to pin the keys of `set`.
    pub pins: bool,
}

impl LabelUpdate {
    pub fn apply_to(&self, current: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let kept = current.iter().filter(|(key, _)| !self.remove.contains(*key));
        let mut labels: BTreeMap<_, _> = kept.map(|(key, value)| (key.clone(), value.clone())).collect();
        labels.extend(self.set.clone());
        labels
    }

    /// Returns the pinned keys after the update.
    pub fn apply_to_pinned(&self, pinned: &BTreeSet<String>) -> BTreeSet<String> {
        pinned.difference(&self.remove).chain(self.set.keys().filter(|_| self.pins)).cloned().collect()
    }
}

/// Adds the pinned labels that `replacement` omits.
pub fn keep_pinned(
    mut replacement: BTreeMap<String, String>,
    current: &BTreeMap<String, String>,
    pinned: &BTreeSet<String>,
) -> BTreeMap<String, String> {
    for (key, value) in current.iter().filter(|(key, _)| pinned.contains(*key)) {
        replacement.entry(key.clone()).or_insert_with(|| value.clone());
    }
    replacement
}
