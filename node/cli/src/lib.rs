//! The command line of `atoll`: its arguments, and every command that does not run a node or a runner.
//!
//! Without the feature `node`, this is the client-only CLI, which has no Linux-only dependencies.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]
#![cfg_attr(not(feature = "node"), allow(dead_code, reason = "the full build detects unused code"))]

pub mod args;
#[cfg(feature = "node")]
pub mod backup_file;
mod client;
pub mod commands;
pub mod dispatch;
#[cfg(feature = "node")]
mod helm_agent;
#[cfg(feature = "node")]
pub mod host;
mod input;
mod interrupt;
pub mod output;
mod progress;
mod terminal;
mod views;
