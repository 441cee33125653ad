//! The lease that allows a node to run sandboxes. The region's leader renews it with each heartbeat.
//!
//! A grant starts when the heartbeat was *sent*, minus the time since the leader last heard from a quorum. A
//! new leader may have been elected since then, and it waits `node_down_after_ms` before it reassigns any
//! sandboxes.
//!
//! ```text
//!  leased ──no grant for self_fence_after──▶ fenced: sandboxes frozen, connections closed
//!     ▲                                         │ new grant
//!     └── resume the remaining sandboxes ◀── catch up; remove reassigned sandboxes
//! ```

use std::future::Future;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::group::RegionGroup;

/// The region leader's response to a heartbeat. Other nodes return no grant.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Grant {
    /// Time since the leader last heard from a quorum.
    pub quorum_silent_ms: u64,
}

impl Grant {
    /// Issues a grant if this node is the leader.
    pub fn now(region: &RegionGroup) -> Option<Grant> {
        let silent = region.quorum_silent_for()?;
        Some(Grant { quorum_silent_ms: u64::try_from(silent.as_millis()).unwrap_or(u64::MAX) })
    }
}

/// Tracks the expiry of a node's lease. All times are on a local clock that keeps running while the machine
/// is suspended.
pub struct Grants {
    fence_after: Duration,
    until: Mutex<Duration>,
}

impl Grants {
    pub fn new(fence_after: Duration) -> Grants {
        Grants { fence_after, until: Mutex::default() }
    }

    pub fn take(&self, grant: Grant, sent_at: Duration) {
        let until =
            (sent_at + self.fence_after).saturating_sub(Duration::from_millis(grant.quorum_silent_ms));
        let mut known = self.until.lock().unwrap_or_else(PoisonError::into_inner);
        *known = until.max(*known);
    }

    /// Returns the remaining lease time, or `None` if the lease has expired.
    pub fn left(&self, now: Duration) -> Option<Duration> {
        let until = *self.until.lock().unwrap_or_else(PoisonError::into_inner);
        until.checked_sub(now).filter(|left| !left.is_zero())
    }
}

/// A node that may own sandboxes only while it has a lease.
pub trait Tenant: Sync {
    /// Returns the remaining lease time, or `None` if the lease has expired.
    fn left(&self) -> Option<Duration>;

    /// Allows sandboxes to run for `remaining`, even if this process exits. Returns whether they were frozen
    /// since the last extension, or an error if the extension was not delivered.
    fn lease(&self, left: Duration) -> impl Future<Output = Result<bool, ()>> + Send;

    /// Sets the fenced state. A fenced node neither serves nor changes sandboxes. Once unfenced, it resumes
    /// those assigned to it.
    fn set_fenced(&self, fenced: bool);

    /// Waits until the replica has applied everything committed before this call. Returns `false` if that
    /// cannot be confirmed.
    fn catch_up(&self) -> impl Future<Output = bool> + Send;

    /// Returns whether the region has marked this node down, and may be reassigning its sandboxes.
    fn is_down(&self) -> bool;

    /// Reloads this node's sandbox assignments from the replica. Returns `false` if they are not available
    /// yet.
    fn take_list(&self) -> bool;
}

/// Renews the lease and returns whether the node is now fenced. Call this about every half second.
pub async fn renew(tenant: &impl Tenant, was_fenced: bool) -> bool {
    let left = tenant.left();
    let had_ended = tenant.lease(left.unwrap_or_default()).await.unwrap_or(false);
    if !was_fenced && left.is_some() && !had_ended {
        return false;
    }
    if !was_fenced {
        tracing::warn!("lease expired; freezing this node's sandboxes");
        tenant.set_fenced(true);
    }
    // The node must catch up to learn which sandboxes it still owns.
    if left.is_none() || !tenant.catch_up().await || tenant.is_down() || !tenant.take_list() {
        return true;
    }
    let Some(left) = tenant.left() else { return true };
    if tenant.lease(left).await.is_err() {
        return true;
    }
    tracing::info!("lease acquired; this node's sandboxes can run");
    tenant.set_fenced(false);
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_counts_from_the_question_and_from_the_leaders_last_quorum() {
        let at = Duration::from_secs;
        let grants = Grants::new(at(4));
        assert_eq!(grants.left(at(100)), None);

        grants.take(Grant { quorum_silent_ms: 1_000 }, at(98));
        assert_eq!(grants.left(at(100)), Some(at(1)));
        // A late response to an older heartbeat does not shorten the lease.
        grants.take(Grant { quorum_silent_ms: 0 }, at(96));
        assert_eq!(grants.left(at(100)), Some(at(1)));

        let isolated = Grants::new(at(4));
        isolated.take(Grant { quorum_silent_ms: 4_000 }, at(100));
        assert_eq!(isolated.left(at(100)), None);
    }
}
