//! The cluster client and the simulated internet host that the tests share.

pub mod internet;
pub mod world;
