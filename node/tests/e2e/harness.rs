//! The cluster client and the simulated internet host that the tests share.

pub mod internet;
pub mod small_disk;
pub mod world;
