//! The two processes of a node: their users, their reports to systemd, and how they end. `runner` runs as root.

pub mod account;
#[cfg(feature = "jemalloc")]
pub mod allocator;
pub mod memory;
pub mod parent;
pub mod privileges;
pub mod runner;
pub mod runtimes;
pub mod service_manager;
pub mod signals;
