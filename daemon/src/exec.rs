//! Process execution: launching, reaping and output capture, and the APIs built on them (one-shot
//! commands, shell sessions, terminals, jobs and interpreters).

pub mod command_line;
pub mod environment;
pub mod interpreter;
pub mod jobs;
pub mod launch;
pub mod login_shell;
pub mod output;
pub mod process;
pub mod pty;
pub mod reaper;
pub mod session;
pub mod shells;
