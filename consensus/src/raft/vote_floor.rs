//! Keeps elections safe while a replica lacks entries that it once had.
//!
//! A leader may have counted the lost entries towards a quorum. Until its log has caught up, the replica therefore
//! votes as if it still had them. It also starts no election, because its log and its membership are outdated.

use std::sync::Arc;

use parking_lot::Mutex;

use super::types::LogId;

/// The last entry that the replica has lost, until it has that entry or a later one. Clones share the same state.
#[derive(Clone, Default)]
pub struct VoteFloor(Arc<Mutex<Option<LogId>>>);

impl VoteFloor {
    pub fn new(last_lost: Option<LogId>) -> VoteFloor {
        VoteFloor(Arc::new(Mutex::new(last_lost)))
    }

    /// Returns the entry that a candidate's log must reach to get this replica's vote.
    pub fn last_lost(&self) -> Option<LogId> {
        *self.0.lock()
    }

    pub fn allows_campaign(&self) -> bool {
        self.last_lost().is_none()
    }

    pub fn clear(&self) {
        *self.0.lock() = None;
    }
}
