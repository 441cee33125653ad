//! The HTTP door: takes requests with Pingora and connects to sandboxes by `Dial`. The only crate that uses Pingora.
//!
//! A request (`message`, `fields`) is checked (`head`), routed by host and path (`route`, `target`), authorized (`admission`, with
//! `credentials` and `cookie`), connected (`receive`) and forwarded with the headers that its receiver may see
//! (`headers`, `cors`, `destination`). `answer` turns refusals into responses and is the only file that maps them to status codes.
//! `server` listens, `places` limits connections and `budget` the requests of HTTP/2, `accepted` finds the protocol, and `connection` takes requests: `forward` carries out the simple ones, and Pingora the others, by calling `proxy`.
//! `tcp` carries what is no HTTP.
//! `visit` is what a request leaves behind in the log, the counters and an operator's collector (`span`); `ledger` notes who changes what,
//! and `access_log` every request.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod fields;
mod head;
mod message;
mod target;

mod route;
mod warning;

mod admission;
mod api;
mod approach;
mod budget;
mod cookie;
mod credentials;
mod file_link;
mod keys;
mod login;
mod places;
mod shares;
mod unsent;

mod cors;
mod destination;
mod headers;
mod page;
mod redirect;

mod answer;
mod refusal;

mod accepted;
mod access_log;
mod connection;
mod forward;
mod head_clock;
mod ledger;
mod of_connection;
mod proxy;
mod receive;
mod span;
mod tcp;
mod upstream;
mod visit;

mod listen;
mod server;
mod traffic;

pub use access_log::{Access, AccessLog};
pub use approach::TrustedProxies;
pub use cookie::CookieKey;
pub use keys::EdgeKeys;
pub use ledger::{Ledger, ToolboxCall};
pub use server::{Edge, EdgeConfig, EdgeHandle, EdgeLimits, LocalAddrs};
pub use span::{ROUTE_HEADER, Traces};
pub use traffic::Traffic;
