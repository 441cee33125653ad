//! A node's two processes: their users, their parent, signals and systemd notifications.
//!
//! `runner` is the process that runs as root.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod low_ports;
pub mod oom_score;
pub mod parent;
pub mod priority;
pub mod privileges;
mod program_pages;
pub mod runner;
pub mod runtimes;
pub mod service_manager;
pub mod shutdown;

pub use atoll_portable::signals;
