//! Cluster membership: bootstrap, joins, admission and liveness.

pub mod admission;
pub(crate) mod announcement;
pub mod bootstrap;
mod clock_monitor;
pub mod heartbeat;
pub mod joining;
pub mod peers;
pub mod public_certificate;
pub mod reachability;
pub mod removal;
pub mod startup;
pub mod trust;
