//! The SSH gateway. It accepts connections with russh and reaches sandboxes through
//! [`Dial`](atoll_mesh::dial::Dial). The user name is a token that identifies the sandbox.
//!
//! ```text
//! ssh -p 2222 <token>@any-node
//!   session channel ── shell, exec, sftp ─▶ Target::Daemon, frames of atoll_api::channel
//!   direct-tcpip ──┬── localhost:port ────▶ Target::Port(port), plain bytes
//!                  └── another host ──────▶ Target::Daemon, a Connect program
//!   direct-streamlocal ── a socket ───────▶ Target::Daemon, a ConnectUnix program
//!   tcpip-forward, streamlocal-forward, agent ◀── Target::Daemon, a Listen program (see `reverse`)
//! ```
//!
//! A channel's window is replenished only as the upstream consumes its input. Each channel therefore buffers
//! at most one window, and a stalled channel never blocks the others.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod abortable_stream;
mod access;
mod admission;
mod certificate;
mod config;
mod dial_queue;
mod forward;
mod host_key;
mod input;
mod memory;
mod pending_channels;
mod program;
mod refusal;
mod reverse;
mod server;
mod session;
mod window;

pub use certificate::normalize_ca_key;
pub use config::{SshConfig, SshLimits};
pub use host_key::HostKey;
pub use server::{SshHandle, SshServer};
