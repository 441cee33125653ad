//! A leader's record of its contact with each peer. It determines the time since the last quorum, which limits
//! leases, and which peers need a keepalive.
//!
//! openraft handles no message while it waits for the disk. Its heartbeats and responses then stop, as does
//! its own measure of that time. Keepalives bypass openraft, so a slow disk causes no election. They end
//! [`STALL_MAX`] after the peer's last response to an append, so a node whose disk hangs still loses its role.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::types::LeaderId;

/// How long a disk may stall before its node stops counting as a leader or towards a quorum.
pub const STALL_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Contacts {
    /// The leadership that `peers` refers to.
    leader: LeaderId,
    peers: BTreeMap<u64, Contact>,
}

/// All times are those at which the leader sent the request, because the response may have been delayed.
struct Contact {
    appended_at: Instant,
    /// The last append or keepalive that the peer accepted.
    accepted_at: Instant,
    has_keepalive_in_flight: bool,
}

impl Contacts {
    /// Records that the peer has accepted `leader` in its response to an append.
    pub fn record_append(&mut self, leader: LeaderId, peer: u64, sent_at: Instant) {
        if leader > self.leader {
            *self = Contacts { leader, peers: BTreeMap::new() };
        }
        if leader == self.leader {
            let first =
                Contact { appended_at: sent_at, accepted_at: sent_at, has_keepalive_in_flight: false };
            let contact = self.peers.entry(peer).or_insert(first);
            contact.appended_at = contact.appended_at.max(sent_at);
            contact.accepted_at = contact.accepted_at.max(sent_at);
        }
    }

    /// Returns whether the peer needs a keepalive, because it has been silent for longer than `interval`. If so, the
    /// caller must send one and then call [`Contacts::finish_keepalive`].
    pub fn begin_keepalive(&mut self, leader: LeaderId, peer: u64, interval: Duration, now: Instant) -> bool {
        let Some(contact) = self.contact_mut(leader, peer) else { return false };
        let is_due = !contact.has_keepalive_in_flight
            && now - contact.accepted_at > interval
            && now - contact.appended_at < STALL_MAX;
        contact.has_keepalive_in_flight |= is_due;
        is_due
    }

    /// `accepted_at` is the time at which the keepalive was sent, if the peer accepted it.
    pub fn finish_keepalive(&mut self, leader: LeaderId, peer: u64, accepted_at: Option<Instant>) {
        if let Some(contact) = self.contact_mut(leader, peer) {
            contact.has_keepalive_in_flight = false;
            contact.accepted_at = accepted_at.map_or(contact.accepted_at, |at| at.max(contact.accepted_at));
        }
    }

    /// Returns the last time at which a majority of every voter set is known to have followed `leader`.
    pub fn quorum_at(&self, leader: LeaderId, voter_sets: &[BTreeSet<u64>], now: Instant) -> Option<Instant> {
        let accepted_at = |voter: &u64| match leader.voted_for() == Some(*voter) {
            true => Some(now),
            false => {
                self.peers.get(voter).filter(|_| leader == self.leader).map(|contact| contact.accepted_at)
            }
        };
        let majority_at = |voters: &BTreeSet<u64>| {
            let mut times: Vec<Option<Instant>> = voters.iter().map(accepted_at).collect();
            times.sort_unstable();
            *times.iter().rev().nth(voters.len() / 2)?
        };
        voter_sets.iter().map(majority_at).min().flatten()
    }

    fn contact_mut(&mut self, leader: LeaderId, peer: u64) -> Option<&mut Contact> {
        self.peers.get_mut(&peer).filter(|_| leader == self.leader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(200);

    #[test]
    fn a_quorum_needs_a_majority_of_every_voter_set_in_the_current_term() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let (earlier, leader) = (LeaderId::new(1, 1), LeaderId::new(3, 1));
        let (old, new) = (BTreeSet::from([1, 2, 3]), BTreeSet::from([3, 4, 5]));
        let mut contacts = Contacts::default();
        contacts.record_append(earlier, 2, at(0));
        assert_eq!(contacts.quorum_at(leader, &[BTreeSet::from([1])], at(50)), Some(at(50)));
        assert_eq!(contacts.quorum_at(leader, std::slice::from_ref(&old), at(50)), None);

        for (peer, sent_ms) in [(2, 30), (3, 20), (3, 5)] {
            contacts.record_append(leader, peer, at(sent_ms));
        }
        contacts.record_append(earlier, 4, at(40));
        assert_eq!(contacts.quorum_at(leader, std::slice::from_ref(&old), at(50)), Some(at(30)));
        let joint = [old, new];
        assert_eq!(contacts.quorum_at(leader, &joint, at(50)), None);

        contacts.record_append(leader, 5, at(10));
        assert_eq!(contacts.quorum_at(leader, &joint, at(50)), Some(at(10)));
    }

    #[test]
    fn keepalives_go_to_silent_peers_one_at_a_time_until_the_stall_limit() {
        let (start, leader) = (Instant::now(), LeaderId::new(1, 1));
        let mut contacts = Contacts::default();
        assert!(!contacts.begin_keepalive(leader, 2, INTERVAL, start), "the peer has never responded");
        contacts.record_append(leader, 2, start);
        assert!(!contacts.begin_keepalive(leader, 2, INTERVAL, start + INTERVAL));

        let sent_at = start + INTERVAL * 2;
        assert!(contacts.begin_keepalive(leader, 2, INTERVAL, sent_at));
        assert!(!contacts.begin_keepalive(leader, 2, INTERVAL, sent_at + INTERVAL * 2));
        contacts.finish_keepalive(leader, 2, Some(sent_at));

        assert_eq!(contacts.quorum_at(leader, &[BTreeSet::from([1, 2])], start + STALL_MAX), Some(sent_at));
        assert!(!contacts.begin_keepalive(leader, 2, INTERVAL, start + STALL_MAX));
    }
}
