//! Schedules sandboxes that are waiting for capacity. As with [`crate::place`], this is policy: the leader
//! proposes placements and `apply` validates them.
//!
//! Organizations share capacity by dominant resource fairness: the one with the smallest share of the region
//! goes next. Each organization's queue is FIFO, but smaller sandboxes may overtake one that fits on no node,
//! so that free capacity does not sit idle. A reservation keeps them from starving it.

mod reservation;
mod start_throttle;

use std::collections::{BTreeMap, BTreeSet};
use std::iter::zip;

use atoll_api::ids::{Generation, NodeId, OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, Placement, SandboxSpec};

use crate::place::{
    LOCAL_BONUS, NodeCapabilities, NodeLoadView, Requirements, ignoring_degradation, load_score, skip_reason,
};
use crate::state::region::{NodeHealth, NodeUsage, RegionNode, RegionState, SandboxRecord};
use crate::warm::plan_evictions;
use reservation::Reservation;
pub use reservation::{RESERVE_AFTER_MS, is_behind_reservation};
pub use start_throttle::StartThrottle;

/// Maximum queued sandboxes per organization.
pub const QUEUE_DEPTH_MAX: u64 = 100_000;
/// Maximum sandboxes placed per plan; the rest follow in the next one.
pub const ADMISSIONS_MAX: usize = 64;
/// An organization with more queued sandboxes than this has a backlog.
const BACKLOG_THRESHOLD: u64 = 100;
/// A plan considers this many equivalence classes of each organization, however many sandboxes they contain.
const CLASSES_MAX: usize = 256;
/// Backlogs leave this much of the region free, so that other organizations' creates need not wait.
const HEADROOM_PERCENT: u64 = 2;
/// After this many failed searches for a node, an organization's remaining sandboxes are skipped for this plan.
/// A sandbox needs no search if one that is no larger has already failed.
const UNSCHEDULABLE_MAX: usize = 32;

/// Scheduling restrictions that are not part of the region's state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Exclusions {
    /// Organizations whose sandboxes must not be scheduled now.
    pub organizations: BTreeSet<OrganizationId>,
    /// Capacity is reserved for sandboxes that were queued before this time. See [`RESERVE_AFTER_MS`].
    pub reserve_before_ms: u64,
    /// How many sandboxes of backlogs each node may start now. Nodes without an entry have no limit.
    pub start_slots: BTreeMap<NodeId, u64>,
    /// Organizations whose backlogs are starting a sandbox. Any other backlog may start one without a slot,
    /// because an organization with a smaller share could take every slot for the length of its job.
    pub starting: BTreeSet<OrganizationId>,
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
    schedule_near_images(region, loads, exclusions, &|_: &SandboxSpec| Vec::new())
}

/// Like [`schedule_queued`], but prefers the nodes that have a sandbox's image, unless they are clearly busier.
pub fn schedule_near_images(
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    exclusions: &Exclusions,
    image_holders: &dyn Fn(&SandboxSpec) -> Vec<NodeId>,
) -> Vec<Admission> {
    let admissions = schedule_on_healthy_nodes(region, loads, exclusions, image_holders);
    if !admissions.is_empty() {
        return admissions;
    }
    let Some(loads) = ignoring_degradation(loads) else { return Vec::new() };
    let mut exclusions = exclusions.clone();
    // A throttled node is available again in a moment, which is no reason for a backlog to use a degraded one.
    if exclusions.start_slots.values().any(|slots| *slots == 0) {
        exclusions.start_slots.values_mut().for_each(|slots| *slots = 0);
    }
    schedule_on_healthy_nodes(region, &loads, &exclusions, image_holders)
}

fn schedule_on_healthy_nodes(
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    exclusions: &Exclusions,
    image_holders: &dyn Fn(&SandboxSpec) -> Vec<NodeId>,
) -> Vec<Admission> {
    let capacity = capacity(region);
    let mut planner = Planner {
        region,
        loads,
        exclusions,
        image_holders,
        capacity,
        planned: BTreeMap::new(),
        starting: exclusions.starting.clone(),
        reservations: BTreeMap::new(),
        unschedulable: Vec::new(),
    };
    let organizations = region.queued_organizations().filter(|id| !exclusions.organizations.contains(id));
    let tenant = |id| Tenant {
        candidates: region.class_heads(id).take(CLASSES_MAX).collect(),
        usage: region.active_usage(id),
        failures: 0,
    };
    let mut tenants: BTreeMap<_, _> =
        organizations.filter_map(|id| tenant(id).prioritized(capacity)).collect();
    let mut admissions = Vec::new();
    while admissions.len() < ADMISSIONS_MAX
        && let Some((_, mut tenant)) = tenants.pop_first()
    {
        match tenant.admit_next(&mut planner) {
            Some(admission) if !admission.evictions.is_empty() => return vec![admission],
            Some(admission) => admissions.push(admission),
            None => continue,
        }
        tenants.extend(tenant.prioritized(capacity));
    }
    admissions
}

/// An organization's progress within one plan.
struct Tenant {
    /// The next sandbox of each class that may still fit, by sequence number.
    candidates: BTreeMap<u64, SandboxId>,
    /// Includes this plan's admissions.
    usage: NodeUsage,
    failures: usize,
}

/// An organization's dominant share, then the sequence number of its next sandbox. The lowest goes first.
type Priority = (u64, u64);

impl Tenant {
    /// Returns `None` if the queue is exhausted.
    fn prioritized(self, capacity: NodeUsage) -> Option<(Priority, Self)> {
        let number = *self.candidates.keys().next()?;
        Some(((dominant_share(self.usage, capacity), number), self))
    }

    fn admit_next(&mut self, planner: &mut Planner<'_>) -> Option<Admission> {
        let region = planner.region;
        while self.failures < UNSCHEDULABLE_MAX {
            let (_, sandbox_id) = self.candidates.pop_first()?;
            let record = region.sandboxes.get(&sandbox_id)?;
            let reserved = planner.reserved_against(record.organization_id, self.usage);
            let shape = planner.shape(sandbox_id, record, self.usage, &reserved);
            if planner.unschedulable.iter().any(|failed| shape.needs_at_least(failed)) {
                planner.reserve_if_starved(record, shape, self.usage);
                continue;
            }
            if let Some((node_id, evictions)) = planner.allocate(shape, &record.spec, &reserved) {
                planner.starting.insert(record.organization_id);
                self.candidates.extend(region.next_in_class(record));
                self.usage = self.usage.plus(NodeUsage::of(record.spec.resources, Desired::Running));
                let placement = Placement { node_id, generation: Generation::FIRST };
                return Some(Admission { sandbox_id, placement, evictions });
            }
            planner.reserve_if_starved(record, shape, self.usage);
            planner.unschedulable.push(shape);
            self.failures += 1;
        }
        None
    }
}

/// Everything that decides whether a queued sandbox can be placed.
#[derive(Clone, Copy, PartialEq)]
struct Shape {
    requirements: Requirements,
    needs_start_slot: bool,
    leaves_headroom: bool,
    /// Set if reservations apply, because they differ between organizations.
    restricted_organization: Option<OrganizationId>,
}

impl Shape {
    /// Returns whether this shape has the constraints of `other`, and requests at least as much of every resource.
    fn needs_at_least(&self, other: &Shape) -> bool {
        let (own, resources) = (self.requirements.resources, other.requirements.resources);
        let resized = Shape { requirements: Requirements { resources, ..self.requirements }, ..*self };
        resized == *other
            && own.cpu >= resources.cpu
            && own.memory_gib >= resources.memory_gib
            && own.disk_gib >= resources.disk_gib
    }
}

/// The region's capacity within one plan.
struct Planner<'a> {
    region: &'a RegionState,
    loads: &'a BTreeMap<NodeId, NodeLoadView>,
    exclusions: &'a Exclusions,
    image_holders: &'a dyn Fn(&SandboxSpec) -> Vec<NodeId>,
    capacity: NodeUsage,
    /// Usage added by this plan, which the state does not include yet.
    planned: BTreeMap<NodeId, NodeUsage>,
    /// [`Exclusions::starting`], and the organizations with an admission in this plan.
    starting: BTreeSet<OrganizationId>,
    reservations: BTreeMap<OrganizationId, (NodeId, Reservation)>,
    unschedulable: Vec<Shape>,
}

impl Planner<'_> {
    fn shape(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        tenant_usage: NodeUsage,
        reserved: &BTreeMap<NodeId, NodeUsage>,
    ) -> Shape {
        let is_backlog = has_backlog(self.region, record.organization_id);
        Shape {
            requirements: Requirements {
                affinity: self.region.volume_affinity(sandbox_id, record),
                ..Requirements::from(&record.spec)
            },
            needs_start_slot: is_backlog && self.starting.contains(&record.organization_id),
            // An organization that runs nothing may use the headroom, so that its backlog always advances.
            leaves_headroom: tenant_usage.cpu > 0 && is_backlog,
            restricted_organization: (!reserved.is_empty()).then_some(record.organization_id),
        }
    }

    /// Allocates capacity to a sandbox. Returns its node, and the warm pool members to evict from it.
    fn allocate(
        &mut self,
        shape: Shape,
        spec: &SandboxSpec,
        reserved: &BTreeMap<NodeId, NodeUsage>,
    ) -> Option<(NodeId, Vec<SandboxId>)> {
        let Planner { region, loads, .. } = *self;
        let requested = NodeUsage::of(spec.resources, Desired::Running);
        let scores = region.nodes.iter().filter_map(|(node_id, node)| {
            let usage = self.usage(*node_id, reserved);
            Some((
                score_if_eligible(*node_id, node, usage, loads.get(node_id), shape.requirements)?,
                *node_id,
            ))
        });
        let holders = (self.image_holders)(spec);
        let penalty = |node_id: NodeId| if holders.contains(&node_id) { 0 } else { LOCAL_BONUS };
        let ranks = scores.map(|(score, node_id)| {
            (
                shape.needs_start_slot && !self.has_start_slot(node_id),
                score.saturating_add(penalty(node_id)),
                node_id,
            )
        });
        let best = ranks.min();
        if let Some((is_throttled, _, node_id)) = best {
            if is_throttled || (shape.leaves_headroom && !self.fits_beside_headroom(requested, reserved)) {
                return None;
            }
            let planned = self.planned.entry(node_id).or_default();
            *planned = planned.plus(requested);
            return Some((node_id, Vec::new()));
        }
        let excluded = reserved.keys().copied().collect();
        // Evictions are computed from the current state, so they are only valid if nothing else is planned.
        self.planned
            .is_empty()
            .then(|| plan_evictions(region, loads, shape.requirements, &excluded))
            .flatten()
    }

    fn has_start_slot(&self, node_id: NodeId) -> bool {
        let planned = self.planned.get(&node_id).map_or(0, |planned| planned.sandboxes);
        self.exclusions.start_slots.get(&node_id).is_none_or(|slots| planned < *slots)
    }

    fn usage(&self, node_id: NodeId, reserved: &BTreeMap<NodeId, NodeUsage>) -> NodeUsage {
        let added = self.planned.get(&node_id).into_iter().chain(reserved.get(&node_id));
        added.copied().fold(self.region.usage(node_id), NodeUsage::plus)
    }

    /// Warm pool members count as free capacity, because any create may evict them.
    fn fits_beside_headroom(&self, requested: NodeUsage, reserved: &BTreeMap<NodeId, NodeUsage>) -> bool {
        let free = ready_nodes(self.region).map(|(node_id, node)| node.free(self.usage(*node_id, reserved)));
        let left = free.fold(self.region.warm_usage(), NodeUsage::plus).saturating_sub(requested);
        zip(amounts(left), amounts(self.capacity)).all(|(left, total)| left >= total * HEADROOM_PERCENT / 100)
    }
}

/// Returns whether the organization has queued so many sandboxes that it must leave headroom.
pub fn has_backlog(region: &RegionState, organization_id: OrganizationId) -> bool {
    region.queue_depth(organization_id) > BACKLOG_THRESHOLD
}

/// Returns whether a queued sandbox can be placed now and has priority over a new create of the organization.
pub fn must_yield(
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    mut exclusions: Exclusions,
    organization_id: OrganizationId,
) -> bool {
    let capacity = capacity(region);
    let share = |id| dominant_share(region.active_usage(id), capacity);
    exclusions
        .organizations
        .extend(region.queued_organizations().filter(|id| share(*id) > share(organization_id)));
    needs_free_capacity(region, loads, &exclusions)
}

/// Returns whether queued sandboxes are about to take scarce capacity. Capacity for a whole plan is not scarce:
/// a throttled backlog may leave it free for the length of its job.
pub fn needs_free_capacity(
    region: &RegionState,
    loads: &BTreeMap<NodeId, NodeLoadView>,
    exclusions: &Exclusions,
) -> bool {
    (1..ADMISSIONS_MAX).contains(&schedule_queued(region, loads, exclusions).len())
}

fn ready_nodes(region: &RegionState) -> impl Iterator<Item = (&NodeId, &RegionNode)> {
    region.nodes.iter().filter(|(_, node)| node.health == NodeHealth::Ready)
}

fn capacity(region: &RegionState) -> NodeUsage {
    ready_nodes(region)
        .map(|(_, node)| node.free(NodeUsage::default()))
        .fold(NodeUsage::default(), NodeUsage::plus)
}

/// Returns the largest share that `usage` has of any resource, in millionths.
fn dominant_share(usage: NodeUsage, capacity: NodeUsage) -> u64 {
    let share = |(used, total): (u64, u64)| used.saturating_mul(1_000_000) / total.max(1);
    zip(amounts(usage), amounts(capacity)).map(share).fold(0, u64::max)
}

fn amounts(usage: NodeUsage) -> [u64; 4] {
    [usage.cpu, usage.memory_gib, usage.disk_gib, usage.sandboxes]
}

/// Returns whether the sandbox would fit on some node if that node were empty.
pub fn could_ever_fit(region: &RegionState, requirements: Requirements) -> bool {
    let requested = NodeUsage::of(requirements.resources, Desired::Running);
    region.nodes.values().any(|node| {
        let capacity = node.free(NodeUsage::default());
        NodeCapabilities::of(node, None).missing(requirements.capabilities).is_none()
            && requested.cpu <= capacity.cpu
            && requested.memory_gib <= capacity.memory_gib
            && requested.disk_gib <= capacity.disk_gib
            && requested.sandboxes <= capacity.sandboxes
    })
}

/// Returns the node's load score, or `None` if the node cannot run the sandbox.
fn score_if_eligible(
    node_id: NodeId,
    node: &RegionNode,
    usage: NodeUsage,
    load: Option<&NodeLoadView>,
    requirements: Requirements,
) -> Option<u64> {
    let load = load.copied().unwrap_or_default();
    skip_reason(node_id, node, usage, &load, requirements)
        .is_none()
        .then(|| load_score(node, usage, &load, requirements.resources))
}

#[cfg(test)]
mod tests;
