//! Limits the bytes that the checkpoints of a sandbox, and of an organization, retain in the image stores.
//!
//! Checkpoints share most of their layers, so each lists its layers and a shared layer counts once.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{OrganizationId, SandboxId};
use serde::{Deserialize, Serialize};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{History, RegionRejection, RegionState, SandboxRecord};

/// The limit as a multiple of the sandbox's disk and memory. One checkpoint can reach three times the disk's size
/// before its obsolete layers are dropped.
const LIMIT_FACTOR: u64 = 4;
/// An organization without a disk quota may use the region's disk capacity divided by this. Nodes offer 16 times
/// their free space by default, so two replicas take a quarter of that space.
const CAPACITY_DIVISOR: u64 = 128;
/// The lowest limit of an organization without a disk quota. It equals the limit of a default sandbox.
const DEFAULT_LIMIT_GIB_MIN: u64 = 16;

/// A layer of a checkpoint that is not part of the sandbox's snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RetainedLayer {
    /// A short hash of the layer's digest, used only for accounting.
    pub id: u64,
    pub bytes: u64,
}

/// The layers in all histories of an organization.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct HistoryUsage {
    /// The number of sandboxes that retain each layer.
    references: BTreeMap<RetainedLayer, usize>,
    /// Wide enough that no sum of layer sizes overflows.
    bytes: u128,
}

impl HistoryUsage {
    pub(crate) fn is_empty(&self) -> bool {
        self.references.is_empty()
    }

    pub(crate) fn add(&mut self, history: &History) {
        for layer in history.layers() {
            let count = self.references.entry(layer).or_default();
            *count += 1;
            if *count == 1 {
                self.bytes += u128::from(layer.bytes);
            }
        }
    }

    pub(crate) fn remove(&mut self, history: &History) {
        for layer in history.layers() {
            let Some(count) = self.references.get_mut(&layer) else { continue };
            *count -= 1;
            if *count == 0 {
                self.references.remove(&layer);
                self.bytes -= u128::from(layer.bytes);
            }
        }
    }
}

impl History {
    fn layers(&self) -> BTreeSet<RetainedLayer> {
        self.entries.iter().flat_map(|entry| &entry.layers).copied().collect()
    }

    pub(crate) fn has_layers(&self) -> bool {
        self.entries.iter().any(|entry| !entry.layers.is_empty())
    }
}

/// The space for one sandbox's history, given the histories of the organization's other sandboxes.
pub(crate) struct HistoryBudget {
    sandbox_limit: u64,
    organization_limit: u64,
    /// The bytes that the other sandboxes retain.
    used_by_others: u64,
    /// The sandbox's current and new layers that `used_by_others` includes.
    shared: BTreeSet<RetainedLayer>,
}

impl HistoryBudget {
    fn check(&self, layers: &BTreeSet<RetainedLayer>) -> ApplyResult {
        let needed = total_bytes(layers.iter());
        if needed > self.sandbox_limit {
            let (needed_mib, limit_mib) = (needed.div_ceil(1 << 20), self.sandbox_limit >> 20);
            return Err(RegionRejection::CheckpointsTooLarge { needed_mib, limit_mib });
        }
        let needed = self.used_by_others.saturating_add(total_bytes(layers.difference(&self.shared)));
        if needed > self.organization_limit {
            let (needed_mib, limit_mib) = (needed.div_ceil(1 << 20), self.organization_limit >> 20);
            return Err(RegionRejection::CheckpointsOverQuota { needed_mib, limit_mib });
        }
        Ok(())
    }

    /// Evicts the oldest automatic checkpoints until the history is within both limits.
    pub(super) fn trim(&self, history: &mut History) {
        while self.check(&history.layers()).is_err() {
            let Some(oldest) = history.entries.iter().position(|entry| entry.is_automatic) else { break };
            history.entries.remove(oldest);
        }
    }
}

impl RegionState {
    /// Returns whether a checkpoint with these layers would be admitted to the sandbox's history.
    pub fn fits_in_history(&self, sandbox_id: SandboxId, layers: &[RetainedLayer]) -> bool {
        self.check_history_size(sandbox_id, layers).is_ok()
    }

    /// Returns the sandbox's budget if a new checkpoint fits beside its manual ones, which are never evicted.
    pub(super) fn check_history_size(
        &self,
        sandbox_id: SandboxId,
        layers: &[RetainedLayer],
    ) -> Result<HistoryBudget, RegionRejection> {
        let record = self.live_record(sandbox_id)?;
        let manual = record.storage.history.entries.iter().filter(|entry| !entry.is_automatic);
        let required: BTreeSet<_> = manual.flat_map(|entry| &entry.layers).chain(layers).copied().collect();
        let budget = self.history_budget(record, layers);
        budget.check(&required)?;
        Ok(budget)
    }

    fn history_budget(&self, record: &SandboxRecord, new: &[RetainedLayer]) -> HistoryBudget {
        let unused = HistoryUsage::default();
        let usage = self.index.histories.get(&record.organization_id).unwrap_or(&unused);
        let own = record.storage.history.layers();
        let is_shared = |layer: &RetainedLayer| {
            usage.references.get(layer).is_some_and(|count| *count > usize::from(own.contains(layer)))
        };
        let shared: BTreeSet<_> = own.iter().chain(new).copied().filter(is_shared).collect();
        let used = u64::try_from(usage.bytes).unwrap_or(u64::MAX);
        let size_gib =
            u64::from(record.spec.resources.disk_gib) + u64::from(record.spec.resources.memory_gib);
        HistoryBudget {
            sandbox_limit: size_gib.saturating_mul(LIMIT_FACTOR << 30),
            organization_limit: self.history_limit_gib(record.organization_id).saturating_mul(1 << 30),
            used_by_others: used.saturating_sub(total_bytes(own.difference(&shared))),
            shared,
        }
    }

    fn history_limit_gib(&self, organization_id: OrganizationId) -> u64 {
        match self.quota(organization_id).total.disk_gib {
            0 => {
                let capacity: u64 = self.nodes.values().map(|node| u64::from(node.total.disk_gib)).sum();
                (capacity / CAPACITY_DIVISOR).max(DEFAULT_LIMIT_GIB_MIN)
            }
            quota => u64::from(quota),
        }
    }
}

fn total_bytes<'a>(layers: impl Iterator<Item = &'a RetainedLayer>) -> u64 {
    layers.map(|layer| layer.bytes).fold(0, u64::saturating_add)
}
