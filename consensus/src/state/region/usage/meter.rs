//! Daily usage per organization. Usage is accrued from the timestamps of the commands that change it, so
//! metering is free while nothing changes and survives node failures.

use std::collections::BTreeMap;

use atoll_api::ids::OrganizationId;
use serde::{Deserialize, Serialize};

use crate::state::region::RegionState;
use crate::state::region::index::NodeUsage;

pub(crate) const MS_PER_DAY: u64 = 24 * 3_600 * 1_000;
pub const RETENTION_DAYS: usize = 100;

/// Usage integrated over time: CPU milliseconds, memory GiB-milliseconds and disk GiB-milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ResourceTime(pub u64, pub u64, pub u64);

impl ResourceTime {
    pub(crate) fn add(&mut self, usage: NodeUsage, ms: u64) {
        let ResourceTime(cpu, memory, disk) = self;
        for (sum, amount) in [(cpu, usage.cpu), (memory, usage.memory_gib), (disk, usage.disk_gib)] {
            *sum = sum.saturating_add(amount.saturating_mul(ms));
        }
    }

    pub(crate) fn plus(self, other: ResourceTime) -> ResourceTime {
        let ResourceTime(cpu, memory, disk) = other;
        ResourceTime(self.0.saturating_add(cpu), self.1.saturating_add(memory), self.2.saturating_add(disk))
    }

    /// Returns the fraction `part_ms / total_ms` of the usage.
    pub(super) fn prorate(self, part_ms: u64, total_ms: u64) -> ResourceTime {
        let share = |sum: u64| (u128::from(sum) * u128::from(part_ms) / u128::from(total_ms.max(1))) as u64;
        ResourceTime(share(self.0), share(self.1), share(self.2))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meter {
    pub(crate) counted_until_ms: u64,
    /// Usage by UTC day since the Unix epoch. Days without usage are omitted.
    pub(crate) days: BTreeMap<u64, ResourceTime>,
}

impl Meter {
    fn accrue(&mut self, usage: NodeUsage, until_ms: u64) {
        while self.counted_until_ms < until_ms {
            let day = self.counted_until_ms / MS_PER_DAY;
            let end_ms = until_ms.min((day + 1).saturating_mul(MS_PER_DAY));
            if usage != NodeUsage::default() {
                self.days.entry(day).or_default().add(usage, end_ms - self.counted_until_ms);
                if self.days.len() > RETENTION_DAYS {
                    self.days.pop_first();
                }
            } else {
                // Skip ahead, since there is no usage.
                self.counted_until_ms = until_ms;
                return;
            }
            self.counted_until_ms = end_ms;
        }
    }
}

impl RegionState {
    /// Starts metering, unless it has started.
    pub(crate) fn begin_metering(&mut self, now_ms: u64) {
        if self.metered_since_ms.is_some() {
            return;
        }
        self.metered_since_ms = Some(now_ms);
        let organizations: Vec<OrganizationId> =
            self.index.by_organization.keys().chain(self.index.warm.keys()).copied().collect();
        for organization_id in organizations {
            self.meters.entry(organization_id).or_default().counted_until_ms = now_ms;
        }
    }

    /// Records zero usage between a backup at `saved_at_ms` and its restore at `now_ms`.
    pub(crate) fn pause_meters(&mut self, saved_at_ms: u64, now_ms: u64) {
        for organization_id in self.meters.keys().copied().collect::<Vec<OrganizationId>>() {
            self.accrue_usage(organization_id, self.metered_usage(organization_id), saved_at_ms);
        }
        for meter in self.meters.values_mut() {
            meter.counted_until_ms = meter.counted_until_ms.max(now_ms);
        }
        self.pause_items(saved_at_ms, now_ms);
    }

    /// Accrues the organization's previous usage. Call this whenever its usage changes.
    pub(crate) fn accrue_usage(&mut self, organization_id: OrganizationId, usage: NodeUsage, now_ms: u64) {
        if self.metered_since_ms.is_none() {
            return;
        }
        let initial = Meter { counted_until_ms: now_ms, ..Meter::default() };
        self.meters.entry(organization_id).or_insert(initial).accrue(usage, now_ms);
    }

    /// Returns the organization's current usage, including warm pools.
    pub(crate) fn metered_usage(&self, organization_id: OrganizationId) -> NodeUsage {
        let warm = self.index.warm.get(&organization_id).copied().unwrap_or_default();
        self.active_usage(organization_id).plus(warm)
    }

    /// Returns the organization's daily usage up to now.
    pub fn usage_by_day(&self, organization_id: OrganizationId, now_ms: u64) -> BTreeMap<u64, ResourceTime> {
        let Some(mut meter) = self.meters.get(&organization_id).cloned() else { return BTreeMap::new() };
        meter.accrue(self.metered_usage(organization_id), now_ms);
        meter.days
    }
}
