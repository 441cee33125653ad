//! The authoritative DNS server for the cluster's domain. It knows nothing about Raft or the mesh: the node passes it
//! a [`Zone`] whenever the cluster's health changes.
//!
//! - `zone` decides which records a name has.
//! - `respond` turns a query's bytes into a response's bytes.
//! - `budget` limits UDP amplification.
//! - `server` runs the UDP and TCP loops.
//! - [`delegation`] checks the parent zone's records. It is the only module that sends queries.
//!
//! Hickory encodes and decodes the messages. The loops are in this crate, so that they can enforce its limits.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod budget;
pub mod delegation;
mod respond;
mod server;
#[cfg(test)]
mod tests;
mod zone;

pub use server::DnsServer;
pub use zone::{HealthyNode, NameServer, Zone};
