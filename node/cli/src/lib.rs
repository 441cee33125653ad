//! The command line of `atoll`: its arguments, and every command that does not run a node or a runner.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod args;
pub mod backup_file;
mod client;
pub mod commands;
pub mod dispatch;
pub mod host;
mod input;
mod interrupt;
pub mod output;
mod progress;
mod terminal;
mod views;
