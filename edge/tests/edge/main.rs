//! Integration tests of the edge: real sockets, in-process upstream servers, and a fake directory and dialer.
//!
//! Each test runs twice: `NAME::fast_path` with the default configuration, and `NAME::pingora_path` with the
//! fast path turned off. `paths` checks which requests the fast path takes in the default configuration.

mod access_control;
mod api;
mod cluster_domain;
mod connection_limit;
mod drain;
mod e2b_hosts;
mod grpc;
mod hostile;
mod paths;
mod streaming;
mod tcp_proxy;
mod tls;
mod upstream_connections;
mod world;
