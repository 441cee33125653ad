//! The pure state machines. They use only std, serde and `api`, with no clock, randomness or I/O. Commands
//! carry decisions, timestamps and new IDs; `apply` validates them and contains no policy.

pub mod change_log;
pub mod cluster;
pub mod outbox;
#[cfg(test)]
mod purity;
pub mod region;
