//! A Model Context Protocol server. Each tool sends a few requests to the REST API or a sandbox's toolbox
//! with the caller's key, so this crate makes no authorization decisions.
//!
//! `server` implements the protocol, `tools` defines the tools, and `cluster` is the HTTP client.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod cluster;
mod server;
mod tools;

pub use cluster::{Cluster, HttpClients, Transport};
pub use server::{router, serve_stdio};
