//! The openraft adapter. No openraft types are used outside this module.

mod contact;
mod election;
mod growth;
mod latest_vote;
mod learner_delay;
mod log;
mod machine;
mod network;
mod offline;
mod pacer;
mod parallel_sync;
mod pre_vote;
mod replica;
mod runtime;
mod saved_snapshot;
mod tail;
mod types;
mod vote_floor;

#[cfg(test)]
mod suite_test;

pub use contact::STALL_MAX;
pub use machine::{Machine, OutcomeSource, decodes};
pub use offline::{Offline, StoredReplica};
pub use replica::{Replica, ReplicaError, ReplicaSetup, View};
pub use runtime::{random, seed_this_thread};
pub use types::{Batch, Proposal};
