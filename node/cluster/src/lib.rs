//! The controllers that keep a cluster running.
//!
//! - `membership`: bootstrap, joins, certificates and heartbeats.
//! - `routing`: resolves an id or a token to a connection into a sandbox.
//! - `domain`: the health and addresses of the nodes behind the cluster's domain.
//! - `leader`: the loops that run on the leader of a Raft group.
//! - `owner`: the loops that manage this node's sandboxes.
//! - `settings`: the cluster-wide settings as they apply to this node.
//! - `audit`, `mail`: the audit log and invitation emails.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod audit;
pub mod context;
pub mod domain;
pub mod leader;
pub mod mail;
pub mod membership;
pub mod owner;
pub mod routing;
pub mod settings;
pub mod termination;
mod ticker;
