//! Tests the embedded runtime's networking in isolated network namespaces. Requires root.

mod cable;
mod dns;
mod interception;
mod links;
mod lists;
mod names;
mod namespace;
mod walls;
mod world;
