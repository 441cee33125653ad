//! Usage records of deleted sandboxes. They are immutable, and a busy region has a hundred times more of them
//! than live sandboxes, so each is packed into about 50 bytes in memory and in snapshots.

use std::collections::BTreeMap;

use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api::wire;
use serde::{Deserialize, Serialize};

use super::{DELETED_RETENTION_DAYS, Item, MS_PER_DAY, Period, ResourceTime};
use crate::sessions::Bytes;

/// Records by organization and expiry time. A whole day expires at once, which takes one log entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Deleted(BTreeMap<OrganizationId, BTreeMap<u64, Day>>);

/// One day's records in order of deletion, each encoded as `id ‖ length (u16) ‖ Packed`. Never empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Day(Bytes);

/// The start time, deletion time and periods. Later times are relative to the start, for a shorter encoding.
type Packed = (u64, u64, Vec<(u64, ResourceTime)>);

const HEADER_BYTES: usize = 16 + 2;

/// Identifies the day that contains a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DayKey {
    pub(super) organization_id: OrganizationId,
    pub(super) until_ms: u64,
}

impl Deleted {
    pub(super) fn add(&mut self, sandbox_id: SandboxId, item: &Item, deleted_at_ms: u64) -> Option<DayKey> {
        let after = |at_ms: u64| at_ms.wrapping_sub(item.since_ms);
        let periods = item.periods.iter().map(|period| (after(period.until_ms), period.used)).collect();
        let packed = wire::encode::<Packed>(&(item.since_ms, after(deleted_at_ms), periods)).ok()?;
        let length = u16::try_from(packed.len()).ok()?;
        let until_ms = (deleted_at_ms / MS_PER_DAY + DELETED_RETENTION_DAYS + 1).saturating_mul(MS_PER_DAY);
        let Day(Bytes(day)) = self.0.entry(item.organization_id).or_default().entry(until_ms).or_default();
        day.extend(sandbox_id.to_bytes().into_iter().chain(length.to_be_bytes()).chain(packed));
        Some(DayKey { organization_id: item.organization_id, until_ms })
    }

    /// Finds a record with a linear scan.
    pub(super) fn find(&self, sandbox_id: SandboxId) -> Option<(DayKey, Item)> {
        self.days().find_map(|(day_key, day)| {
            let (_, packed) = day.records().find(|(found, _)| *found == sandbox_id)?;
            Some((day_key, unpack(day_key.organization_id, packed)?))
        })
    }

    pub(super) fn for_organization(
        &self,
        organization_id: OrganizationId,
    ) -> impl Iterator<Item = (SandboxId, Item)> {
        let days = self.0.get(&organization_id).into_iter().flat_map(BTreeMap::values);
        let records = days.flat_map(Day::records);
        records.filter_map(move |(sandbox_id, packed)| Some((sandbox_id, unpack(organization_id, packed)?)))
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (DayKey, SandboxId)> {
        self.days().flat_map(|(day_key, day)| day.records().map(move |(sandbox_id, _)| (day_key, sandbox_id)))
    }

    pub(super) fn oldest_of(&self, organization_id: OrganizationId) -> Option<(DayKey, SandboxId)> {
        let (until_ms, day) = self.0.get(&organization_id)?.first_key_value()?;
        Some((DayKey { organization_id, until_ms: *until_ms }, day.records().next()?.0))
    }

    /// Removes a record and returns whether its day is now empty.
    pub(super) fn remove(&mut self, day_key: DayKey, sandbox_id: SandboxId) -> bool {
        let days = self.0.get_mut(&day_key.organization_id);
        let Some(day) = days.and_then(|days| days.get_mut(&day_key.until_ms)) else { return true };
        day.remove(sandbox_id);
        let is_empty = day.records().next().is_none();
        if is_empty {
            self.clear(day_key);
        }
        is_empty
    }

    /// Removes a day and returns the IDs of its records.
    pub(super) fn clear(&mut self, day_key: DayKey) -> Vec<SandboxId> {
        let Some(days) = self.0.get_mut(&day_key.organization_id) else { return Vec::new() };
        let day = days.remove(&day_key.until_ms).unwrap_or_default();
        if days.is_empty() {
            self.0.remove(&day_key.organization_id);
        }
        day.records().map(|(sandbox_id, _)| sandbox_id).collect()
    }

    fn days(&self) -> impl Iterator<Item = (DayKey, &Day)> {
        self.0.iter().flat_map(|(&organization_id, days)| {
            days.iter().map(move |(&until_ms, day)| (DayKey { organization_id, until_ms }, day))
        })
    }
}

impl Day {
    fn records(&self) -> impl Iterator<Item = (SandboxId, &[u8])> {
        let mut rest = self.0.0.as_slice();
        std::iter::from_fn(move || {
            let (id, after_id) = rest.split_first_chunk()?;
            let (length, body) = after_id.split_first_chunk()?;
            let (packed, later) = body.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
            rest = later;
            Some((SandboxId::from_bytes(*id)?, packed))
        })
    }

    fn remove(&mut self, sandbox_id: SandboxId) {
        let mut end = 0;
        let found = self.records().find_map(|(found, packed)| {
            let start = end;
            end += HEADER_BYTES + packed.len();
            (found == sandbox_id).then_some(start..end)
        });
        if let Some(range) = found {
            self.0.0.drain(range);
        }
    }
}

fn unpack(organization_id: OrganizationId, packed: &[u8]) -> Option<Item> {
    let (since_ms, deleted_after_ms, periods): Packed = wire::decode(packed).ok()?;
    let period = |(after_ms, used)| Period { until_ms: since_ms.wrapping_add(after_ms), used };
    let deleted_at_ms = Some(since_ms.wrapping_add(deleted_after_ms));
    Some(Item {
        organization_id,
        since_ms,
        periods: periods.into_iter().map(period).collect(),
        deleted_at_ms,
    })
}
