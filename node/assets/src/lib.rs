//! The files that the `atoll` binary carries: the sandbox daemon, the dashboard and the manual.
//!
//! Only the binary crate (`atoll-node`) may depend on this crate. It passes the daemon and the routers to the
//! libraries as values, so a change in `docs/` or `node/dashboard/` recompiles none of them.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod daemon;
pub mod dashboard;
mod file;
pub mod manual;

pub use daemon::daemon;
