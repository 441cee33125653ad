//! Client sessions, which deduplicate retried proposals so that each is applied exactly once.
//!
//! A proposer numbers its commands and includes the lowest number that it is still waiting for. Outcomes from
//! that number on are kept in the replicated state, so all replicas handle a duplicate in the same way.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Maximum sessions retained. Far more than the number of concurrent proposers.
const SESSIONS_MAX: usize = 4096;

/// Uniquely identifies a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposalId {
    /// Chosen at random whenever the process starts.
    #[serde(rename = "run")]
    pub session_id: u64,
    pub number: u64,
    /// The proposer no longer waits for any proposal below this number.
    pub done_below: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sessions {
    #[serde(rename = "by_run")]
    by_id: BTreeMap<u64, Session>,
    /// A logical clock for LRU eviction.
    uses: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Session {
    used: u64,
    done_below: u64,
    outcomes: BTreeMap<u64, Bytes>,
}

/// Bytes that serialize as a binary string instead of a list of numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Bytes(pub Vec<u8>);

#[derive(Debug, PartialEq, Eq)]
pub enum ProposalStatus {
    New,
    /// The proposal was already applied, with this outcome.
    Duplicate(Bytes),
    /// A late duplicate that the proposer no longer waits for. It must not be applied.
    Expired,
}

impl Sessions {
    pub fn look_up(&mut self, id: &ProposalId) -> ProposalStatus {
        self.uses += 1;
        if !self.by_id.contains_key(&id.session_id) {
            self.evict_lru();
        }
        let session = self.by_id.entry(id.session_id).or_default();
        session.used = self.uses;
        if id.number < session.done_below {
            return ProposalStatus::Expired;
        }
        if id.done_below > session.done_below {
            session.done_below = id.done_below;
            session.outcomes = session.outcomes.split_off(&id.done_below);
        }
        session.outcomes.get(&id.number).cloned().map_or(ProposalStatus::New, ProposalStatus::Duplicate)
    }

    /// Returns the outcome of an applied proposal, if it is still retained.
    pub fn outcome(&self, id: &ProposalId) -> Option<&Bytes> {
        self.by_id.get(&id.session_id)?.outcomes.get(&id.number)
    }

    pub fn record(&mut self, id: &ProposalId, outcome: Bytes) {
        if let Some(session) = self.by_id.get_mut(&id.session_id) {
            session.outcomes.insert(id.number, outcome);
        }
    }

    fn evict_lru(&mut self) {
        while self.by_id.len() >= SESSIONS_MAX {
            let Some(oldest) =
                self.by_id.iter().min_by_key(|(_, session)| session.used).map(|(session_id, _)| *session_id)
            else {
                return;
            };
            self.by_id.remove(&oldest);
        }
    }
}

impl Serialize for Bytes {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        struct Visitor;
        impl<'de> serde::de::Visitor<'de> for Visitor {
            type Value = Bytes;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Bytes, E> {
                Ok(Bytes(bytes.to_vec()))
            }

            fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Bytes, E> {
                Ok(Bytes(bytes))
            }
        }
        deserializer.deserialize_byte_buf(Visitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(session_id: u64, number: u64, done_below: u64) -> ProposalId {
        ProposalId { session_id, number, done_below }
    }

    fn sessions_with(ids: &[ProposalId]) -> Sessions {
        let mut sessions = Sessions::default();
        for id in ids {
            assert_eq!(sessions.look_up(id), ProposalStatus::New);
            sessions.record(id, Bytes(vec![id.number as u8]));
        }
        sessions
    }

    #[test]
    fn duplicate_returns_first_outcome() {
        let mut sessions = sessions_with(&[id(1, 5, 5)]);

        assert_eq!(sessions.look_up(&id(1, 5, 5)), ProposalStatus::Duplicate(Bytes(vec![5])));
    }

    #[test]
    fn expired_duplicate_is_not_applied() {
        let mut sessions = sessions_with(&[id(1, 5, 5), id(1, 6, 6)]);

        assert_eq!(sessions.look_up(&id(1, 5, 5)), ProposalStatus::Expired);
    }

    #[test]
    fn acknowledged_outcomes_are_dropped() {
        let mut sessions = sessions_with(&[id(1, 1, 1), id(1, 2, 1), id(1, 3, 1)]);

        sessions.look_up(&id(1, 4, 3));

        assert_eq!(sessions.by_id[&1].outcomes.keys().collect::<Vec<_>>(), [&3]);
    }

    #[test]
    fn least_recently_used_session_is_evicted() {
        let ids: Vec<ProposalId> = (0..SESSIONS_MAX as u64).map(|session_id| id(session_id, 0, 0)).collect();
        let mut sessions = sessions_with(&ids);
        sessions.look_up(&id(0, 0, 0));

        sessions.look_up(&id(u64::MAX, 0, 0));

        assert_eq!(sessions.by_id.len(), SESSIONS_MAX);
        assert!(sessions.by_id.contains_key(&0));
        assert!(!sessions.by_id.contains_key(&1));
    }
}
