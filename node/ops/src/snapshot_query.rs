//! Selects one page of snapshots, without copying or sorting the others.

use std::cmp::Ordering;

use atoll_consensus::state::cluster::{Listing, SnapshotRecord, SnapshotSource};
use serde::{Deserialize, Serialize};

/// The default selects all listed snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotQuery {
    pub name: Option<String>,
    pub name_prefix: String,
    pub name_part: String,
    /// Applies to `name_part`.
    pub ignores_case: bool,
    /// Selects the snapshots of all sandboxes.
    pub is_from_sandbox: bool,
    pub source_sandbox_id: Option<String>,
    /// Selects only the snapshots that all organizations share, or only the others.
    pub is_shared: Option<bool>,
    pub sort: SnapshotSort,
    pub is_descending: bool,
    pub offset: usize,
    pub limit: Option<usize>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotSort {
    #[default]
    Name,
    State,
    LastUsed,
    Created,
    /// The reverse of `Created`, except that names still ascend.
    Age,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotList {
    pub items: Vec<(String, SnapshotRecord)>,
    /// The number of matches on all pages.
    pub total: usize,
}

type Entry<'a> = (&'a String, &'a SnapshotRecord);

impl SnapshotQuery {
    pub fn select<'a>(&self, snapshots: impl Iterator<Item = Entry<'a>>) -> SnapshotList {
        let mut matches: Vec<Entry<'a>> = snapshots.filter(|entry| self.matches(*entry)).collect();
        let total = matches.len();
        let compare = |a: &Entry<'a>, b: &Entry<'a>| match self.is_descending {
            true => self.sort.compare(*b, *a),
            false => self.sort.compare(*a, *b),
        };
        let end = self.limit.map_or(total, |limit| self.offset.saturating_add(limit));
        if end < total {
            matches.select_nth_unstable_by(end, compare);
            matches.truncate(end);
        }
        matches.sort_unstable_by(compare);
        let page = matches.into_iter().skip(self.offset);
        SnapshotList { items: page.map(|(name, record)| (name.clone(), record.clone())).collect(), total }
    }

    fn matches(&self, (name, record): Entry<'_>) -> bool {
        let source = match &record.source {
            SnapshotSource::Sandbox { sandbox_id } => Some(sandbox_id),
            SnapshotSource::Given | SnapshotSource::Image { .. } | SnapshotSource::Build { .. } => None,
        };
        let is_source = |wanted: &String| source.is_some_and(|id| id.to_string() == *wanted);
        record.listing == Listing::Listed
            && self.name.as_ref().is_none_or(|wanted| wanted == name)
            && name.starts_with(&self.name_prefix)
            && (name.contains(&self.name_part)
                || self.ignores_case && name.to_lowercase().contains(&self.name_part.to_lowercase()))
            && (source.is_some() || !self.is_from_sandbox)
            && self.source_sandbox_id.as_ref().is_none_or(is_source)
            && self.is_shared.is_none_or(|is_shared| is_shared == record.organization_id.is_none())
    }
}

impl SnapshotSort {
    /// The name and the ID break ties, so that no snapshot is on two pages.
    fn compare(self, (a_name, a): Entry<'_>, (b_name, b): Entry<'_>) -> Ordering {
        let ordered = match self {
            SnapshotSort::Name => Ordering::Equal,
            SnapshotSort::State => a.state.name().cmp(b.state.name()),
            SnapshotSort::LastUsed => {
                (a.last_used_at_ms, a.created_at_ms).cmp(&(b.last_used_at_ms, b.created_at_ms))
            }
            SnapshotSort::Created => a.created_at_ms.cmp(&b.created_at_ms),
            SnapshotSort::Age => b.created_at_ms.cmp(&a.created_at_ms),
        };
        ordered.then_with(|| (a_name, a.id).cmp(&(b_name, b.id)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use atoll_api::ids::SnapshotId;

    use super::*;

    #[test]
    fn pages_add_up_to_the_sorted_list() {
        let record = |n: u64| {
            SnapshotRecord::preloaded(
                SnapshotId(uuid::Uuid::nil()),
                "a".into(),
                Default::default(),
                n * 37 % 11,
            )
        };
        let all: BTreeMap<_, _> = (0..100).map(|n| (format!("s{n}"), record(n))).collect();
        let query =
            SnapshotQuery { sort: SnapshotSort::Created, is_descending: true, ..SnapshotQuery::default() };
        let page = |offset| SnapshotQuery { offset, limit: Some(7), ..query.clone() }.select(all.iter());

        let whole = query.select(all.iter()).items;

        assert!(whole.is_sorted_by(|(_, a), (_, b)| a.created_at_ms >= b.created_at_ms));
        assert_eq!(Vec::from_iter((0..120).step_by(7).flat_map(|offset| page(offset).items)), whole);
        assert_eq!((whole.len(), page(0).total, page(200).total), (100, 100, 100));
    }
}
