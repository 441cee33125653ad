//! Schedules sandboxes that are waiting for capacity. As with [`crate::place`], this is policy: the leader
//! proposes placements and `apply` validates them.
//!
//! The queue is FIFO, but smaller sandboxes may overtake one that fits on no node, so that free capacity does
//! not sit idle.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{Generation, NodeId, OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement, SandboxSpec};

use crate::place::{Needs, NodeLoadView, burden, given_a_chance, why_not};
use crate::state::region::{NodeUsage, RegionNode, RegionState, SandboxRecord, VolumeAffinity};
use crate::warm::make_room;

/// Maximum sandboxes placed per plan; the rest follow on the next tick.
pub const TURNS_MAX: usize = 64;
/// After this many distinct unschedulable requests, an organization's remaining sandboxes are skipped for
/// this plan.
const IN_VAIN_MAX: usize = 32;

/// Scheduling restrictions that are not part of the region's state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Barred {
    /// Organizations whose sandboxes must not be scheduled now.
    pub organizations: BTreeSet<OrganizationId>,
    /// Nodes that cannot run sandboxes with secrets.
    pub without_secrets: BTreeSet<NodeId>,
    /// Nodes that cannot mount buckets.
    pub without_buckets: BTreeSet<NodeId>,
}

impl Barred {
    /// Returns whether the node supports the sandbox's features, regardless of capacity.
    pub fn can_run(&self, node_id: &NodeId, spec: &SandboxSpec) -> bool {
        (spec.secrets.is_empty() || !self.without_secrets.contains(node_id))
            && (spec.buckets.is_empty() || !self.without_buckets.contains(node_id))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Turn {
    pub sandbox_id: SandboxId,
    pub placement: Placement,
    /// Warm pool members to evict first.
    pub instead_of: Vec<SandboxId>,
}

/// Returns placements for queued sandboxes, using failing or flapping nodes as a last resort.
pub fn turns(region: &RegionState, loads: &BTreeMap<NodeId, NodeLoadView>, barred: &Barred) -> Vec<Turn> {
    let turns = turns_on_good_nodes(region, loads, barred);
    if !turns.is_empty() {
        return turns;
    }
    given_a_chance(loads).map(|loads| turns_on_good_nodes(region, &loads, barred)).unwrap_or_default()
}

fn turns_on_good_nodes(
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    barred: &Barred,
) -> Vec<Turn> {
    // Usage added by this plan, which the state does not include yet.
    let mut planned: BTreeMap<NodeId, NodeUsage> = BTreeMap::new();
    let mut in_vain = Vec::new();
    let mut in_vain_of: BTreeMap<OrganizationId, usize> = BTreeMap::new();
    let mut turns = Vec::new();
    for (sandbox_id, record) in region.queue() {
        if turns.len() >= TURNS_MAX {
            break;
        }
        let organization_id = record.organization_id;
        let has_asked_enough = in_vain_of.get(&organization_id).is_some_and(|count| *count >= IN_VAIN_MAX);
        if has_asked_enough || !may_start(record) || barred.organizations.contains(&organization_id) {
            continue;
        }
        let tie = region.tie(sandbox_id, record);
        let needs = Needs::from(&record.spec);
        let wish = (needs, tie, record.spec.secrets.is_empty(), record.spec.buckets.is_empty());
        if in_vain.contains(&wish) {
            continue;
        }
        let may_go = |node_id: &NodeId| {
            let is_tied = match tie {
                VolumeAffinity::Free => true,
                VolumeAffinity::To(home) => *node_id == home,
                VolumeAffinity::Waits => false,
            };
            is_tied && barred.can_run(node_id, &record.spec)
        };
        let placement = |node_id| Placement { node_id, generation: Generation::FIRST };
        let burdens =
            region.nodes.iter().filter(|(node_id, _)| may_go(node_id)).filter_map(|(node_id, node)| {
                let usage = region.usage(*node_id).plus(planned.get(node_id).copied().unwrap_or_default());
                Some((burden_with(node, usage, loads.get(node_id), needs)?, *node_id))
            });
        if let Some((_, node_id)) = burdens.min() {
            let share = planned.entry(node_id).or_default();
            *share = share.plus(NodeUsage::of(needs.resources, Desired::Running));
            turns.push(Turn { sandbox_id, placement: placement(node_id), instead_of: Vec::new() });
            continue;
        }
        let elsewhere = region.nodes.keys().copied().filter(|node_id| !may_go(node_id)).collect();
        // Evictions are computed from the current state, so they are only valid if nothing else is planned.
        let room = planned.is_empty().then(|| make_room(region, loads, needs, &elsewhere)).flatten();
        if let Some((node_id, instead_of)) = room {
            return vec![Turn { sandbox_id, placement: placement(node_id), instead_of }];
        }
        in_vain.push(wish);
        *in_vain_of.entry(organization_id).or_default() += 1;
    }
    turns
}

/// Returns whether the sandbox would fit on some node if that node were empty.
pub fn may_get_room(region: &RegionState, needs: Needs) -> bool {
    let wanted = NodeUsage::of(needs.resources, Desired::Running);
    region.nodes.values().any(|node| {
        let all = node.free(NodeUsage::default());
        needs.isolation <= node.isolation
            && wanted.cpu <= all.cpu
            && wanted.memory_gib <= all.memory_gib
            && wanted.disk_gib <= all.disk_gib
            && wanted.sandboxes <= all.sandboxes
    })
}

/// Returns whether the sandbox should still start. Its image build may have failed while it was queued.
fn may_start(record: &SandboxRecord) -> bool {
    record.desired == Desired::Running && record.phase == Phase::Pending
}

/// Returns the node's load score, or `None` if the node cannot run the sandbox.
fn burden_with(
    node: &RegionNode,
    usage: NodeUsage,
    load: Option<&NodeLoadView>,
    needs: Needs,
) -> Option<u64> {
    let load = load.copied().unwrap_or_default();
    why_not(node, usage, &load, needs).is_none().then(|| burden(node, usage, &load, needs.resources))
}

#[cfg(test)]
mod tests;
