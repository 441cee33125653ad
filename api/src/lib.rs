//! Types shared by all crates: IDs, tokens, access rules, parsers and wire formats. This crate has no I/O,
//! clock or randomness.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod access;
pub mod architecture;
pub mod backups;
pub mod buckets;
pub mod channel;
pub mod cluster_domain;
pub mod daemon;
pub mod durability;
pub mod e2b;
pub mod egress;
pub mod file_link;
pub mod idle;
pub mod ids;
pub mod incidents;
pub mod isolation;
pub mod labels;
pub mod percent;
pub mod permissions;
pub mod preview_host;
pub mod public_address;
pub mod restrictions;
pub mod runner;
pub mod sandbox;
pub mod sandbox_token;
pub mod secrets;
pub mod services;
pub mod termination;
pub mod text;
pub mod tokens;
pub mod trace;
pub mod warning;
pub mod webhooks;
pub mod wire;
