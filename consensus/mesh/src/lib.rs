//! All communication between nodes: a QUIC endpoint with mutual TLS, typed streams, and the traits that the
//! edge and the SSH gateway use.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod dial;
pub mod dial_back;
pub mod early_tunnel;
pub mod link;
pub mod relay;
pub mod stream;
pub mod tunnel;

pub mod endpoint;
pub mod join;
pub mod memory;
#[cfg(any(test, feature = "sim"))]
pub mod sim;

mod quic;
