//! Operations on warm pools. Each region manages the members itself: see `atoll_cluster::leader::warm_pools`.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, WarmPoolId};
use atoll_api::sandbox::Resources;
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterOutcome, ClusterRejection, ClusterState, WarmPoolRecord,
};
use atoll_ops::cluster::CreateWarmPool;
use atoll_ops::*;
use futures_util::future::join_all;
use uuid::Uuid;

use super::ClusterHandler;
use crate::organizations::default_region;
use crate::region::unavailable;

impl ClusterHandler {
    pub(crate) async fn list_warm_pools(&self, caller: &Caller) -> Result<WarmPools, OpError> {
        let own = |state: &ClusterState| -> Vec<(WarmPoolId, WarmPoolRecord)> {
            let pools = state.warm_pools.iter();
            let own = pools.filter(|(_, pool)| pool.organization_id == caller.organization_id);
            own.map(|(pool_id, pool)| (*pool_id, pool.clone())).collect()
        };
        let mut pools = self.cluster.read(own);
        pools.sort_by_key(|(pool_id, pool)| (pool.created_at_ms, *pool_id));
        let (pools, unreachable_regions) = self.warm_pool_views(pools).await;
        Ok(WarmPools { pools, unreachable_regions })
    }

    pub(crate) async fn create_warm_pool(
        &self,
        caller: &Caller,
        create: CreateWarmPool,
    ) -> Result<WarmPoolView, OpError> {
        let CreateWarmPool { snapshot, size, target } = create;
        let found = self
            .cluster
            .read(|state| state.snapshot(caller.organization_id, &snapshot).map(|(name, _)| name.clone()));
        let snapshot = found.ok_or_else(|| OpError::NotFound(format!("Snapshot {snapshot} not found")))?;
        let pool_id = WarmPoolId(Uuid::new_v4());
        let now_ms = now_ms();
        let pool = WarmPoolRecord {
            organization_id: caller.organization_id,
            snapshot,
            region: target.unwrap_or_else(|| default_region(&self.cluster, &self.home, caller)),
            size,
            error_reason: None,
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
        };
        self.propose_warm_pool(ClusterCommand::CreateWarmPool { pool_id, pool }).await?;
        self.warm_pool_view(caller, pool_id).await
    }

    pub(crate) async fn resize_warm_pool(
        &self,
        caller: &Caller,
        pool_id: WarmPoolId,
        size: u32,
    ) -> Result<WarmPoolView, OpError> {
        self.find_warm_pool(caller, pool_id)?;
        self.propose_warm_pool(ClusterCommand::ResizeWarmPool { pool_id, size, now_ms: now_ms() }).await?;
        self.warm_pool_view(caller, pool_id).await
    }

    pub(crate) async fn delete_warm_pool(&self, caller: &Caller, pool_id: WarmPoolId) -> Result<(), OpError> {
        self.find_warm_pool(caller, pool_id)?;
        self.propose_warm_pool(ClusterCommand::DeleteWarmPool { pool_id }).await
    }

    /// Another organization's pool is reported as not found.
    fn find_warm_pool(&self, caller: &Caller, pool_id: WarmPoolId) -> Result<WarmPoolRecord, OpError> {
        let pool = self.cluster.read(|state| state.warm_pools.get(&pool_id).cloned());
        pool.filter(|pool| pool.organization_id == caller.organization_id).ok_or_else(|| not_found(pool_id))
    }

    async fn warm_pool_view(&self, caller: &Caller, pool_id: WarmPoolId) -> Result<WarmPoolView, OpError> {
        let record = self.find_warm_pool(caller, pool_id)?;
        let (mut pools, _) = self.warm_pool_views(vec![(pool_id, record)]).await;
        pools.pop().ok_or_else(|| not_found(pool_id))
    }

    /// Adds each pool's ready count, which only its region knows. Also returns the unreachable regions, whose
    /// pools count as empty.
    async fn warm_pool_views(
        &self,
        pools: Vec<(WarmPoolId, WarmPoolRecord)>,
    ) -> (Vec<WarmPoolView>, Vec<RegionName>) {
        let regions: BTreeSet<RegionName> = pools.iter().map(|(_, pool)| pool.region.clone()).collect();
        let requests = regions.into_iter().map(|region| async {
            let status = match region == self.home {
                true => Some(self.local_status()),
                false => self.remote_status(&region).await,
            };
            (region, status)
        });
        let (mut ready, mut unreachable) = (BTreeMap::new(), Vec::new());
        for (region, status) in join_all(requests).await {
            match status {
                Some(status) => ready.extend(status.warm),
                None => unreachable.push(region),
            }
        }
        let views = self.cluster.read(|state| {
            let view = |(pool_id, record): (WarmPoolId, WarmPoolRecord)| {
                let fallback = (Resources { cpu: 0, memory_gib: 0, disk_gib: 0 }, String::new());
                let snapshot = state.snapshot_named(record.organization_id, &record.snapshot);
                let (resources, user) = snapshot
                    .map_or(fallback, |snapshot| (snapshot.default_resources, snapshot.default_user.clone()));
                let current_size = ready.get(&pool_id).copied().unwrap_or(0);
                WarmPoolView { pool_id, record, resources, user, current_size }
            };
            pools.into_iter().map(view).collect()
        });
        (views, unreachable)
    }

    async fn propose_warm_pool(&self, command: ClusterCommand) -> Result<(), OpError> {
        let rejection = match self.cluster.propose(command).await.map_err(unavailable)? {
            ClusterOutcome::Applied => return Ok(()),
            ClusterOutcome::Rejected(rejection) => rejection,
        };
        let message = rejection.to_string();
        Err(match rejection {
            ClusterRejection::NotFound => OpError::NotFound("Warm pool or snapshot not found".into()),
            ClusterRejection::RegionUnknown(_) | ClusterRejection::TooManyWarm(_) => {
                OpError::BadRequest(message)
            }
            ClusterRejection::WarmPoolExists(_) => {
                OpError::Conflict(format!("{message}; change its size instead (PATCH)"))
            }
            other => OpError::Internal(other.to_string()),
        })
    }
}

fn not_found(pool_id: WarmPoolId) -> OpError {
    OpError::NotFound(format!("Warm pool {pool_id} not found"))
}
