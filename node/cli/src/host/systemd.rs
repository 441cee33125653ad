//! Controls Atoll's systemd units.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

const SERVICES: [&str; 2] = ["atoll-runner", "atoll-node"];

/// Returns whether systemd manages this machine and has the units.
pub(super) fn has_units() -> bool {
    Path::new("/run/systemd/system").is_dir() && systemctl(&["cat"], &SERVICES).is_ok()
}

pub(super) fn stop() -> Result<()> {
    systemctl(&["stop"], &SERVICES)
}

/// Does not wait, because the runner's unit has no start timeout.
pub(super) fn enable_and_start() -> Result<()> {
    systemctl(&["enable", "--now", "--no-block"], &SERVICES)
}

/// Also terminates all sandboxes.
pub(super) fn disable_and_stop() -> Result<()> {
    systemctl(&["disable", "--now"], &SERVICES)?;
    systemctl(&["stop"], &["atoll-sandboxes"])
}

fn systemctl(arguments: &[&str], units: &[&str]) -> Result<()> {
    let output = Command::new("systemctl").args(arguments).args(units).output().context("run systemctl")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`systemctl {}` failed: {}",
        [arguments, units].concat().join(" "),
        stderr.trim()
    );
    Ok(())
}
