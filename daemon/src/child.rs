//! Child processes: their environment, start, input, output and exit. Nothing here knows a client protocol.

pub mod command_line;
pub mod environment;
pub mod handle;
pub mod launch;
pub mod output;
pub mod reaper;
pub mod reservations;
pub mod shells;
pub mod tree;
pub mod tty;
