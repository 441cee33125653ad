//! The static executable that runs as PID 1 in every sandbox.

use anyhow::Result;

/// Returns the daemon that the build script has embedded.
pub fn daemon() -> Result<&'static [u8]> {
    // A `const` would be copied into every function that uses it.
    static DAEMON: &[u8] = include_bytes!(env!("ATOLL_DAEMON_BINARY"));
    Ok(DAEMON)
}
