//! The HTTP door: takes requests with Pingora and connects to sandboxes by `Dial`. The only crate that uses Pingora.
//!
//! A request (`message`, `fields`) is checked (`head`), routed by host and path (`route`, `target`), authorized (`admission`, with
//! `credentials` and `cookie`), connected (`resolve`) and forwarded with the headers that its receiver may see
//! (`headers`, `cors`, `destination`). `reply` turns refusals into responses and is the only file that maps them to status codes.
//! `server` listens, `places` limits connections and `budget` the requests of HTTP/2, `accepted` finds the protocol, and `connection` takes requests: `forward` carries out the simple ones, and Pingora the others, by calling `proxy`.
//! `tcp` carries what is no HTTP.
//! `info` is what a request leaves behind in the log, the counters and an operator's collector (`span`); `ledger` notes who changes what,
//! and `access_log` every request.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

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

pub use policy::client_info::TrustedProxies;
pub use policy::cookie::CookieKey;
pub use policy::keys::EdgeKeys;
pub use server::{Edge, EdgeConfig, EdgeHandle, EdgeLimits, LocalAddrs};
pub use telemetry::access_log::{Access, AccessLog};
pub use telemetry::audit::{Ledger, ToolboxCall};
pub use telemetry::metrics::Traffic;
pub use telemetry::span::{ROUTE_HEADER, Traces};
