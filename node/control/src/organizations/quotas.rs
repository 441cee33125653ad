//! Organization usage and quotas. Administrators set quotas, and each region stores its own.

use std::sync::Arc;

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, RegionName, RequestId};
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::ClusterCommand;
use atoll_consensus::state::region::{Quota, RegionCommand};
use atoll_ops::callers::may_administer;
use atoll_ops::regional::{self as ops, SetQuota, UsageOfRegion, UsageOp};
use atoll_ops::*;
use futures_util::future::join_all;

use crate::cluster::ClusterHandler;
use crate::plane::ControlPlane;
use crate::records::Records;
use crate::requirements::{confirm_rejection, require_region};

impl ControlPlane {
    /// Collects usage from all regions, omitting unreachable regions.
    pub(crate) async fn usage(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        organization_id: OrganizationId,
    ) -> Result<Vec<RegionUsage>, OpError> {
        let mut all = self.usage_handler.usage(caller, organization_id).await?;
        let others = self.other_regions();
        let op = UsageOfRegion { organization_id };
        let requests =
            others.iter().map(|region| self.forwarder.forward(region, caller, request_id, op.clone().into()));
        for response in join_all(requests).await.into_iter().flatten() {
            all.extend(UsageOfRegion::read(response)?);
        }
        all.sort_by(|a, b| a.region.cmp(&b.region));
        Ok(all)
    }

    pub(crate) async fn set_quota(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        set: SetQuota,
    ) -> Result<Vec<RegionUsage>, OpError> {
        self.cluster.catch_up().await;
        self.cluster_handler.require_admin(caller)?;
        self.cluster_handler.require_organization(set.organization_id).await?;
        let regions = match &set.region {
            Some(region) => {
                require_region(&self.cluster, region)?;
                vec![region.clone()]
            }
            None => self.cluster.read(|state| state.active_regions().cloned().collect()),
        };
        let mut all = Vec::new();
        for region in regions {
            let set = SetQuota { region: Some(region.clone()), ..set.clone() };
            let response = self.perform_in(&region, caller, request_id, set.into()).await?;
            all.extend(SetQuota::read(response)?);
        }
        Ok(all)
    }
}

impl ClusterHandler {
    pub(crate) async fn default_quota(&self, change: QuotaChange) -> Result<Quota, OpError> {
        if change != QuotaChange::default() {
            self.propose(ClusterCommand::ChangeDefaultQuota { change }).await?;
        }
        Ok(self.cluster.read(|state| state.default_quota.quota))
    }
}

/// Reports the usage and sets the quotas of organizations in this node's region.
pub(crate) struct UsageHandler {
    pub(super) records: Arc<Records>,
}

impl UsageHandler {
    pub(crate) fn new(records: Arc<Records>) -> UsageHandler {
        UsageHandler { records }
    }

    pub(crate) async fn perform(&self, caller: &Caller, op: UsageOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            UsageOp::Usage(ops::Usage { organization_id }) => {
                ops::Usage::reply(self.usage(caller, organization_id).await?)
            }
            UsageOp::UsageOfRegion(UsageOfRegion { organization_id }) => {
                UsageOfRegion::reply(self.usage(caller, organization_id).await?)
            }
            UsageOp::UseOfSandbox(query) => {
                ops::UseOfSandbox::reply(self.sandbox_usage(caller, query).await?)
            }
            UsageOp::UseBySandbox(ops::UseBySandbox { organization_id, from_ms, until_ms })
            | UsageOp::UseBySandboxInRegion(ops::UseBySandboxInRegion {
                organization_id,
                from_ms,
                until_ms,
            }) => {
                let used = self.usage_by_sandbox(caller, organization_id, from_ms, until_ms).await?;
                ops::UseBySandboxInRegion::reply(used)
            }
            UsageOp::SetQuota(set) => SetQuota::reply(self.set_quota(caller, set).await?),
        })
    }

    pub(crate) async fn usage(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
    ) -> Result<Vec<RegionUsage>, OpError> {
        self.require_usage_access(caller, organization_id).await?;
        self.records.linearize().await?;
        Ok(vec![self.current_usage(&self.records.region, organization_id)])
    }

    pub(crate) async fn require_usage_access(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
    ) -> Result<(), OpError> {
        if caller.organization_id == organization_id {
            return Ok(());
        }
        self.require_admin(caller, "your API key belongs to another organization").await
    }

    /// Catches up before a rejection, because the key of a forwarded operation may not have replicated yet.
    async fn require_admin(&self, caller: &Caller, message: &str) -> Result<(), OpError> {
        let check = || match self.records.cluster.read(|state| may_administer(state, caller)) {
            true => Ok(()),
            false => Err(OpError::Forbidden(message.to_owned())),
        };
        confirm_rejection(&self.records.cluster, check).await
    }

    fn current_usage(&self, region: &RegionName, organization_id: OrganizationId) -> RegionUsage {
        self.records.group.read(|state| RegionUsage {
            region: region.clone(),
            quota: state.quota(organization_id),
            used: state.quota_usage(organization_id),
            volumes: state.volumes(organization_id).count() as u32,
            days: state.usage_by_day(organization_id, now_ms()),
        })
    }

    pub(crate) async fn set_quota(
        &self,
        caller: &Caller,
        set: SetQuota,
    ) -> Result<Vec<RegionUsage>, OpError> {
        self.require_admin(caller, "only cluster administrators can set quotas").await?;
        let SetQuota { organization_id, region: _, change } = set;
        self.records.propose(RegionCommand::ChangeQuota { organization_id, change, pinned: true }).await?;
        self.records.linearize().await?;
        Ok(vec![self.current_usage(&self.records.region, organization_id)])
    }
}
