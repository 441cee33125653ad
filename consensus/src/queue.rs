//! Schedules sandboxes that are waiting for capacity. As with [`crate::place`], this is policy: the leader
//! proposes placements and `apply` validates them.
//!
//! The queue is FIFO, but smaller sandboxes may overtake one that fits on no node, so that free capacity does
//! not sit idle.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{Generation, NodeId, OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement, SandboxSpec};

use crate::place::{NodeLoadView, Requirements, ignoring_degradation, load_score, skip_reason};
use crate::state::region::{NodeUsage, RegionNode, RegionState, SandboxRecord, VolumeAffinity};
use crate::warm::plan_evictions;

/// Maximum sandboxes placed per plan; the rest follow on the next tick.
pub const ADMISSIONS_MAX: usize = 64;
/// After this many distinct unschedulable requests, an organization's remaining sandboxes are skipped for
/// this plan.
const UNSCHEDULABLE_MAX: usize = 32;

/// Scheduling restrictions that are not part of the region's state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exclusions {
    /// Organizations whose sandboxes must not be scheduled now.
    pub organizations: BTreeSet<OrganizationId>,
    /// Nodes that cannot run sandboxes with secrets.
    pub without_secrets: BTreeSet<NodeId>,
    /// Nodes that cannot mount buckets.
    pub without_buckets: BTreeSet<NodeId>,
}

impl Exclusions {
    /// Returns whether the node supports the sandbox's features, regardless of capacity.
    pub fn can_run(&self, node_id: &NodeId, spec: &SandboxSpec) -> bool {
        (!spec.needs_egress_control() || !self.without_secrets.contains(node_id))
            && (spec.buckets.is_empty() || !self.without_buckets.contains(node_id))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admission {
    pub sandbox_id: SandboxId,
    pub placement: Placement,
    /// Warm pool members to evict first.
    pub evictions: Vec<SandboxId>,
}

/// Returns placements for queued sandboxes, using failing or flapping nodes as a last resort.
pub fn schedule_queued(
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    exclusions: &Exclusions,
) -> Vec<Admission> {
    let admissions = schedule_on_healthy_nodes(region, loads, exclusions);
    if !admissions.is_empty() {
        return admissions;
    }
    ignoring_degradation(loads)
        .map(|loads| schedule_on_healthy_nodes(region, &loads, exclusions))
        .unwrap_or_default()
}

fn schedule_on_healthy_nodes(
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    exclusions: &Exclusions,
) -> Vec<Admission> {
    // Usage added by this plan, which the state does not include yet.
    let mut planned: BTreeMap<NodeId, NodeUsage> = BTreeMap::new();
    let mut unschedulable = Vec::new();
    let mut failures_by_organization: BTreeMap<OrganizationId, usize> = BTreeMap::new();
    let mut admissions = Vec::new();
    for (sandbox_id, record) in region.queue() {
        if admissions.len() >= ADMISSIONS_MAX {
            break;
        }
        let organization_id = record.organization_id;
        let at_limit =
            failures_by_organization.get(&organization_id).is_some_and(|count| *count >= UNSCHEDULABLE_MAX);
        if at_limit || !may_start(record) || exclusions.organizations.contains(&organization_id) {
            continue;
        }
        let affinity = region.volume_affinity(sandbox_id, record);
        let requirements = Requirements::from(&record.spec);
        let shape =
            (requirements, affinity, record.spec.needs_egress_control(), record.spec.buckets.is_empty());
        if unschedulable.contains(&shape) {
            continue;
        }
        let is_allowed = |node_id: &NodeId| {
            let matches_affinity = match affinity {
                VolumeAffinity::Any => true,
                VolumeAffinity::Node(home) => *node_id == home,
                VolumeAffinity::Blocked => false,
            };
            matches_affinity && exclusions.can_run(node_id, &record.spec)
        };
        let placement = |node_id| Placement { node_id, generation: Generation::FIRST };
        let scores =
            region.nodes.iter().filter(|(node_id, _)| is_allowed(node_id)).filter_map(|(node_id, node)| {
                let usage = region.usage(*node_id).plus(planned.get(node_id).copied().unwrap_or_default());
                Some((score_if_eligible(node, usage, loads.get(node_id), requirements)?, *node_id))
            });
        if let Some((_, node_id)) = scores.min() {
            let share = planned.entry(node_id).or_default();
            *share = share.plus(NodeUsage::of(requirements.resources, Desired::Running));
            admissions.push(Admission { sandbox_id, placement: placement(node_id), evictions: Vec::new() });
            continue;
        }
        let excluded = region.nodes.keys().copied().filter(|node_id| !is_allowed(node_id)).collect();
        // Evictions are computed from the current state, so they are only valid if nothing else is planned.
        let eviction =
            planned.is_empty().then(|| plan_evictions(region, loads, requirements, &excluded)).flatten();
        if let Some((node_id, evictions)) = eviction {
            return vec![Admission { sandbox_id, placement: placement(node_id), evictions }];
        }
        unschedulable.push(shape);
        *failures_by_organization.entry(organization_id).or_default() += 1;
    }
    admissions
}

/// Returns whether the sandbox would fit on some node if that node were empty.
pub fn could_ever_fit(region: &RegionState, requirements: Requirements) -> bool {
    let requested = NodeUsage::of(requirements.resources, Desired::Running);
    region.nodes.values().any(|node| {
        let capacity = node.free(NodeUsage::default());
        requirements.isolation <= node.isolation
            && requested.cpu <= capacity.cpu
            && requested.memory_gib <= capacity.memory_gib
            && requested.disk_gib <= capacity.disk_gib
            && requested.sandboxes <= capacity.sandboxes
    })
}

/// Returns whether the sandbox should still start. Its image build may have failed while it was queued.
fn may_start(record: &SandboxRecord) -> bool {
    record.desired == Desired::Running && record.phase == Phase::Pending
}

/// Returns the node's load score, or `None` if the node cannot run the sandbox.
fn score_if_eligible(
    node: &RegionNode,
    usage: NodeUsage,
    load: Option<&NodeLoadView>,
    requirements: Requirements,
) -> Option<u64> {
    let load = load.copied().unwrap_or_default();
    skip_reason(node, usage, &load, requirements)
        .is_none()
        .then(|| load_score(node, usage, &load, requirements.resources))
}

#[cfg(test)]
mod tests;
