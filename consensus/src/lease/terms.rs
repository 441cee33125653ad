//! Keeps a node's lease within the terms that its region has recorded, so that fencing is safe with any mix of settings.
//!
//! A node uses a longer lease only after the region has recorded it, and declares a shorter lease only after its runner
//! enforces it. Every leader waits for the recorded lease, whatever its own settings are.

use atoll_api::ids::NodeId;

use crate::state::region::{LeaseTerms, RegionState};

/// Time for a runner to notice an expiry and freeze its sandboxes.
const FREEZE_MS: u64 = 1_000;
/// The gap between the Raft heartbeats of an idle group.
const IDLE_GAP_MS: u64 = 500;
const CLOCK_DRIFT_PERCENT: u64 = 2;

/// Returns how long a node's sandboxes may still run after its last heartbeat, or 0 if it has declared no lease.
pub fn fenced_after_ms(state: &RegionState, node_id: NodeId) -> u64 {
    let Some(terms) = state.nodes.get(&node_id).and_then(|node| node.lease) else { return 0 };
    // A deposed leader does not count one gap between its Raft heartbeats as silence, which lengthens its grants.
    let leases = state.nodes.values().filter_map(|node| node.lease);
    let gap_ms =
        leases.map(|other| other.raft_heartbeat_ms.saturating_mul(3) / 2).fold(IDLE_GAP_MS, u64::max);
    let drift_ms = terms.duration_ms / 100 * CLOCK_DRIFT_PERCENT;
    terms.duration_ms.saturating_add(drift_ms + gap_ms + FREEZE_MS)
}

/// A node's progress in changing its recorded terms.
pub(super) struct Declaration {
    /// The duration that is safe now.
    pub(super) duration_ms: u64,
    target: Option<LeaseTerms>,
    stage: Stage,
}

#[derive(PartialEq, Eq)]
enum Stage {
    New,
    Enforced,
    Recorded,
}

impl Declaration {
    pub(super) fn new(duration_ms: u64) -> Declaration {
        Declaration { duration_ms, target: None, stage: Stage::New }
    }

    pub(super) fn update(&mut self, wanted: LeaseTerms, recorded: Option<LeaseTerms>) {
        let next_serial = recorded.map_or(0, |terms| terms.serial.saturating_add(1));
        let is_current = self.target.is_some_and(|target| {
            let is_same = target == LeaseTerms { serial: target.serial, ..wanted };
            is_same && (recorded == Some(target) || target.serial >= next_serial)
        });
        if !is_current {
            // Even terms that equal the recorded ones are declared again, because others may still be in transit.
            self.target = Some(LeaseTerms { serial: wanted.serial.max(next_serial), ..wanted });
            self.stage = Stage::New;
        }
        if let Some(terms) = recorded.filter(|_| recorded == self.target) {
            (self.duration_ms, self.stage) = (terms.duration_ms, Stage::Recorded);
        }
        for terms in recorded.into_iter().chain([wanted]) {
            self.duration_ms = self.duration_ms.min(terms.duration_ms);
        }
    }

    pub(super) fn mark_enforced(&mut self) {
        if self.stage == Stage::New {
            self.stage = Stage::Enforced;
        }
    }

    pub(super) fn due(&self) -> Option<LeaseTerms> {
        self.target.filter(|_| self.stage == Stage::Enforced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(serial: u64, duration_ms: u64) -> Option<LeaseTerms> {
        Some(LeaseTerms { serial, duration_ms, raft_heartbeat_ms: 100 })
    }

    #[test]
    fn a_longer_lease_is_used_only_after_the_region_has_recorded_it() {
        let mut declaration = Declaration::new(30_000);

        declaration.update(terms(5, 30_000).unwrap(), terms(1, 4_000));
        declaration.mark_enforced();
        assert_eq!((declaration.duration_ms, declaration.due()), (4_000, terms(5, 30_000)));

        declaration.update(terms(6, 30_000).unwrap(), terms(5, 30_000));
        assert_eq!((declaration.duration_ms, declaration.due()), (30_000, None));
    }

    #[test]
    fn a_shorter_lease_is_enforced_first_and_lasts_while_its_declaration_may_be_in_transit() {
        let (mut declaration, recorded) = (Declaration::new(30_000), terms(1, 30_000));

        declaration.update(terms(5, 4_000).unwrap(), recorded);
        assert_eq!((declaration.duration_ms, declaration.due()), (4_000, None));
        declaration.mark_enforced();
        assert_eq!(declaration.due(), terms(5, 4_000));

        declaration.update(terms(5, 30_000).unwrap(), recorded);
        assert_eq!(declaration.duration_ms, 4_000);
        declaration.update(terms(6, 30_000).unwrap(), terms(5, 4_000));
        declaration.mark_enforced();
        assert_eq!((declaration.duration_ms, declaration.due()), (4_000, terms(6, 30_000)));
    }
}
