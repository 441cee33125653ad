//! Runs a [`Runtime`] in another process. `atoll node` uses the [`RemoteRuntime`] client, and `atoll runner`
//! runs [`serve`].
//!
//! ```text
//!   node (unprivileged)                                        runner (root)
//!   RemoteRuntime ── one Unix connection per call ──▶ check UID ──▶ Runtime
//!                 ── request: frame [+ files]      ──▶
//!                 ◀── reply: frame [+ socket | pipe] ──
//! ```
//!
//! A frame is length-prefixed MessagePack with named fields, and fields are only ever added. Blobs, sandbox
//! connections and layer pipes are passed as file descriptors. Closing the connection cancels the call.

mod address;
mod client;
mod frames;
mod layer;
mod lease;
mod server;
mod wire;

pub use address::{bind, connect};
pub use client::{RemoteConfig, RemoteRuntime};
pub use server::{ServeConfig, serve};

#[cfg(doc)]
use crate::runtime::Runtime;
