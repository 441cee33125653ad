//! The SSH door: russh in, a [`Dial`](atoll_mesh::dial::Dial) out. The user name is the token, and the token is the sandbox.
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
//! Bytes that a client sends are held until the far side takes them, and only then is it allowed to send more;
//! so a channel costs at most one window of memory, and a stuck one never stops its neighbours.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod access;
mod admission;
mod certificate;
mod config;
mod cut;
mod daemon_channel;
mod forward;
mod frames;
mod host_key;
mod input;
mod memory;
mod openings;
mod program;
mod refusal;
mod reverse;
mod server;
mod session;

pub use certificate::authority;
pub use config::{SshConfig, SshLimits};
pub use host_key::HostKey;
pub use server::{SshHandle, SshServer};
