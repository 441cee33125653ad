//! The outbound proxy that injects secrets and enforces egress rules on host names and HTTP requests. Programs in a
//! sandbox see only placeholders, which this proxy replaces with the real values.
//!
//! ```text
//!   program ──TLS, signed by the sandbox's CA──▶ Proxy ──TLS, verified──▶ a secret's allowed host
//!           ◀────────── values masked ──────────       ◀──
//!   program ─────────────────── passthrough ────────────────────────────▶ any other host
//! ```
//!
//! [`Proxy::serve`] takes a connection from a sandbox and connects to its original destination. The TLS
//! server name (SNI) decides whether the connection is intercepted. The upstream must present a valid
//! certificate for that name, so a sandbox cannot send a secret to its own server.
//!
//! If the rules allow the address only by name, the server name or each plain request's `Host` must be allowed too,
//! because other sites may share the address. That check does not terminate TLS.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod body;
mod enforcer;
mod local_reply;
mod mask;
mod needles;
mod opening;
mod placeholders;
mod proxy;
mod relay;
mod splice;
mod tls;

use std::fmt;
use std::sync::Arc;

use atoll_api::egress::{EgressEvent, HttpRequest, Ruleset};
use atoll_api::secrets::{HeaderRule, SecretHost};
use atoll_certs::sandbox_authority::SandboxAuthority;
use tokio::sync::watch;

pub use enforcer::Destination;
pub use proxy::Proxy;

/// The sandbox whose connection is served.
pub trait Guest: Send + Sync + 'static {
    /// Returns the CA with which the proxy terminates TLS. A build step has none.
    fn authority(&self) -> Option<Arc<SandboxAuthority>>;
    /// Returns the current secrets. Called for every request, so changes also apply to open connections.
    fn secrets(&self) -> Vec<Secret>;
    /// Subscribes to the egress rules. Changes also apply to open connections.
    fn rules(&self) -> watch::Receiver<Arc<Ruleset>>;
    /// Adds an event to the egress log. Must not block.
    fn record(&self, event: EgressEvent);
}

#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    /// The string that the sandbox sees instead of the value.
    pub placeholder: String,
    pub value: String,
    /// The allowed hosts. If empty, any host with a valid certificate on port 443 is allowed.
    pub hosts: Vec<SecretHost>,
    /// Whether to also substitute the secret in the URI and body, rather than only in headers.
    pub everywhere: bool,
    /// If set, the value goes only into this header, and the placeholder is not replaced.
    pub rule: Option<HeaderRule>,
}

impl Secret {
    /// Wraps a rule that refers to no secret.
    pub fn literal(rule: HeaderRule) -> Secret {
        Secret {
            placeholder: String::new(),
            value: String::new(),
            hosts: Vec::new(),
            everywhere: false,
            rule: Some(rule),
        }
    }

    pub fn allows_host(&self, host: &str, port: u16) -> bool {
        match self.hosts.is_empty() {
            true => port == atoll_api::secrets::HTTPS_PORT,
            false => self.hosts.iter().any(|allowed| allowed.matches(host, port)),
        }
    }

    fn allows_request(&self, host: &str, port: u16, request: &HttpRequest) -> bool {
        match self.hosts.is_empty() {
            true => self.allows_host(host, port),
            false => self.hosts.iter().any(|it| it.matches(host, port) && it.scope.contains(request)),
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret({})", self.placeholder)
    }
}
