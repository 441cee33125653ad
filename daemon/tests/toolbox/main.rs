//! Integration tests that run the daemon binary and connect to it as a node does. They require root, because
//! the daemon does.

mod abuse;
mod background;
mod channels;
mod charts;
mod desktop;
mod e2b;
mod environment;
mod file_metadata;
mod files;
mod git;
mod identity;
mod imports;
mod interpreter;
mod jobs;
mod lengths;
mod lsp;
mod mcp;
mod processes;
mod protection;
mod screen;
mod sessions;
mod starts;
mod strace;
mod terminals;
mod waiters;
mod watches;
mod web_terminal;
mod world;
