//! Integration tests over real QUIC on loopback, covering streams, authentication and peer failures.

mod allowance;
mod backlog;
mod gone;
mod joining;
mod refused;
mod streams;
mod world;
