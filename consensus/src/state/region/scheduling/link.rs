//! Linked sandboxes. A linked sandbox is created on the same node as its link target, and the two share a
//! private network. It is deleted when the target stops running on that node.

use atoll_api::ids::{SandboxId, WarmPoolId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::TerminationReason;

use crate::state::region::apply::ApplyResult;
use crate::state::region::{NewSandbox, RegionRejection, RegionState, SandboxRecord};

/// Maximum sandboxes linked to the same one. The node's kernel needs an entry for each pair that may connect.
pub const LINKED_MAX: usize = 32;

impl RegionState {
    /// Sandboxes that are linked to this one and not marked deleted, ordered by id.
    pub fn linked_to(&self, sandbox_id: SandboxId) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let linked = self.index.linked.get(&sandbox_id).into_iter().flatten();
        let records = linked.filter_map(|linked| Some((*linked, self.sandboxes.get(linked)?)));
        records.filter(|(_, record)| record.desired != Desired::Deleted)
    }

    /// Checks that the new sandbox's link is valid on the chosen node.
    pub(crate) fn check_link(&self, sandbox: &NewSandbox, pool_id: Option<WarmPoolId>) -> ApplyResult {
        let Some(link) = &sandbox.spec.link else { return Ok(()) };
        if pool_id.is_some() {
            return Err(RegionRejection::NotLinkable);
        }
        if sandbox.intervals.auto_delete_minutes != 0 {
            return Err(RegionRejection::LinkedNotEphemeral);
        }
        let is_linkable = |other: &SandboxRecord| {
            other.organization_id == sandbox.organization_id
                && other.placement.node_id == sandbox.node_id
                && other.desired == Desired::Running
                && other.phase == Phase::Running
                && other.warm_pool().is_none()
                && other.spec.link.is_none()
        };
        if !self.sandboxes.get(&link.to).is_some_and(is_linkable) {
            return Err(RegionRejection::NotLinkable);
        }
        match self.linked_to(link.to).count() {
            linked if linked >= LINKED_MAX => Err(RegionRejection::TooManyLinked(linked as u64)),
            _ => Ok(()),
        }
    }

    /// Deletes the sandboxes linked to this one after it stops running or changes nodes.
    pub(crate) fn delete_linked(&mut self, sandbox_id: SandboxId, now_ms: u64) {
        let linked: Vec<SandboxId> = self.linked_to(sandbox_id).map(|(linked, _)| linked).collect();
        for linked in linked {
            self.mark_deleted(linked, TerminationReason::LinkEnded, now_ms);
        }
    }
}
