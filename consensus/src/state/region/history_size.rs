//! Limits the bytes that a sandbox's checkpoints retain in the image stores.
//!
//! Checkpoints share most of their layers, so each lists its layers and a shared layer counts once.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::apply::ApplyResult;
use super::{RegionRejection, SandboxRecord};

/// The limit as a multiple of the sandbox's disk and memory. One checkpoint can reach three times the disk's size
/// before its obsolete layers are dropped.
const LIMIT_FACTOR: u64 = 4;

/// A layer of a checkpoint that is not part of the sandbox's snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RetainedLayer {
    /// A short hash of the layer's digest, used only for accounting.
    pub id: u64,
    pub bytes: u64,
}

impl SandboxRecord {
    fn history_limit_bytes(&self) -> u64 {
        let resources = self.spec.resources;
        (u64::from(resources.disk_gib) + u64::from(resources.memory_gib)).saturating_mul(LIMIT_FACTOR << 30)
    }

    /// Checks that a new checkpoint fits beside the manual ones, which are never evicted.
    pub(super) fn check_history_size(&self, layers: &[RetainedLayer]) -> ApplyResult {
        let manual = self.storage.history.entries.iter().filter(|entry| !entry.is_automatic);
        let needed = distinct_bytes(manual.flat_map(|entry| &entry.layers).chain(layers));
        let limit = self.history_limit_bytes();
        if needed <= limit {
            return Ok(());
        }
        Err(RegionRejection::CheckpointsTooLarge {
            needed_mib: needed.div_ceil(1 << 20),
            limit_mib: limit >> 20,
        })
    }

    /// Evicts the oldest automatic checkpoints until the history is within its size limit.
    pub(super) fn trim_history_to_size(&mut self) {
        let limit = self.history_limit_bytes();
        let entries = &mut self.storage.history.entries;
        while distinct_bytes(entries.iter().flat_map(|entry| &entry.layers)) > limit {
            let Some(oldest) = entries.iter().position(|entry| entry.is_automatic) else { break };
            entries.remove(oldest);
        }
    }
}

fn distinct_bytes<'a>(layers: impl Iterator<Item = &'a RetainedLayer>) -> u64 {
    let distinct: BTreeSet<&RetainedLayer> = layers.collect();
    distinct.iter().map(|layer| layer.bytes).fold(0, u64::saturating_add)
}
