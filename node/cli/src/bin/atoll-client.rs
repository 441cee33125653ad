//! The client-only `atoll`, which has the user commands and the MCP server. `deploy/release/client.sh` builds it.

#![deny(clippy::unwrap_used, clippy::panic)]

#[cfg(feature = "node")]
compile_error!("build the client with `-p atoll-cli --no-default-features --features client`");

use std::io::IsTerminal;
use std::process::ExitCode;

use anyhow::{Context, Result};
use atoll_cli::args::Command;
use atoll_cli::output::sanitize;

fn main() -> ExitCode {
    let cli = atoll_cli::args::parse();
    #[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
    use_built_in_name_services();
    atoll_certs::crypto_provider::install();
    run(cli.command).unwrap_or_else(|error| {
        let message = format!("{error:#}");
        eprintln!("atoll: {}", if std::io::stderr().is_terminal() { sanitize(&message) } else { message });
        ExitCode::FAILURE
    })
}

fn run(command: Command) -> Result<ExitCode> {
    let runtime = tokio::runtime::Runtime::new().context("start the Tokio runtime")?;
    let outcome = runtime.block_on(atoll_cli::dispatch::run(command));
    // A thread that is blocked on standard input must not keep the process alive.
    runtime.shutdown_background();
    outcome
}

/// Keeps a static glibc from loading the host's NSS modules, which can crash it if they belong to another version.
#[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
#[expect(unsafe_code, reason = "glibc has no other interface for this")]
fn use_built_in_name_services() {
    use std::ffi::{c_char, c_int};

    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
        // SAFETY: Both strings are static and NUL-terminated, and no other thread exists yet.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}
