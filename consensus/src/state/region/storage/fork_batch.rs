//! Creates several forks from one capture.

use std::collections::BTreeMap;

use atoll_api::ids::{NodeId, OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, FORK_BATCH_MAX};
use atoll_api::tokens::TokenHash;
use serde::{Deserialize, Serialize};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{
    CapturePurpose, ForkSource, IdempotencyKey, MemoryPolicy, NewSandbox, NodeUsage, RegionRejection,
    RegionState,
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkBatch {
    pub parent: SandboxId,
    /// The settings of every fork, except for its name, preview token and node. Its idempotency key is that of
    /// the whole batch.
    pub template: NewSandbox,
    /// The ID of each fork, and the hash of its preview token.
    pub forks: Vec<(SandboxId, TokenHash)>,
    /// The name of each fork. If this is empty, the names are the IDs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// The nodes that receive the forks in round-robin order. Full nodes are skipped.
    pub nodes: Vec<NodeId>,
    pub memory: MemoryPolicy,
    #[serde(default, skip_serializing_if = "ForkSource::is_owner")]
    pub source: ForkSource,
}

/// Derives a fork's idempotency key from that of its batch. The first fork has the batch's own key, which detects
/// reuse by a create. The other keys contain a line break, so no client can send them.
fn fork_key(batch_key: TokenHash, position: usize) -> TokenHash {
    match position {
        0 => batch_key,
        _ => TokenHash::of(&format!("{}\n{position}", batch_key.to_hex())),
    }
}

impl RegionState {
    /// Returns the live sandboxes that were created with this idempotency key, by their position in the batch.
    pub fn batch_created_by(
        &self,
        organization_id: OrganizationId,
        key: TokenHash,
    ) -> BTreeMap<usize, SandboxId> {
        let find = |position| Some((position, self.created_by(organization_id, fork_key(key, position))?));
        (0..FORK_BATCH_MAX as usize).filter_map(find).collect()
    }

    pub(crate) fn fork_many(&mut self, batch: &ForkBatch, now_ms: u64) -> ApplyResult {
        let ForkBatch { parent, template, forks, names, nodes, memory, source } = batch;
        if let Some(existing) = forks.iter().find_map(|(sandbox_id, _)| self.sandboxes.get(sandbox_id)) {
            let is_duplicate = existing.origin.parent == Some(*parent);
            return if is_duplicate { Ok(()) } else { Err(RegionRejection::IdTaken) };
        }
        if let Some(request) = template.request
            && let Some((_, earlier)) =
                self.batch_created_by(template.organization_id, request.key).pop_first()
        {
            return Err(RegionRejection::Repeated(earlier));
        }
        if let Some(name) = names.iter().find(|name| self.by_name(template.organization_id, name).is_some()) {
            return Err(RegionRejection::NameTaken(name.clone()));
        }
        let disk = self.disk_for_fork(*parent, template, *source)?;
        let share = NodeUsage::of(template.spec.resources, Desired::Running);
        let (mut children, mut rotation) = (Vec::new(), nodes.iter().copied().cycle());
        let result =
            forks.iter().enumerate().try_for_each(|(position, &(sandbox_id, preview_token_hash))| {
                let has_capacity = |node_id: &NodeId| self.check_capacity(*node_id, share).is_ok();
                let node_id = rotation.by_ref().take(nodes.len()).find(has_capacity);
                let node_id = node_id.ok_or(RegionRejection::InsufficientCapacity)?;
                let request = template
                    .request
                    .map(|request| IdempotencyKey { key: fork_key(request.key, position), ..request });
                let fork = NewSandbox {
                    name: names.get(position).cloned().unwrap_or_else(|| sandbox_id.to_string()),
                    preview_token_hash,
                    node_id,
                    request,
                    ..template.clone()
                };
                self.create_fork(*parent, sandbox_id, fork, disk.clone(), now_ms)?;
                children.push(sandbox_id);
                Ok(())
            });
        if children.is_empty() {
            return result;
        }
        self.request_fork_capture(*parent, &disk, CapturePurpose::Forks { children, memory: *memory });
        Ok(())
    }

    /// Returns the limit that has cut short a batch that was just applied.
    pub fn batch_limit(&self, template: &NewSandbox) -> RegionRejection {
        let share = NodeUsage::of(template.spec.resources, Desired::Running);
        self.check_quota(template.organization_id, share)
            .err()
            .unwrap_or(RegionRejection::InsufficientCapacity)
    }
}
