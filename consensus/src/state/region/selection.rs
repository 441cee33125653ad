//! Finds the few records that a periodic task must act on, without a scan of all records in every round.

use std::collections::BTreeSet;

use atoll_api::ids::{NodeId, SandboxId};

use super::{RegionState, SandboxRecord};
use crate::state::change_log::ChangeCursor;

/// Remembers which records matched a condition. The default value has yet to scan all records.
#[derive(Debug, Default)]
pub struct Selection {
    seen: ChangeCursor,
    matching: BTreeSet<SandboxId>,
}

impl Selection {
    /// Returns the records that match, ordered by ID. Only those that matched in the previous call, or have changed
    /// since, are examined. A record that does not match must therefore not begin to match while it is unchanged.
    pub fn update<'a>(
        &mut self,
        state: &'a RegionState,
        matches: impl Fn(&SandboxRecord) -> bool,
    ) -> Vec<(SandboxId, &'a SandboxRecord)> {
        let mut candidates = std::mem::take(&mut self.matching);
        match state.changed_since(&self.seen) {
            Some(changed) => candidates.extend(changed),
            None => candidates = state.sandboxes.keys().copied().collect(),
        }
        let records = candidates.into_iter().filter_map(|id| Some((id, state.sandboxes.get(&id)?)));
        let selected: Vec<_> = records.filter(|(_, record)| matches(record)).collect();
        self.matching = selected.iter().map(|(sandbox_id, _)| *sandbox_id).collect();
        self.seen = state.change_cursor();
        selected
    }
}

impl SandboxRecord {
    /// Returns whether the sandbox is among the node's [assignments](RegionState::assignments).
    pub fn is_on(&self, node_id: NodeId) -> bool {
        self.has_node() && self.placement.node_id == node_id
    }
}
