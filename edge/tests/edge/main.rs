//! Integration tests of the edge: real sockets, in-process upstream servers, and a fake directory and dialer.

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
