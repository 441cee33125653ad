//! Chooses CPU architectures in a region that has more than one. This is policy, like [`crate::place`].

use std::cmp::Reverse;

use atoll_api::architecture::Architecture;

use crate::state::cluster::{SnapshotRecord, SnapshotSource};
use crate::state::region::RegionState;

/// Returns the architecture of new snapshots and volumes: that of most nodes that are not cordoned. A tie goes to the
/// architecture with more nodes in total, and then to amd64.
///
/// Nodes that are down count, so that an outage does not change it.
pub fn region_default(region: &RegionState) -> Option<Architecture> {
    let rank = |architecture: &Architecture| {
        let nodes = region.nodes.values().filter(|node| node.architecture == Some(*architecture));
        (nodes.clone().filter(|node| !node.cordoned).count(), nodes.count(), Reverse(*architecture))
    };
    Architecture::ALL.into_iter().filter(|architecture| rank(architecture).1 > 0).max_by_key(rank)
}

/// Returns the architecture of a snapshot's image. Returns `None` for a built-in snapshot, because each node has
/// its own image of it.
pub fn of_snapshot(region: &RegionState, snapshot: &SnapshotRecord) -> Option<Architecture> {
    if snapshot.source == SnapshotSource::Given {
        return snapshot.architecture;
    }
    known_for_snapshot(region, snapshot).or_else(|| region_default(region))
}

/// Like [`of_snapshot`], but a request decides for an image whose architecture nothing records.
pub fn of_requested_snapshot(
    region: &RegionState,
    snapshot: &SnapshotRecord,
    requested: Option<Architecture>,
) -> Option<Architecture> {
    let is_unknown = !snapshot.image.is_empty() && known_for_snapshot(region, snapshot).is_none();
    of_snapshot(region, snapshot).filter(|_| !is_unknown || requested.is_none())
}

fn known_for_snapshot(region: &RegionState, snapshot: &SnapshotRecord) -> Option<Architecture> {
    // The record has no architecture if the snapshot is not ready yet, or predates this field.
    let worker = snapshot.worker.filter(|_| !snapshot.image.is_empty() || snapshot.state.is_in_progress());
    snapshot.architecture.or_else(|| region.node_architecture(worker?))
}

#[cfg(test)]
mod tests;
