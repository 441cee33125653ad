//! The replica's vote, readable while openraft waits for the disk.

use std::sync::Arc;

use parking_lot::Mutex;

use super::types::{LeaderId, Vote};

/// Changes before the vote is stored, and so before any candidate learns of it. Clones share the same value.
#[derive(Clone, Default)]
pub struct LatestVote(Arc<Mutex<LeaderId>>);

impl LatestVote {
    pub fn set(&self, vote: &Vote) {
        *self.0.lock() = vote.leader_id;
    }

    /// Returns whether the replica has voted for `leader`, and for no later candidate.
    pub fn is_for(&self, leader: LeaderId) -> bool {
        *self.0.lock() == leader
    }
}
