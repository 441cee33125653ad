//! Building blocks that all of the node's crates use: configuration, the clock, private files, the cluster secret
//! and trace export.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod account;
pub mod backup_job;
pub mod body_limit;
pub mod config;
pub mod local_access;
pub mod log_line;
pub mod secrets;
pub mod tenant_pool;
pub mod traces;

pub use atoll_portable::{clock, files};
