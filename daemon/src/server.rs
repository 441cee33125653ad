//! The toolbox's HTTP server: connection handling, the route tables and the small standalone endpoints.

mod connections;
pub mod features;
pub mod identity;
pub mod info;
mod linger;
pub mod listener;
mod mcp;
pub mod ports;
mod proxy;
pub mod relay;
mod router;
pub mod secret;
mod v1;
mod v2;
