//! The control plane: executes operations in this region, or forwards them to a node of the right region.
//!
//! The APIs change the replicated state only through this crate, which they call through `atoll_ops::Control`.
//!
//! ```text
//! API ─▶ ControlPlane ─┬─ this region ──▶ propose, then wait for the owner's report
//!                      ├─ other region ─▶ Forward stream ─▶ the control plane there
//!                      └─ cluster-wide ─▶ propose to the cluster's Raft group
//! ```

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod caller_key;
mod catalogue;
mod cluster;
mod execute;
pub mod forward;
mod listing;
mod organizations;
pub mod plane;
mod records;
mod region;
mod requirements;
mod route;
mod sandboxes;
mod stable_target;
mod volumes;
mod webhooks;

pub use sandboxes::telemetry::Telemetry;

pub use cluster::backup_directory::DirectoryFault;
