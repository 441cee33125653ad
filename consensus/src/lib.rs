//! The cluster's replicated state: pure state machines, the openraft adapter that replicates them, and the
//! leader's scheduling policies.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod architecture;
pub mod capture;
pub mod clock;
pub mod consensus;
mod controllers;
pub mod create;
pub mod disk;
pub mod expiry;
pub mod group;
pub mod lease;
pub mod membership;
pub mod moves;
pub mod place;
pub mod plan;
mod proposer;
pub mod queue;
mod raft;
pub mod replicated;
pub mod rpc;
mod sessions;
pub mod shutdown;
#[cfg(feature = "simulation")]
pub mod simulation;
pub mod state;
pub mod version;
pub mod warm;

pub use consensus::{Compaction, Consensus, ConsensusConfig, Timings};
pub use group::{ClusterGroup, Group, GroupError, GroupStatus, RegionGroup};
pub use raft::seed_this_thread;
pub use raft::{Offline, StoredReplica};
pub use replicated::Replicated;
