//! Tracks the isolation level that a node imposes on its sandboxes, so that the APIs can report their actual level.

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::Phase;

use crate::state::region::{RegionState, SandboxRecord};

impl SandboxRecord {
    /// Returns the level at which the sandbox runs, or will run when it starts on its node.
    pub fn isolation(&self) -> Isolation {
        self.spec.isolation.max(self.node_isolation)
    }
}

impl RegionState {
    pub(crate) fn set_offers_vm(&mut self, node_id: NodeId, offers_vm: Option<bool>) {
        if let Some((node, offers_vm)) = self.nodes.get_mut(&node_id).zip(offers_vm) {
            node.vm = offers_vm;
        }
    }

    pub(crate) fn set_min_isolation(&mut self, node_id: NodeId, level: Option<Isolation>) {
        let Some((node, level)) = self.nodes.get_mut(&node_id).zip(level) else { return };
        if std::mem::replace(&mut node.min_isolation, level) == level {
            return;
        }
        let sandbox_ids: Vec<SandboxId> =
            self.assignments(node_id).map(|(sandbox_id, _)| sandbox_id).collect();
        for sandbox_id in sandbox_ids {
            // Every update calls `track_node_isolation`.
            self.update_record(sandbox_id, |_| {});
        }
    }

    /// Sets `node_isolation` of a record that had the given node and phase before its update.
    pub(crate) fn track_node_isolation(&self, record: &mut SandboxRecord, node_id: NodeId, phase: &Phase) {
        let node = self.nodes.get(&record.placement.node_id).filter(|_| record.has_node());
        let level = node.map(|node| node.min_isolation).unwrap_or_default();
        let has_processes = node_id == record.placement.node_id
            && !matches!(phase, Phase::Pending | Phase::Stopped | Phase::Archived | Phase::Failed { .. });
        // A higher minimum does not affect running processes. A lower one may, because the node can restart them.
        record.node_isolation = if has_processes { record.node_isolation.min(level) } else { level };
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::isolation::Isolation::{Gvisor, SharedKernel};

    use super::*;
    use crate::state::region::tests::world::{World, at, offer, place};
    use crate::state::region::{NodeHealth, RegionCommand};

    fn with_minimum(mut world: World, level: Isolation) -> World {
        let mut command = offer(1);
        if let RegionCommand::OfferNode { isolation, min_isolation, .. } = &mut command {
            (*isolation, *min_isolation) = (Some(Gvisor), Some(level));
        }
        world.accept(command);
        world
    }

    #[test]
    fn an_offer_changes_the_vm_level_only_if_it_names_it() {
        let mut world = World::with_nodes(1);
        for (offered, expected) in [(None, false), (Some(true), true), (None, true), (Some(false), false)] {
            let mut command = offer(1);
            if let RegionCommand::OfferNode { vm, .. } = &mut command {
                *vm = offered;
            }
            world.accept(command);

            let levels = world.state.nodes[&NodeId(1)].isolation_levels();
            assert_eq!((levels.contains(Isolation::Vm), levels.contains(Gvisor)), (expected, false));
        }
    }

    #[test]
    fn reported_level_is_never_stronger_than_the_actual_one() {
        let plain = || World::with_nodes(2);
        let strict = || with_minimum(plain(), Gvisor);
        let mut replaced = strict().pending(1, 1).health(1, NodeHealth::Down);
        replaced.accept(place(1, at(2, 2)));
        for (name, world, expected) in [
            ("created", strict().pending(1, 1), Gvisor),
            ("running", strict().running(1, 1), Gvisor),
            ("on another node", strict().running(1, 2), SharedKernel),
            ("placed again", replaced, SharedKernel),
            ("running before the change", with_minimum(plain().running(1, 1), Gvisor), SharedKernel),
            ("stopped before the change", with_minimum(plain().stopped(1, 1), Gvisor), Gvisor),
            ("minimum lowered", with_minimum(strict().running(1, 1), SharedKernel), SharedKernel),
        ] {
            assert_eq!(world.record(1).isolation(), expected, "{name}");
            assert_eq!(world.record(1).spec.isolation, SharedKernel, "{name}");
        }
    }
}
