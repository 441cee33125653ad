//! The harness that the integration tests of several crates share.

pub mod dev;
pub mod extra_node;
pub mod host_sandboxes;
pub mod isolation;
pub mod manual;
pub mod messages;
pub mod network;
pub mod s3;
mod suite;

pub use suite::{Suite, fixture};
