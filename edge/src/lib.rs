//! The HTTP reverse proxy in front of a node's API and of all sandboxes. This is the only crate that uses
//! Pingora.
//!
//! `server` runs the worker threads, and `listener` accepts connections and terminates TLS. A request then
//! takes one of two paths:
//!
//! - `fast_path` forwards common HTTP/1.1 requests for previews and the API without Pingora.
//! - `pingora_path` serves all other requests: HTTP/2, the toolbox, streamed uploads and unusual headers.
//!
//! Both paths represent a request with the types in `message`, call `policy` to route, authorize and rewrite
//! it, and report it to `telemetry`. A request that is not forwarded ends in a `refusal`, which `local_reply`
//! maps to a status code. `tcp_proxy` forwards TLS connections that do not carry HTTP.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod cluster_domain;
mod fast_path;
mod gateway;
mod listener;
mod local_reply;
mod message;
mod pingora_path;
mod policy;
mod refusal;
mod server;
mod tcp_proxy;
mod telemetry;
mod upstream_tls;

pub use cluster_domain::EdgeDomain;
pub use gateway::ProxyPath;
pub use policy::client_info::TrustedProxies;
pub use policy::cookie::CookieKey;
pub use policy::keys::EdgeKeys;
pub use policy::push_credential::PUSH_CREDENTIAL_PREFIX;
pub use server::{Edge, EdgeConfig, EdgeHandle, EdgeLimits, LocalAddrs, LoginPage};
pub use telemetry::access_log::{Access, AccessLog};
pub use telemetry::audit::{AuditSink, ToolboxCall};
pub use telemetry::metrics::Traffic;
pub use telemetry::span::{ROUTE_HEADER, Traces};
