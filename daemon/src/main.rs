//! The daemon that runs as PID 1 inside each sandbox. It serves the toolbox HTTP API (commands, sessions,
//! terminals, files) and SSH channels to the sandbox's node.
//!
//! The daemon knows only its own sandbox. Its async runtime is single-threaded, which [`child::reaper`] relies
//! on. File operations run on a few threads with the sandbox user's credentials (see [`sys::workers`]).

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

mod boot;
mod ca_trust;
mod channel;
mod child;
mod desktop;
mod docker;
mod e2b;
mod exec;
mod files;
mod git;
mod http;
mod incidents;
mod limits;
mod lsp;
mod metrics;
mod sandbox;
mod server;
mod services;
mod standby;
mod state_dir;
mod sys;
mod utf8;
mod web_terminal;
mod work;

use std::process::ExitCode;

const USAGE: &str = "usage: atoll-daemon [--config FILE|fd:N] [--hello SOCKET|fd:N] [--listen ADDRESS] [--accounts-dir DIR] [--state-dir DIR]
       atoll-daemon sftp-server      (SFTP version 3 on standard input and output)
       atoll-daemon desktop-agent    (serves X display requests as JSON lines)
       atoll-daemon --version";

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    let outcome = match args.next().as_deref() {
        Some("sftp-server") => channel::sftp::serve_stdio(),
        Some("desktop-agent") => desktop::agent::serve_stdio(),
        Some("--version") => {
            println!("atoll-daemon {}", server::info::VERSION);
            Ok(())
        }
        Some("--help" | "-h") => {
            println!("{USAGE}");
            Ok(())
        }
        first => match boot::Options::parse(first.map(str::to_owned).into_iter().chain(args)) {
            Ok(options) => boot::run(options),
            Err(message) => {
                eprintln!("{message}\n{USAGE}");
                return ExitCode::from(2);
            }
        },
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("atoll-daemon: {error:#}");
            ExitCode::FAILURE
        }
    }
}
