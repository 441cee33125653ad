//! Keeps elections safe while a replica lacks entries that it once had.
//!
//! A leader may have counted the lost entries towards a quorum. Until its log has caught up, the replica therefore
//! votes as if it still had them. It also starts no election, because its log and its membership are outdated.
//!
//! A replica whose disk was rolled back does not know what it had. It treats every committed entry that it lacks as
//! lost. That costs no availability, because a candidate without those entries must not win in any case.

use std::sync::Arc;

use parking_lot::Mutex;

use super::types::LogId;

/// The last entry that the replica has lost, until it has that entry or a later one. Clones share the same state.
#[derive(Clone, Default)]
pub struct VoteFloor(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    floor: Option<LogId>,
    /// The highest entry written. Truncation need not lower it, because it never removes a committed entry.
    reached: Option<LogId>,
}

impl VoteFloor {
    pub fn new(last_lost: Option<LogId>, last_kept: Option<LogId>) -> VoteFloor {
        VoteFloor(Arc::new(Mutex::new(State { floor: last_lost, reached: last_kept })))
    }

    /// Returns the entry that a candidate's log must reach to get this replica's vote.
    pub fn last_lost(&self) -> Option<LogId> {
        let state = self.0.lock();
        state.floor.filter(|_| state.floor > state.reached)
    }

    pub fn allows_campaign(&self) -> bool {
        self.last_lost().is_none()
    }

    /// Raises the floor to a committed entry. Returns whether that puts the replica below a floor, when it was not before.
    pub fn raise(&self, committed: LogId) -> bool {
        let mut state = self.0.lock();
        let was_below = state.floor > state.reached;
        state.floor = state.floor.max(Some(committed));
        !was_below && state.floor > state.reached
    }

    /// Records that the replica has every entry up to `last`.
    pub fn advance(&self, last: Option<LogId>) {
        let mut state = self.0.lock();
        state.reached = state.reached.max(last);
    }
}
