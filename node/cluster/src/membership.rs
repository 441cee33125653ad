//! The nodes of a cluster: bootstrapping and joining it, who is admitted, and who is alive.

pub mod admission;
pub mod bootstrap;
pub mod heartbeat;
pub mod joining;
pub mod peers;
pub mod public_certificate;
pub mod trust;
