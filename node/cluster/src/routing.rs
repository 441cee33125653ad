//! Connects to a sandbox by ID or token. The dialer reaches a local sandbox through `local` and the runner,
//! and a remote sandbox through one tunnel to its owner.

pub mod activity;
mod daemon_tunnel;
pub mod dialer;
pub mod directory;
pub mod forward;
mod gated_stream;
mod hedge;
pub mod key_uses;
pub mod local;
pub mod local_keys;
pub mod logins;
mod placement_status;
pub mod region_links;
pub mod revocations;
pub mod tunnel;
mod watches;
