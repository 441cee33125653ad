//! HTTP/1 message framing for the fast path: where a head ends and where a body ends (RFC 9112).

pub mod body;
pub mod request;
pub mod response;
