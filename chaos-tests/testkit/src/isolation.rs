//! Runs the shared kernel's tests at another isolation level.
//!
//! If `ATOLL_TEST_ISOLATION` names a level, the nodes of every test cluster use that level's runtime instead of the
//! embedded one. Such a node runs every sandbox and build step at its level, whatever the request asks for.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::dev::Runtime;

const VARIABLE: &str = "ATOLL_TEST_ISOLATION";
/// The runtimes that enforce an isolation level. Each has the name of its level.
const LEVELS: &[Runtime] = &[Runtime::Gvisor, Runtime::Vm];
/// How much longer a test waits for emulated guests.
const EMULATION_FACTOR: u32 = 5;

/// Returns the runtime of the selected level, or `None` if tests choose their own runtimes.
///
/// # Panics
///
/// Panics if the level is unknown.
pub fn selected() -> Option<Runtime> {
    let level = std::env::var_os(VARIABLE)?;
    let runtime = LEVELS.iter().copied().find(|runtime| level == runtime.name());
    assert!(runtime.is_some(), "{VARIABLE} is {level:?}; unset it, or name one of {LEVELS:?} in lower case");
    runtime
}

/// Returns how long to wait, at the selected level, for something that takes at most `timeout` on the shared kernel.
pub fn scaled(timeout: Duration) -> Duration {
    if selected() == Some(Runtime::Vm) { timeout * EMULATION_FACTOR } else { timeout }
}

/// Fails unless the node with this configuration file enforces the selected level.
pub(crate) fn verify_node(config: &Path) -> Result<()> {
    let Some(level) = selected().map(Runtime::name) else { return Ok(()) };
    let text = fs::read_to_string(config).with_context(|| format!("read {}", config.display()))?;
    let setting = format!("kind = \"{level}\"");
    ensure!(
        text.lines().any(|line| line == setting),
        "{VARIABLE} is {level}, but {} selects another runtime",
        config.display()
    );
    // `scripts/parity.py` requires this line from every job.
    eprintln!("isolation level: {level}");
    Ok(())
}
