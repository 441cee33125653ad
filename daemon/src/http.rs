//! What HTTP handlers share: errors, extractors, streamed bodies and WebSockets. The routes are in
//! [`crate::server`].

pub mod errors;
pub mod json_stream;
pub mod lazy;
pub mod waiters;
pub mod websocket;
