//! The HTTP APIs behind the edge. Each parses, asks `control` or the store, and presents the answer.

pub mod acme;
pub mod events;
pub mod mcp;
pub mod objects;
pub mod registry;
pub mod rest;
pub mod traced;
pub mod waking;
