//! The static executable that runs as PID 1 in every sandbox.

use anyhow::Result;

/// Returns the daemon that the build script has embedded.
#[cfg(embedded_daemon)]
pub fn daemon() -> Result<&'static [u8]> {
    // A `const` would be copied into every function that uses it.
    static DAEMON: &[u8] = include_bytes!(env!("ATOLL_DAEMON_BINARY"));
    Ok(DAEMON)
}

/// Reads the daemon from the target directory on the first call, and returns the same bytes afterwards.
///
/// A debug build does not embed the daemon, so that one `cargo build` compiles their shared dependencies once.
/// Call this before dropping privileges: the target directory may be readable only by root.
#[cfg(not(embedded_daemon))]
pub fn daemon() -> Result<&'static [u8]> {
    use std::sync::OnceLock;

    use anyhow::Context;

    const PATH: &str = env!("ATOLL_DAEMON_BINARY");
    static DAEMON: OnceLock<Vec<u8>> = OnceLock::new();
    if let Some(daemon) = DAEMON.get() {
        return Ok(daemon);
    }
    let daemon = std::fs::read(PATH).with_context(|| {
        format!(
            "this debug build needs the sandbox daemon at {PATH}; build it with `cargo build --workspace`, \
             or embed it with `cargo build --release`"
        )
    })?;
    Ok(DAEMON.get_or_init(|| daemon))
}
