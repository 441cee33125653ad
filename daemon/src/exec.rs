//! The toolbox APIs that run programs: one-shot commands, shell sessions, terminals, jobs and interpreters.

pub mod interpreter;
pub mod jobs;
pub mod login_shell;
pub mod process;
pub mod pty;
pub mod request_env;
pub mod session;
