//! Until when a node may own sandboxes, as its region's leader grants it with each heartbeat, and how it goes on when that was over.
//!
//! A grant counts from when the heartbeat was *sent*, and back to when a quorum last answered the leader: from then on, others may have
//! elected a new one, which waits `node_down_after_ms` before it gives anybody's sandboxes away.
//!
//! ```text
//!  leased ──no grant for self_fence_after──▶ fenced: everything is frozen, connections are cut
//!     ▲                                         │ a grant again
//!     └── what is still this node's own goes on ◀── read the region anew: the rest is removed
//! ```

use std::future::Future;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::group::RegionGroup;

/// What the region's leader answers to a heartbeat. Others answer nothing.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Grant {
    /// For how long no quorum has answered the leader.
    pub quorum_silent_ms: u64,
}

impl Grant {
    /// `None` unless this node leads.
    pub fn now(region: &RegionGroup) -> Option<Grant> {
        let silent = region.quorum_silent_for()?;
        Some(Grant { quorum_silent_ms: u64::try_from(silent.as_millis()).unwrap_or(u64::MAX) })
    }
}

/// The grants of one node. All times are on a clock of its own that also runs while the machine sleeps.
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

    /// `None` if it is over.
    pub fn left(&self, now: Duration) -> Option<Duration> {
        let until = *self.until.lock().unwrap_or_else(PoisonError::into_inner);
        until.checked_sub(now).filter(|left| !left.is_zero())
    }
}

/// A node that may own sandboxes only while it has a lease.
pub trait Tenant: Sync {
    /// Of what the region's leader has granted. `None`: it is over.
    fn left(&self) -> Option<Duration>;

    /// Lets sandboxes run for this long, whatever becomes of this process. Returns whether they were frozen since the last lease; an error if
    /// nobody was told.
    fn lease(&self, left: Duration) -> impl Future<Output = Result<bool, ()>> + Send;

    /// Fenced, it serves no sandbox and leaves all as they are. Afterwards it resumes those of its list.
    fn set_fenced(&self, fenced: bool);

    /// Waits until the replica has all that was decided before this call. `false`: it cannot be known.
    fn catch_up(&self) -> impl Future<Output = bool> + Send;

    /// Whether the region takes this node for dead, and may be giving its sandboxes away.
    fn is_down(&self) -> bool;

    /// Takes the list of its sandboxes from the replica. `false`: there is none yet.
    fn take_list(&self) -> bool;
}

/// To be called every half second or so. Returns whether the node is fenced from now on.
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
    // Only after this is it known which sandboxes are still this node's own.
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
        // The answer to an older question came later.
        grants.take(Grant { quorum_silent_ms: 0 }, at(96));
        assert_eq!(grants.left(at(100)), Some(at(1)));

        let isolated = Grants::new(at(4));
        isolated.take(Grant { quorum_silent_ms: 4_000 }, at(100));
        assert_eq!(isolated.left(at(100)), None);
    }
}
