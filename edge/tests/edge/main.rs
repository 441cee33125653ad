//! The edge as its clients meet it: real sockets in front, programs and an API behind, a fake directory and dialer.

mod access_control;
mod api;
mod connection_limit;
mod drain;
mod hostile;
mod streaming;
mod tcp_proxy;
mod tls;
mod upstream_connections;
mod world;
