//! The openraft adapter. No openraft types are used outside this module.

mod candidacy;
mod growth;
mod log;
mod machine;
mod network;
mod offline;
mod overlap;
mod replica;
mod runtime;
mod tail;
mod types;

#[cfg(test)]
mod suite_test;

pub use machine::{Machine, Witness, decodes};
pub use offline::{Offline, Remains};
pub use replica::{NotDecided, Replica, ReplicaSetup, View};
pub use runtime::{random, seed_this_thread};
pub use types::{Batch, Proposal};
