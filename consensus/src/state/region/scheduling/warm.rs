//! Claiming and retiring warm pool members, which are started ahead of demand.

use atoll_api::ids::{ClaimId, SandboxId};
use atoll_api::sandbox::Desired;
use atoll_api::termination::TerminationReason;

use crate::state::region::apply::ApplyResult;
use crate::state::region::index::NodeUsage;
use crate::state::region::{NewSandbox, NodeHealth, RegionRejection, RegionState, Warm, is_claimable_as};

impl RegionState {
    pub(crate) fn claim_warm(
        &mut self,
        sandbox_id: SandboxId,
        claim_id: ClaimId,
        sandbox: NewSandbox,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.sandboxes.get(&sandbox_id).ok_or(RegionRejection::NotFound)?;
        let warm = record.origin.warm.ok_or(RegionRejection::NotClaimable)?;
        match warm.claim_id {
            Some(claimed_by) if claimed_by == claim_id => return Ok(()),
            Some(_) => return Err(RegionRejection::Claimed),
            None if record.desired == Desired::Deleted => return Err(RegionRejection::Deleting),
            None => {}
        }
        let fits = record.is_ready()
            && record.organization_id == sandbox.organization_id
            && record.placement.node_id == sandbox.node_id
            && record.access.preview_token_hash == sandbox.preview_token_hash
            && is_claimable_as(&record.spec, &sandbox.spec);
        if !fits {
            return Err(RegionRejection::NotClaimable);
        }
        if self
            .nodes
            .get(&sandbox.node_id)
            .is_none_or(|node| node.health != NodeHealth::Ready || !node.removal_locks.is_empty())
        {
            return Err(RegionRejection::NodeNotReady);
        }
        self.check_request(&sandbox)?;
        if self.by_name(sandbox.organization_id, &sandbox.name).is_some() {
            return Err(RegionRejection::NameTaken(sandbox.name));
        }
        self.check_sandbox_size(sandbox.organization_id, sandbox.spec.resources)?;
        self.check_quota(sandbox.organization_id, NodeUsage::of(sandbox.spec.resources, Desired::Running))?;

        self.drop_tokens_of(sandbox_id);
        let names = self.names.entry(sandbox.organization_id).or_default();
        names.insert(sandbox.name.clone(), sandbox_id);
        self.update_record(sandbox_id, |record| {
            record.name = sandbox.name;
            record.spec = sandbox.spec;
            record.labels = sandbox.labels;
            record.pinned_labels = sandbox.pinned_labels;
            record.access.public = sandbox.public;
            record.intervals = sandbox.intervals;
            record.origin.warm = Some(Warm { claim_id: Some(claim_id), ..warm });
            record.desired_version = record.desired_version.saturating_add(1);
            record.created_at_ms = now_ms;
            record.destroy_at_ms = sandbox.destroy_at_ms;
            record.origin.request = sandbox.request;
            record.touch(now_ms);
        });
        Ok(())
    }

    pub(crate) fn retire_warm(&mut self, sandbox_id: SandboxId, now_ms: u64) -> ApplyResult {
        let record = self.sandboxes.get(&sandbox_id).ok_or(RegionRejection::NotFound)?;
        if record.warm_pool().is_none() {
            return Err(RegionRejection::Claimed);
        }
        if record.desired != Desired::Deleted {
            self.mark_deleted(sandbox_id, TerminationReason::Deleted, now_ms);
        }
        Ok(())
    }
}
