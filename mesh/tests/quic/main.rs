//! Nodes that talk over real QUIC on the loopback interface: what works, who is refused, and what happens when they die.

mod allowance;
mod backlog;
mod gone;
mod joining;
mod refused;
mod streams;
mod world;
