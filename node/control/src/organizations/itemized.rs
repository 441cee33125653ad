//! Resource usage per sandbox. Each region tracks its own sandboxes, including recently deleted ones.

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, RequestId};
use atoll_common::clock::now_ms;
use atoll_consensus::state::region::Span;
use atoll_ops::regional::{UseBySandbox, UseBySandboxInRegion, UseOfSandbox};
use atoll_ops::*;
use futures_util::future::join_all;

use super::quotas::UsageHandler;
use crate::plane::{ControlPlane, not_found};

impl ControlPlane {
    pub(crate) async fn sandbox_usage(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        op: UseOfSandbox,
    ) -> Result<OpResponse, OpError> {
        let region = self.region_by_ordinal(op.sandbox_id.region());
        let region = region.ok_or_else(|| not_found(&op.sandbox_id))?;
        self.perform_in(&region, caller, request_id, op.into()).await
    }

    /// Collects usage from all regions, omitting unreachable regions.
    pub(crate) async fn usage_by_sandbox(
        &self,
        caller: &Caller,
        request_id: &RequestId,
        UseBySandbox { organization_id, from_ms, until_ms }: UseBySandbox,
    ) -> Result<ItemizedUse, OpError> {
        let mut all = self.usage_handler.usage_by_sandbox(caller, organization_id, from_ms, until_ms).await?;
        let others = self.other_regions();
        let op = || UseBySandboxInRegion { organization_id, from_ms, until_ms }.into();
        let requests = others.iter().map(|region| self.forwarder.forward(region, caller, request_id, op()));
        for response in join_all(requests).await.into_iter().flatten() {
            all.extend(UseBySandboxInRegion::read(response)?);
        }
        Ok(all)
    }
}

impl UsageHandler {
    pub(crate) async fn sandbox_usage(
        &self,
        caller: &Caller,
        UseOfSandbox { organization_id, sandbox_id, from_ms, until_ms }: UseOfSandbox,
    ) -> Result<Vec<Span>, OpError> {
        self.require_usage_access(caller, organization_id).await?;
        self.records.linearize().await?;
        let item = self.records.group.read(|state| state.item(sandbox_id, now_ms()));
        let item = item.filter(|item| item.organization_id == organization_id);
        Ok(item.ok_or_else(|| not_found(&sandbox_id))?.spans(from_ms, until_ms).collect())
    }

    pub(crate) async fn usage_by_sandbox(
        &self,
        caller: &Caller,
        organization_id: OrganizationId,
        from_ms: u64,
        until_ms: u64,
    ) -> Result<ItemizedUse, OpError> {
        self.require_usage_access(caller, organization_id).await?;
        self.records.linearize().await?;
        Ok(self.records.group.read(|state| {
            let used = state.items(organization_id, now_ms()).filter_map(|(sandbox_id, item)| {
                Some((sandbox_id, item.spans(from_ms, until_ms).reduce(Span::plus)?))
            });
            ItemizedUse::new(used.collect())
        }))
    }
}
