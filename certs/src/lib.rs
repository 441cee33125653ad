//! The cluster CA, node identities, join tokens and encryption. This crate does no network I/O, and callers
//! pass in the current time.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

pub mod ca;
pub mod crypto_provider;
pub mod identity;
pub mod join_token;
pub mod seal;
pub mod sealed_file;
pub mod ssh_host_key;

pub mod public_tls;
pub mod sandbox_authority;
pub mod system_roots;
pub mod tls;

mod pem;
#[cfg_attr(windows, path = "private_file_windows.rs")]
mod private_file;
