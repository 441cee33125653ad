//! Usage records for each sandbox and volume, retained for a while after deletion. Like organization usage,
//! they are updated by the commands that change usage, so metering needs no log entries. Nothing is stored
//! for a sandbox whose usage has never changed, because its record is sufficient.

mod deleted;

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api::sandbox::Desired;
use serde::{Deserialize, Serialize};

use self::deleted::{DayKey, Deleted};
use super::meter::{MS_PER_DAY, ResourceTime};
use crate::state::region::index::{Expiring, Index, NodeUsage};
use crate::state::region::{RegionState, SandboxRecord};

/// Maximum periods per sandbox. Beyond this, the shortest adjacent pair is merged, which preserves the total.
pub const PERIODS_MAX: usize = 16;
/// Retention of a deleted sandbox's usage, rounded up to midnight. It exceeds a month so that the previous
/// month can be billed.
pub const DELETED_RETENTION_DAYS: u64 = 35;
/// Maximum usage records of deleted sandboxes per region. Beyond this, the organization with the most loses
/// its oldest.
pub const DELETED_MAX: usize = 50_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredItemized")]
pub struct Itemized {
    /// See [`crate::state::region::RegionCommand::BootstrapRegion`].
    pub since_ms: Option<u64>,
    /// Records of live sandboxes whose usage has changed.
    items: BTreeMap<SandboxId, Item>,
    deleted: Deleted,
}

#[derive(Deserialize)]
struct StoredItemized {
    since_ms: Option<u64>,
    /// Also contains deleted sandboxes in the older format without `deleted`.
    items: BTreeMap<SandboxId, Item>,
    #[serde(default)]
    deleted: Deleted,
}

impl From<StoredItemized> for Itemized {
    fn from(StoredItemized { since_ms, items, mut deleted }: StoredItemized) -> Itemized {
        let (items, mut ended): (Vec<_>, Vec<_>) =
            items.into_iter().partition(|(_, item)| item.deleted_at_ms.is_none());
        ended.sort_by_key(|(_, item)| item.deleted_at_ms);
        for (sandbox_id, item) in ended {
            deleted.add(sandbox_id, &item, item.deleted_at_ms.unwrap_or_default());
        }
        Itemized { since_ms, items: items.into_iter().collect(), deleted }
    }
}

/// The usage history of one sandbox. Warm pool members have none; their usage only counts towards the
/// organization.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    pub organization_id: OrganizationId,
    pub(crate) since_ms: u64,
    /// Contiguous periods, each starting where the previous one ends.
    pub(crate) periods: Vec<Period>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deleted_at_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    pub(crate) until_ms: u64,
    pub(crate) used: ResourceTime,
}

/// The total usage in a time range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub from_ms: u64,
    pub until_ms: u64,
    pub used: ResourceTime,
}

impl Span {
    pub fn plus(self, other: Span) -> Span {
        Span {
            from_ms: self.from_ms.min(other.from_ms),
            until_ms: self.until_ms.max(other.until_ms),
            used: self.used.plus(other.used),
        }
    }

    /// Clips the span to the given range and prorates its usage.
    fn clip(self, from_ms: u64, until_ms: u64) -> Option<Span> {
        let (begin, end) = (self.from_ms.max(from_ms), self.until_ms.min(until_ms));
        let used = self.used.prorate(end.checked_sub(begin)?, self.until_ms - self.from_ms);
        (begin < end).then_some(Span { from_ms: begin, until_ms: end, used })
    }
}

impl Item {
    fn new(record: &SandboxRecord, itemized_since_ms: u64) -> Item {
        Item {
            organization_id: record.organization_id,
            since_ms: record.created_at_ms.max(itemized_since_ms),
            periods: Vec::new(),
            deleted_at_ms: None,
        }
    }

    fn counted_until_ms(&self) -> u64 {
        self.periods.last().map_or(self.since_ms, |last| last.until_ms)
    }

    /// Accrues usage up to `until_ms`. Earlier timestamps from a lagging clock are ignored.
    fn accrue(&mut self, usage: NodeUsage, until_ms: u64) {
        let from_ms = self.counted_until_ms();
        if until_ms <= from_ms {
            return;
        }
        let mut used = ResourceTime::default();
        used.add(usage, until_ms - from_ms);
        if used == ResourceTime::default() && self.periods.is_empty() {
            self.since_ms = until_ms;
            return;
        }
        // Avoid spare capacity, because there are many sandboxes and most have few periods.
        self.periods.reserve_exact(1);
        self.periods.push(Period { until_ms, used });
        if self.periods.len() > PERIODS_MAX {
            self.merge_shortest();
        }
    }

    fn merge_shortest(&mut self) {
        let begin = |index: usize| match index.checked_sub(1) {
            Some(before) => self.periods[before].until_ms,
            None => self.since_ms,
        };
        let pairs = 0..self.periods.len() - 1;
        if let Some(first) = pairs.min_by_key(|first| self.periods[first + 1].until_ms - begin(*first)) {
            let Period { used, .. } = self.periods.remove(first);
            self.periods[first].used = self.periods[first].used.plus(used);
        }
    }

    /// Returns the spans with non-zero usage, clipped to the given range.
    pub fn spans(&self, from_ms: u64, until_ms: u64) -> impl Iterator<Item = Span> {
        let mut begin_ms = self.since_ms;
        let all = self.periods.iter().map(move |Period { until_ms, used }| {
            let span = Span { from_ms: begin_ms, until_ms: *until_ms, used: *used };
            begin_ms = *until_ms;
            span
        });
        let used = all.filter(|span| span.used != ResourceTime::default());
        used.filter_map(move |span| span.clip(from_ms, until_ms))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeletedItems {
    ids: BTreeSet<SandboxId>,
    /// Record count per organization. Zero counts are removed.
    counts: BTreeMap<OrganizationId, usize>,
}

fn expiry_of(day_key: DayKey) -> (u64, Expiring) {
    (day_key.until_ms, Expiring::Items(day_key.organization_id))
}

impl Index {
    pub(crate) fn add_items(&mut self, itemized: &Itemized) {
        for (day_key, sandbox_id) in itemized.deleted.all() {
            self.add_item(day_key, sandbox_id);
        }
    }

    fn add_item(&mut self, day_key: DayKey, sandbox_id: SandboxId) {
        self.expiries.insert(expiry_of(day_key));
        self.deleted_items.ids.insert(sandbox_id);
        *self.deleted_items.counts.entry(day_key.organization_id).or_default() += 1;
    }

    fn drop_item(&mut self, organization_id: OrganizationId, sandbox_id: SandboxId) {
        let DeletedItems { ids, counts } = &mut self.deleted_items;
        ids.remove(&sandbox_id);
        match counts.get_mut(&organization_id) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&organization_id)),
        }
    }
}

impl RegionState {
    pub(crate) fn begin_itemizing(&mut self, now_ms: u64) {
        self.itemized.since_ms.get_or_insert(now_ms);
    }

    /// Accrues a sandbox's usage after it changes. Takes the updated record and the previous usage.
    pub(crate) fn accrue_item(&mut self, sandbox_id: SandboxId, record: &SandboxRecord, usage: NodeUsage) {
        let Some(since_ms) = self.itemized.since_ms.filter(|_| record.warm_pool().is_none()) else { return };
        let item = self.itemized.items.entry(sandbox_id).or_insert_with(|| Item::new(record, since_ms));
        item.accrue(usage, record.updated_at_ms);
    }

    /// Closes the usage record of a sandbox that was marked deleted.
    pub(crate) fn close_item(&mut self, sandbox_id: SandboxId) {
        let Some(deleted_at_ms) = self.sandboxes.get(&sandbox_id).map(|record| record.updated_at_ms) else {
            return;
        };
        if let Some(item) = self.itemized.items.remove(&sandbox_id) {
            self.keep_deleted(sandbox_id, &item, deleted_at_ms);
        }
    }

    fn keep_deleted(&mut self, sandbox_id: SandboxId, item: &Item, deleted_at_ms: u64) {
        let Some(day_key) = self.itemized.deleted.add(sandbox_id, item, deleted_at_ms) else { return };
        self.index.add_item(day_key, sandbox_id);
        let DeletedItems { ids, counts } = &self.index.deleted_items;
        if ids.len() > DELETED_MAX
            && let Some((largest, _)) = counts.iter().max_by_key(|(_, count)| **count)
            && let Some((day_key, oldest)) = self.itemized.deleted.oldest_of(*largest)
        {
            self.remove_item_at(day_key, oldest);
        }
    }

    /// Removes the usage record of a deleted sandbox.
    pub(crate) fn remove_item(&mut self, sandbox_id: SandboxId) {
        if let Some((day_key, _)) = self.deleted_item(sandbox_id) {
            self.remove_item_at(day_key, sandbox_id);
        }
    }

    fn remove_item_at(&mut self, day_key: DayKey, sandbox_id: SandboxId) {
        self.index.drop_item(day_key.organization_id, sandbox_id);
        if self.itemized.deleted.remove(day_key, sandbox_id) {
            self.index.expiries.remove(&expiry_of(day_key));
        }
    }

    pub(crate) fn expire_items(&mut self, organization_id: OrganizationId, until_ms: u64) {
        for sandbox_id in self.itemized.deleted.clear(DayKey { organization_id, until_ms }) {
            self.index.drop_item(organization_id, sandbox_id);
        }
    }

    fn deleted_item(&self, sandbox_id: SandboxId) -> Option<(DayKey, Item)> {
        self.index.deleted_items.ids.get(&sandbox_id).and_then(|_| self.itemized.deleted.find(sandbox_id))
    }

    /// Records zero usage between a backup at `saved_at_ms` and its restore at `now_ms`.
    pub(super) fn pause_items(&mut self, saved_at_ms: u64, now_ms: u64) {
        let Some(since_ms) = self.itemized.since_ms else { return };
        for (sandbox_id, record) in &self.sandboxes {
            let usage = NodeUsage::for_record(record);
            if usage == NodeUsage::default() || record.warm_pool().is_some() {
                continue;
            }
            let item = self.itemized.items.entry(*sandbox_id).or_insert_with(|| Item::new(record, since_ms));
            item.accrue(usage, saved_at_ms);
            item.accrue(NodeUsage::default(), now_ms);
        }
    }

    /// Returns a sandbox's usage up to now, or `None` if the sandbox is unknown or its record has expired.
    pub fn item(&self, sandbox_id: SandboxId, now_ms: u64) -> Option<Item> {
        let since_ms = self.itemized.since_ms?;
        let record = self.sandboxes.get(&sandbox_id);
        let Some(record) = record.filter(|it| it.desired != Desired::Deleted && it.warm_pool().is_none())
        else {
            return self.deleted_item(sandbox_id).map(|(_, item)| item);
        };
        let mut item =
            self.itemized.items.get(&sandbox_id).cloned().unwrap_or_else(|| Item::new(record, since_ms));
        item.accrue(NodeUsage::for_record(record), now_ms);
        Some(item)
    }

    /// Returns whether the sandbox is known to be deleted. A sandbox that is merely unknown may be newer than
    /// this replica.
    pub fn is_gone(&self, sandbox_id: SandboxId) -> bool {
        !self.sandboxes.contains_key(&sandbox_id) && self.index.deleted_items.ids.contains(&sandbox_id)
    }

    /// Returns [`RegionState::item`] for all sandboxes and volumes of an organization.
    pub fn items(
        &self,
        organization_id: OrganizationId,
        now_ms: u64,
    ) -> impl Iterator<Item = (SandboxId, Item)> {
        let live = self.organization_sandboxes(organization_id).chain(self.volumes(organization_id));
        let live = live.filter(|(_, record)| record.desired != Desired::Deleted).map(|(id, _)| id);
        let live = live.filter_map(move |sandbox_id| Some((sandbox_id, self.item(sandbox_id, now_ms)?)));
        live.chain(self.itemized.deleted.for_organization(organization_id))
    }

    pub(crate) fn check_items(&self) {
        let DeletedItems { ids, counts } = &self.index.deleted_items;
        assert!(ids.len() <= DELETED_MAX, "too many usage records of deleted sandboxes");
        assert_eq!(ids.len(), counts.values().sum::<usize>(), "the counts must match the IDs");
        let deleted = counts
            .keys()
            .flat_map(|organization_id| self.itemized.deleted.for_organization(*organization_id));
        for (sandbox_id, item) in self.itemized.items.clone().into_iter().chain(deleted) {
            assert!(item.periods.len() <= PERIODS_MAX, "{sandbox_id} has too many periods");
            let ends = item.periods.iter().map(|period| period.until_ms);
            let times: Vec<u64> = std::iter::once(item.since_ms).chain(ends).collect();
            assert!(times.windows(2).all(|pair| pair[0] < pair[1]), "{sandbox_id} has unordered periods");
            let is_live =
                self.sandboxes.get(&sandbox_id).is_some_and(|record| record.desired != Desired::Deleted);
            assert_eq!(
                is_live,
                item.deleted_at_ms.is_none(),
                "{sandbox_id} has an inconsistent deletion time"
            );
        }
    }
}

#[cfg(test)]
mod tests;
