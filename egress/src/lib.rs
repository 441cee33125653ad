//! The way out of a sandbox that has secrets. Its programs know placeholders only; the values are put in here.
//!
//! ```text
//!   program ──TLS, signed by the sandbox's own authority──▶ Proxy ──TLS, verified──▶ the host of a secret
//!            ◀──────────────── values masked ─────────────        ◀──
//!   program ───────────────── bytes, untouched ────────────────────────────────────▶ any other host
//! ```
//!
//! [`Proxy::serve`] takes one connection that a sandbox has opened, and connects to where the sandbox wanted to go. The name
//! that the client gives in TLS decides whether the connection is opened here. The real host has to prove that name, so a
//! sandbox cannot have a value sent to a server of its own.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod answer;
mod body;
mod client_hello;
mod mask;
mod needles;
mod placeholders;
mod proxy;
mod relay;
mod tls;

use std::fmt;
use std::sync::Arc;

use atoll_api::secrets::SecretHost;
use atoll_certs::sandbox_authority::SandboxAuthority;

pub use proxy::Proxy;

/// The sandbox whose connection is served.
pub trait Guest: Send + Sync + 'static {
    fn authority(&self) -> Arc<SandboxAuthority>;
    /// As they are now: asked again for every request, so that a change holds for connections that are open.
    fn secrets(&self) -> Vec<Secret>;
}

#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    /// What the sandbox knows of it.
    pub placeholder: String,
    pub value: String,
    /// Empty: any host that can prove its name, on port 443.
    pub hosts: Vec<SecretHost>,
    /// Also put into the query and the body of requests, not only into headers.
    pub everywhere: bool,
}

impl Secret {
    pub fn may_go_to(&self, host: &str, port: u16) -> bool {
        match self.hosts.is_empty() {
            true => port == atoll_api::secrets::HTTPS_PORT,
            false => self.hosts.iter().any(|allowed| allowed.matches(host, port)),
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({})", self.placeholder)
    }
}
