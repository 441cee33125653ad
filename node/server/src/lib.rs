//! Assembles a running node from the other crates: startup and shutdown, peer streams, metrics and the access log.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod access_log;
mod acme;
mod backups;
pub mod boot;
mod domain;
mod local_root;
mod mcp;
mod metrics;
mod streams;
mod traced;
mod waking;
