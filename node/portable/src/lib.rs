//! The clock, private files and signals. The client-only CLI uses this crate, so it must not depend on Linux.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod clock;
pub mod files;
pub mod signals;
