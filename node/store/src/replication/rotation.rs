//! Chooses the disks that a periodic survey covers, so that idle sandboxes cost the region little however many there are.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use atoll_api::ids::{NodeId, SandboxId};
use atoll_consensus::state::change_log::ChangeCursor;
use atoll_consensus::state::region::{NodeHealth, RegionState};
use atoll_runtime::Digest;

use super::objects::{Object, disks_of, volume_versions};

/// Each survey also covers this many sandboxes in turn, which finds replicas that were deleted or corrupted.
const SANDBOXES_PER_TURN: usize = 40;

/// The default value covers all disks in its first survey.
#[derive(Default)]
pub(super) struct Rotation {
    seen: ChangeCursor,
    nodes: Vec<(NodeId, NodeHealth)>,
    last_in_turn: Option<SandboxId>,
    surveyed: BTreeSet<SandboxId>,
}

impl Rotation {
    /// Returns the disks of the sandboxes that have changed, that had `degraded` manifests, or whose turn it is. After a
    /// change to the nodes or their health, returns all disks. The mounted versions of volumes are always included.
    pub(super) fn next(&mut self, state: &RegionState, degraded: &BTreeSet<Digest>) -> Vec<Object> {
        let nodes = Vec::from_iter(state.nodes.iter().map(|(node_id, node)| (*node_id, node.health)));
        let objects_of =
            |id: SandboxId| state.sandboxes.get(&id).into_iter().flat_map(move |it| disks_of(id, it));
        let changed = state.changed_since(&self.seen).filter(|_| nodes == self.nodes).map(Vec::from_iter);
        self.choose(&state.sandboxes, changed, |id| objects_of(id).any(|it| degraded.contains(&it.manifest)));
        (self.seen, self.nodes) = (state.change_cursor(), nodes);
        self.surveyed.iter().copied().flat_map(objects_of).chain(volume_versions(state)).collect()
    }

    fn choose<T>(
        &mut self,
        sandboxes: &BTreeMap<SandboxId, T>,
        changed: Option<Vec<SandboxId>>,
        is_degraded: impl Fn(SandboxId) -> bool,
    ) {
        let Some(changed) = changed else {
            self.surveyed = sandboxes.keys().copied().collect();
            return;
        };
        let later = sandboxes.range((self.last_in_turn.map_or(Unbounded, Excluded), Unbounded));
        let turn = Vec::from_iter(later.chain(sandboxes).map(|(id, _)| *id).take(SANDBOXES_PER_TURN));
        self.last_in_turn = turn.last().copied();
        self.surveyed.retain(|id| is_degraded(*id));
        self.surveyed.extend(changed.into_iter().chain(turn));
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::RegionOrdinal;

    use super::*;

    #[test]
    fn surveys_cover_changed_and_degraded_sandboxes_at_once_and_the_others_in_turn() {
        let id = |number: u8| SandboxId::new(RegionOrdinal::new(0).unwrap(), [number; 14]);
        let sandboxes: BTreeMap<SandboxId, ()> = (0..=250).map(|number| (id(number), ())).collect();
        let (mut rotation, mut covered) = (Rotation::default(), BTreeSet::new());
        rotation.choose(&sandboxes, None, |_| false);
        assert_eq!(rotation.surveyed.len(), sandboxes.len());

        // The second pass begins in the middle of a turn.
        for _ in 0..2 {
            for _ in 0..sandboxes.len().div_ceil(SANDBOXES_PER_TURN) {
                rotation.choose(&sandboxes, Some(vec![id(200)]), |it| it == id(100));
                assert!(rotation.surveyed.contains(&id(100)) && rotation.surveyed.contains(&id(200)));
                assert!(rotation.surveyed.len() <= SANDBOXES_PER_TURN + 2);
                covered.extend(rotation.surveyed.clone());
            }
            assert_eq!(std::mem::take(&mut covered).len(), sandboxes.len());
        }
    }
}
