//! The lease that allows a node to run sandboxes. The region's leader renews it with each heartbeat.
//!
//! A grant starts when the heartbeat was *sent*, minus the time since the leader last heard from a quorum. A
//! new leader may have been elected since then, and it waits at least [`fenced_after_ms`] before it reassigns any
//! sandboxes.
//!
//! ```text
//!  leased ──no grant for self_fence_after──▶ fenced: sandboxes frozen, connections closed
//!     ▲                                         │ new grant
//!     └── resume the remaining sandboxes ◀── catch up; remove reassigned sandboxes
//! ```

mod terms;

use std::future::Future;
use std::time::Duration;

use atoll_api::ids::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::group::RegionGroup;
use crate::membership::VOTERS_MAX;
use crate::state::region::LeaseTerms;
use terms::Declaration;
pub use terms::fenced_after_ms;

/// Several Raft heartbeats, and a small part of a lease.
const RECENT_QUORUM_MS: u64 = 1_000;

/// Returns the nodes that receive this node's next heartbeat and relay it, possibly including this node.
/// Returns `None` if the region is small enough for every node to send heartbeats to every other.
///
/// While the leader grants leases, it is the only relay. Otherwise all voters are, because one of them is or
/// will be the leader.
pub fn heartbeat_relays(region: &RegionGroup, was_granted: bool) -> Option<Vec<NodeId>> {
    let status = region.status();
    if status.voters.len() + status.learners.len() <= VOTERS_MAX {
        return None;
    }
    let leader = status.leader.filter(|_| was_granted || region.is_leader());
    Some(leader.map_or(status.voters, |leader| vec![leader]))
}

/// The region leader's response to a heartbeat. Other nodes return no grant.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Grant {
    /// Time since the leader last heard from a quorum.
    pub quorum_silent_ms: u64,
}

impl Grant {
    /// Returns `false` if the issuer may have been replaced as the leader.
    pub fn has_recent_quorum(self) -> bool {
        self.quorum_silent_ms < RECENT_QUORUM_MS
    }

    /// Issues a grant if this node is the leader.
    pub fn issue(region: &RegionGroup) -> Option<Grant> {
        let silent = region.quorum_silent_for()?;
        Some(Grant { quorum_silent_ms: u64::try_from(silent.as_millis()).unwrap_or(u64::MAX) })
    }
}

/// Returns whether this node leads the region and may act on missing heartbeats. An isolated leader misses those of all
/// other nodes, and its decisions could reach the next leader when the partition ends.
pub fn leads_with_quorum(region: &RegionGroup) -> bool {
    Grant::issue(region).is_some_and(Grant::has_recent_quorum)
}

/// Tracks the expiry of a node's lease. All times are on a local clock that keeps running while the machine
/// is suspended.
pub struct Grants(Mutex<Lease>);

struct Lease {
    declaration: Declaration,
    starts_at: Duration,
    expires_at: Duration,
}

impl Grants {
    pub fn new(fence_after: Duration) -> Grants {
        let declaration = Declaration::new(fence_after.as_millis() as u64);
        Grants(Mutex::new(Lease { declaration, starts_at: Duration::ZERO, expires_at: Duration::ZERO }))
    }

    pub fn record(&self, grant: Grant, sent_at: Duration) {
        let (mut lease, silent) = (self.0.lock(), Duration::from_millis(grant.quorum_silent_ms));
        let duration = Duration::from_millis(lease.declaration.duration_ms);
        lease.starts_at = lease.starts_at.max(sent_at.saturating_sub(silent));
        lease.expires_at = lease.expires_at.max((sent_at + duration).saturating_sub(silent));
    }

    /// Moves towards the terms in this node's settings. Call this before each renewal, from the same task.
    pub fn update_terms(&self, wanted: LeaseTerms, recorded: Option<LeaseTerms>) {
        let mut lease = self.0.lock();
        lease.declaration.update(wanted, recorded);
        let duration = Duration::from_millis(lease.declaration.duration_ms);
        lease.expires_at = lease.expires_at.min(lease.starts_at + duration);
    }

    /// Records that the runner has accepted a lease since the last [`Grants::update_terms`].
    pub fn mark_enforced(&self) {
        self.0.lock().declaration.mark_enforced();
    }

    /// Returns the terms that this node should propose to its region.
    pub fn undeclared_terms(&self) -> Option<LeaseTerms> {
        self.0.lock().declaration.due()
    }

    /// Returns the remaining lease time, or `None` if the lease has expired.
    pub fn remaining(&self, now: Duration) -> Option<Duration> {
        let expires_at = self.0.lock().expires_at;
        expires_at.checked_sub(now).filter(|remaining| !remaining.is_zero())
    }
}

/// A node that may own sandboxes only while it has a lease.
pub trait LeaseHolder: Sync {
    /// Returns the remaining lease time, or `None` if the lease has expired.
    fn remaining(&self) -> Option<Duration>;

    /// Allows sandboxes to run for `remaining`, even if this process exits. Returns whether they were frozen
    /// since the last extension, or an error if the extension was not delivered.
    fn extend_lease(&self, remaining: Duration) -> impl Future<Output = Result<bool, ()>> + Send;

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
    fn refresh_assignments(&self) -> bool;
}

/// Renews the lease and returns whether the node is now fenced. Call this about every half second.
pub async fn renew(holder: &impl LeaseHolder, was_fenced: bool) -> bool {
    let remaining = holder.remaining();
    let had_expired = holder.extend_lease(remaining.unwrap_or_default()).await.unwrap_or(false);
    if !was_fenced && remaining.is_some() && !had_expired {
        return false;
    }
    if !was_fenced {
        tracing::warn!("lease expired; freezing this node's sandboxes");
        holder.set_fenced(true);
    }
    // The node must catch up to learn which sandboxes it still owns.
    if remaining.is_none() || !holder.catch_up().await || holder.is_down() || !holder.refresh_assignments() {
        return true;
    }
    let Some(remaining) = holder.remaining() else { return true };
    if holder.extend_lease(remaining).await.is_err() {
        return true;
    }
    tracing::info!("lease acquired; this node's sandboxes can run");
    holder.set_fenced(false);
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shorter_terms_also_shorten_the_current_lease() {
        let at = Duration::from_secs;
        let grants = Grants::new(at(30));
        grants.record(Grant { quorum_silent_ms: 0 }, at(100));

        grants.update_terms(LeaseTerms { serial: 1, duration_ms: 4_000, raft_heartbeat_ms: 100 }, None);

        assert_eq!(grants.remaining(at(101)), Some(at(3)));
    }

    #[test]
    fn grant_starts_at_send_time_minus_quorum_silence() {
        let at = Duration::from_secs;
        let grants = Grants::new(at(4));
        assert_eq!(grants.remaining(at(100)), None);

        grants.record(Grant { quorum_silent_ms: 1_000 }, at(98));
        assert_eq!(grants.remaining(at(100)), Some(at(1)));
        // A late response to an older heartbeat does not shorten the lease.
        grants.record(Grant { quorum_silent_ms: 0 }, at(96));
        assert_eq!(grants.remaining(at(100)), Some(at(1)));

        let isolated = Grants::new(at(4));
        isolated.record(Grant { quorum_silent_ms: 4_000 }, at(100));
        assert_eq!(isolated.remaining(at(100)), None);
    }
}
