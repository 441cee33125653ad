//! Integration tests over real QUIC on loopback, covering streams, authentication and peer failures.

mod backlog;
mod joining;
mod peer_failure;
mod refused;
mod stream_limit;
mod streams;
mod transfers;
mod unused;
mod world;
