//! The toolbox's HTTP server: connection handling, routing, errors and the small standalone endpoints.

pub mod connections;
pub mod errors;
pub mod identity;
pub mod info;
pub mod json_stream;
pub mod lazy;
pub mod linger;
pub mod mcp;
pub mod ports;
pub mod proxy;
pub mod router;
pub mod server;
pub mod v1;
pub mod v2;
pub mod waiters;
pub mod websocket;
