//! Tells a shutdown of the machine from a restart of Atoll. Both send SIGTERM, but sandboxes outlive only a restart.
//!
//! systemd stops `atoll-shutdown.service` before the node and the runner, and that unit announces the shutdown.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use anyhow::{Context, Result};
use atoll_common::config::Config;

fn marker(config: &Config) -> PathBuf {
    config.state_dir().join("shutdown")
}

/// Makes the node and the runner save their sandboxes when they next exit. Does nothing if no runner has ever run.
pub fn announce(config: &Config) -> Result<()> {
    // An empty file needs no block on a full disk.
    let created = std::fs::write(marker(config), "");
    ignore_missing(created)
        .with_context(|| format!("create {}, which requires root", marker(config).display()))
}

pub fn is_announced(config: &Config) -> bool {
    marker(config).exists()
}

pub(crate) fn withdraw(config: &Config) -> Result<()> {
    ignore_missing(std::fs::remove_file(marker(config)))
        .with_context(|| format!("remove {}", marker(config).display()))
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
