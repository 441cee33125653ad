//! Warm pool definitions, each for one organization, snapshot and region. The region's state tracks the
//! members.

use std::collections::BTreeSet;

use atoll_api::ids::{OrganizationId, RegionName, WarmPoolId};
use serde::{Deserialize, Serialize};

use super::apply::ApplyResult;
use super::{ClusterRejection, ClusterState};

/// Limits on warm sandboxes per pool, organization and region. Each uses resources while idle.
pub const WARM_PER_POOL_MAX: u32 = 100;
pub const WARM_PER_ORGANIZATION_MAX: u32 = 200;
pub const WARM_PER_REGION_MAX: u32 = 1_000;
/// Longer error reasons are truncated.
const REASON_CHARS_MAX: usize = 500;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmPoolRecord {
    pub organization_id: OrganizationId,
    /// The snapshot's name. Members are created from its current definition.
    pub snapshot: String,
    pub region: RegionName,
    /// The desired number of ready members.
    pub size: u32,
    /// Why the pool is below its size, if the region's leader knows.
    #[serde(default)]
    pub error_reason: Option<String>,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
}

impl WarmPoolRecord {
    /// Returns the tuple that must be unique among pools.
    fn key(&self) -> (OrganizationId, &str, &RegionName) {
        (self.organization_id, &self.snapshot, &self.region)
    }
}

impl ClusterState {
    /// The pool that serves creates of this organization from this snapshot in this region.
    pub fn warm_pool_for(
        &self,
        organization_id: OrganizationId,
        snapshot: &str,
        region: &RegionName,
    ) -> Option<WarmPoolId> {
        let found =
            self.warm_pools.iter().find(|(_, pool)| pool.key() == (organization_id, snapshot, region));
        found.map(|(pool_id, _)| *pool_id)
    }

    pub(super) fn create_warm_pool(&mut self, pool_id: WarmPoolId, pool: WarmPoolRecord) -> ApplyResult {
        let existing = self.warm_pool_for(pool.organization_id, &pool.snapshot, &pool.region);
        match existing {
            Some(same) if same == pool_id => return Ok(()),
            Some(other) => return Err(ClusterRejection::WarmPoolExists(other)),
            None => {}
        }
        if !self.organizations.contains_key(&pool.organization_id)
            || self.snapshot_named(pool.organization_id, &pool.snapshot).is_none()
            // Another pool has this id.
            || self.warm_pools.contains_key(&pool_id)
        {
            return Err(ClusterRejection::NotFound);
        }
        if !self.regions.contains_key(&pool.region) {
            return Err(ClusterRejection::RegionUnknown(pool.region));
        }
        self.check_warm_size(pool_id, &pool, pool.size)?;
        self.warm_pools.insert(pool_id, pool);
        Ok(())
    }

    pub(super) fn resize_warm_pool(&mut self, pool_id: WarmPoolId, size: u32, now_ms: u64) -> ApplyResult {
        let pool = self.warm_pools.get(&pool_id).ok_or(ClusterRejection::NotFound)?;
        if pool.size == size {
            return Ok(());
        }
        self.check_warm_size(pool_id, pool, size)?;
        if let Some(pool) = self.warm_pools.get_mut(&pool_id) {
            pool.size = size;
            pool.updated_at_ms = pool.updated_at_ms.max(now_ms);
        }
        Ok(())
    }

    pub(super) fn set_warm_pool_error(&mut self, pool_id: WarmPoolId, error_reason: Option<String>) {
        if let Some(pool) = self.warm_pools.get_mut(&pool_id) {
            pool.error_reason = error_reason.map(|reason| reason.chars().take(REASON_CHARS_MAX).collect());
        }
    }

    /// Checks the size limits. Shrinking a pool is always allowed.
    fn check_warm_size(&self, pool_id: WarmPoolId, pool: &WarmPoolRecord, size: u32) -> ApplyResult {
        let before = self.warm_pools.get(&pool_id).map_or(0, |pool| pool.size);
        let others = |matches: &dyn Fn(&WarmPoolRecord) -> bool| {
            let others = self.warm_pools.iter().filter(|(other, pool)| **other != pool_id && matches(pool));
            others.fold(0u32, |sum, (_, pool)| sum.saturating_add(pool.size))
        };
        let organization_total = others(&|other| other.organization_id == pool.organization_id);
        let region_total = others(&|other| other.region == pool.region);
        for (scope, others, max) in [
            ("a warm pool", 0, WARM_PER_POOL_MAX),
            ("all warm pools of an organization", organization_total, WARM_PER_ORGANIZATION_MAX),
            ("all warm pools of a region", region_total, WARM_PER_REGION_MAX),
        ] {
            if size > before && others.saturating_add(size) > max {
                let remaining = max.saturating_sub(others);
                let message = format!("{scope} may keep {max} sandboxes: {remaining} are left for this pool");
                return Err(ClusterRejection::TooManyWarm(message));
            }
        }
        Ok(())
    }

    pub(super) fn check_warm_pools(&self) {
        let mut keys = BTreeSet::new();
        for (pool_id, pool) in &self.warm_pools {
            assert!(keys.insert(pool.key()), "{pool_id} duplicates another pool");
            assert!(self.regions.contains_key(&pool.region), "{pool_id} is in an unknown region");
            assert!(self.organizations.contains_key(&pool.organization_id), "{pool_id} has no organization");
            assert!(pool.size <= WARM_PER_POOL_MAX, "{pool_id} exceeds the size limit");
        }
    }
}
