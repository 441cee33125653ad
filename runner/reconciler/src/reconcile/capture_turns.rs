//! Shares the node's captures and checkpoints between organizations, so that one with many busy sandboxes cannot
//! delay another's stop, fork or failover checkpoint.

use std::collections::BTreeMap;
use std::time::Instant;

use atoll_api::ids::OrganizationId;
use atoll_runtime::Incarnation;

use super::{CAPTURE_DEADLINE, Kind, Reconciler};

/// This many times the usual number of checkpoints may run if a client waits for them. Most of those are small, and
/// must not queue behind large ones.
const REQUESTED_FACTOR: usize = 4;

/// When each organization last began a capture or checkpoint.
#[derive(Debug, Default)]
pub(super) struct CaptureTurns(BTreeMap<Option<OrganizationId>, Instant>);

impl Reconciler {
    pub fn set_captures_max(&mut self, captures_max: usize) {
        self.captures_max = captures_max;
    }

    /// Returns the sort key that puts first the organization that has waited longest. Other operations have none.
    pub(super) fn last_turn(&self, kind: Kind, incarnation: Incarnation) -> Option<Instant> {
        match kind {
            Kind::Capture | Kind::Checkpoint => {
                self.capture_turns.0.get(&self.organization_of(incarnation)).copied()
            }
            _ => None,
        }
    }

    /// Returns whether a capture or checkpoint may begin, and records it if so. One more than the usual number may
    /// run if its organization has none, because each of the others can take minutes.
    pub(super) fn take_turn(&mut self, kind: Kind, incarnation: Incarnation, now: Instant) -> bool {
        let is_same_kind = |running: &&Incarnation| {
            self.slots.get(running).and_then(|slot| slot.operation.as_ref()).is_some_and(|op| op.kind == kind)
        };
        let running: Vec<_> =
            self.operations.values().filter(is_same_kind).map(|other| self.organization_of(*other)).collect();
        let organization = self.organization_of(incarnation);
        let is_requested = kind == Kind::Checkpoint
            && self.slots.get(&incarnation).is_some_and(|slot| slot.checkpointing.is_requested);
        let usual_max = if is_requested { self.captures_max * REQUESTED_FACTOR } else { self.captures_max };
        if running.len() >= usual_max + usize::from(!running.contains(&organization)) {
            return false;
        }
        self.capture_turns.0.retain(|_, began_at| now - *began_at < CAPTURE_DEADLINE);
        self.capture_turns.0.insert(organization, now);
        true
    }

    fn organization_of(&self, incarnation: Incarnation) -> Option<OrganizationId> {
        self.assignment_of(incarnation)?.spec.organization()
    }
}
