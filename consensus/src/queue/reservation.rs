//! Reserves capacity for a queued sandbox that has waited too long, because smaller sandboxes would otherwise
//! take each piece of capacity as it becomes free.
//!
//! Reservations are not stored. Each plan chooses the node that is closest to fitting the sandbox, and the
//! reservation keeps that node from filling up again, so successive plans converge.

use std::collections::BTreeMap;

use atoll_api::ids::{NodeId, OrganizationId};
use atoll_api::sandbox::Desired;

use super::{Exclusions, Planner, Shape, capacity, dominant_share, score_if_eligible};
use crate::state::region::{NodeUsage, RegionState, SandboxRecord};

/// A sandbox that has been queued for this long gets a reservation.
pub const RESERVE_AFTER_MS: u64 = 60_000;

/// The request of a sandbox that is entitled to a reservation.
pub(super) struct Reservation {
    organization_id: OrganizationId,
    requested: NodeUsage,
    /// The organization's dominant share once the sandbox runs.
    share: u64,
}

impl Reservation {
    fn new(record: &SandboxRecord, tenant_usage: NodeUsage, capacity: NodeUsage) -> Reservation {
        let requested = NodeUsage::of(record.spec.resources, Desired::Running);
        let share = dominant_share(tenant_usage.plus(requested), capacity);
        Reservation { organization_id: record.organization_id, requested, share }
    }

    /// Other organizations are held back only above their fair share, so a huge request cannot block them.
    fn applies_to(&self, organization_id: OrganizationId, share: u64) -> bool {
        organization_id == self.organization_id || share > self.share
    }
}

impl Planner<'_> {
    /// Reserves capacity for an unschedulable sandbox, unless its organization already has a reservation.
    pub(super) fn reserve_if_starved(
        &mut self,
        record: &SandboxRecord,
        shape: Shape,
        tenant_usage: NodeUsage,
    ) {
        if !is_starved(record, self.exclusions) || self.reservations.contains_key(&record.organization_id) {
            return;
        }
        let reservation = Reservation::new(record, tenant_usage, self.capacity);
        let requested = reservation.requested;
        let shortfalls = self.region.nodes.iter().filter_map(|(node_id, node)| {
            let load = self.loads.get(node_id);
            score_if_eligible(*node_id, node, NodeUsage::default(), load, shape.requirements)?;
            let missing = requested.saturating_sub(node.free(self.usage(*node_id, &BTreeMap::new())));
            Some((dominant_share(missing, requested), *node_id))
        });
        let closest = shortfalls.min();
        if let Some((_, node_id)) = closest {
            self.reservations.insert(record.organization_id, (node_id, reservation));
        }
    }

    /// Returns the reserved capacity that the organization must leave free on each node.
    pub(super) fn reserved_against(
        &self,
        organization_id: OrganizationId,
        tenant_usage: NodeUsage,
    ) -> BTreeMap<NodeId, NodeUsage> {
        let share = dominant_share(tenant_usage, self.capacity);
        let mut reserved: BTreeMap<NodeId, NodeUsage> = BTreeMap::new();
        for (node_id, reservation) in self.reservations.values() {
            if reservation.applies_to(organization_id, share) {
                let total = reserved.entry(*node_id).or_default();
                *total = total.plus(reservation.requested);
            }
        }
        reserved
    }
}

/// Returns whether a reservation may apply to the organization. Its new sandboxes must then pass through the
/// queue, because direct placement ignores reservations.
pub fn is_behind_reservation(
    region: &RegionState,
    exclusions: &Exclusions,
    organization_id: OrganizationId,
) -> bool {
    let capacity = capacity(region);
    let share = dominant_share(region.active_usage(organization_id), capacity);
    region
        .queued_organizations()
        .filter(|id| !exclusions.organizations.contains(id))
        .filter_map(|id| region.sandboxes.get(&region.class_heads(id).next()?.1))
        .filter(|oldest| is_starved(oldest, exclusions))
        .map(|oldest| Reservation::new(oldest, region.active_usage(oldest.organization_id), capacity))
        .any(|reservation| reservation.applies_to(organization_id, share))
}

fn is_starved(record: &SandboxRecord, exclusions: &Exclusions) -> bool {
    record.created_at_ms < exclusions.reserve_before_ms
}
