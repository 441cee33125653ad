//! Resource quotas per organization in this region.

use atoll_api::ids::OrganizationId;
use atoll_api::sandbox::Resources;
use serde::{Deserialize, Serialize};

use crate::state::region::apply::ApplyResult;
use crate::state::region::index::NodeUsage;
use crate::state::region::{RegionRejection, RegionState};

/// An organization's limits. A value of 0 means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// Limit across all sandboxes. Stopped sandboxes only use disk, and archived ones use nothing.
    pub total: Resources,
    /// Limit for a single sandbox.
    pub per_sandbox: Resources,
}

/// The quota for organizations without an override.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultQuota {
    pub quota: Quota,
    /// Incremented on every change, so that regions never revert to an older value.
    pub version: u64,
}

impl DefaultQuota {
    pub fn changed(self, change: QuotaChange) -> DefaultQuota {
        let quota = change.applied_to(self.quota);
        let version = if quota == self.quota { self.version } else { self.version.saturating_add(1) };
        DefaultQuota { quota, version }
    }
}

/// A partial update. Fields that are `None` stay unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaChange {
    pub total_cpu: Option<u32>,
    pub total_memory_gib: Option<u32>,
    pub total_disk_gib: Option<u32>,
    pub cpu_per_sandbox: Option<u32>,
    pub memory_gib_per_sandbox: Option<u32>,
    pub disk_gib_per_sandbox: Option<u32>,
}

impl QuotaChange {
    fn applied_to(self, quota: Quota) -> Quota {
        let Quota { total, per_sandbox } = quota;
        Quota {
            total: Resources {
                cpu: self.total_cpu.unwrap_or(total.cpu),
                memory_gib: self.total_memory_gib.unwrap_or(total.memory_gib),
                disk_gib: self.total_disk_gib.unwrap_or(total.disk_gib),
            },
            per_sandbox: Resources {
                cpu: self.cpu_per_sandbox.unwrap_or(per_sandbox.cpu),
                memory_gib: self.memory_gib_per_sandbox.unwrap_or(per_sandbox.memory_gib),
                disk_gib: self.disk_gib_per_sandbox.unwrap_or(per_sandbox.disk_gib),
            },
        }
    }
}

impl RegionState {
    pub(crate) fn change_quota(
        &mut self,
        organization_id: OrganizationId,
        change: QuotaChange,
        pinned: bool,
    ) {
        if pinned && change == QuotaChange::default() {
            return;
        }
        let quota = change.applied_to(self.quota(organization_id));
        if quota == self.default_quota.quota && !pinned {
            self.quotas.remove(&organization_id);
        } else {
            self.quotas.insert(organization_id, quota);
        }
    }

    pub fn quota(&self, organization_id: OrganizationId) -> Quota {
        self.quotas.get(&organization_id).copied().unwrap_or(self.default_quota.quota)
    }

    pub(crate) fn set_default_quota(&mut self, default: DefaultQuota) {
        if default.version > self.default_quota.version {
            self.default_quota = default;
        }
    }

    /// Returns the usage that counts towards the quota. It includes queued sandboxes, but not warm pool
    /// members, which yield to regular creates.
    pub fn quota_usage(&self, organization_id: OrganizationId) -> NodeUsage {
        let waiting = self.index.waiting.get(&organization_id).copied().unwrap_or_default();
        self.active_usage(organization_id).plus(waiting)
    }

    pub(crate) fn active_usage(&self, organization_id: OrganizationId) -> NodeUsage {
        self.index.by_organization.get(&organization_id).copied().unwrap_or_default()
    }

    /// Returns the usage of all warm pool members.
    pub(crate) fn warm_usage(&self) -> NodeUsage {
        self.index.warm.values().copied().fold(NodeUsage::default(), NodeUsage::plus)
    }

    /// Checks the per-sandbox limits.
    pub(crate) fn check_sandbox_size(
        &self,
        organization_id: OrganizationId,
        wanted: Resources,
    ) -> ApplyResult {
        let limits = self.quota(organization_id).per_sandbox;
        let all = [
            ("maxCpuPerSandbox", limits.cpu, wanted.cpu),
            ("maxMemoryPerSandbox", limits.memory_gib, wanted.memory_gib),
            ("maxDiskPerSandbox", limits.disk_gib, wanted.disk_gib),
        ];
        match all.into_iter().find(|(_, limit, wanted)| *limit > 0 && wanted > limit) {
            None => Ok(()),
            Some((quota, limit, wanted)) => {
                Err(RegionRejection::TooLarge { quota: quota.to_owned(), limit, wanted })
            }
        }
    }

    /// Checks that the quota allows the additional usage.
    pub(crate) fn check_quota(&self, organization_id: OrganizationId, more: NodeUsage) -> ApplyResult {
        self.check_total(organization_id, self.quota_usage(organization_id), more)
    }

    /// Checks that a warm pool member fits in the unused quota.
    pub(crate) fn check_warm_quota(&self, organization_id: OrganizationId, more: NodeUsage) -> ApplyResult {
        let warm = self.index.warm.get(&organization_id).copied().unwrap_or_default();
        self.check_total(organization_id, self.quota_usage(organization_id).plus(warm), more)
    }

    fn check_total(&self, organization_id: OrganizationId, used: NodeUsage, more: NodeUsage) -> ApplyResult {
        let limits = self.quota(organization_id).total;
        let all = [
            ("totalCpuQuota", limits.cpu, used.cpu, more.cpu),
            ("totalMemoryQuota", limits.memory_gib, used.memory_gib, more.memory_gib),
            ("totalDiskQuota", limits.disk_gib, used.disk_gib, more.disk_gib),
        ];
        let is_over =
            |limit: u32, used: u64, more: u64| limit > 0 && more > 0 && used + more > u64::from(limit);
        match all.into_iter().find(|(_, limit, used, more)| is_over(*limit, *used, *more)) {
            None => Ok(()),
            Some((quota, limit, used, more)) => {
                Err(RegionRejection::OverQuota { quota: quota.to_owned(), limit, used, more })
            }
        }
    }
}
