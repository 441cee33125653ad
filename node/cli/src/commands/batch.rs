//! Applies a command to several named resources.

use anyhow::{Result, ensure};

use crate::args::is_blank_line;
use crate::terminal;

/// Runs `action` for every name, continuing after failures as `rm` does. `done` starts the confirmation on a
/// terminal, such as "Deleted volume".
pub async fn for_each(names: &[String], done: &str, action: impl AsyncFn(&str) -> Result<()>) -> Result<()> {
    let mut failed = Vec::new();
    for name in names.iter().filter(|name| !is_blank_line(name)) {
        match action(name).await {
            Ok(()) => terminal::success(format_args!("{done} {name}")),
            Err(error) if names.len() == 1 => return Err(error),
            Err(error) => {
                terminal::warn(error);
                failed.push(name.as_str());
            }
        }
    }
    ensure!(failed.is_empty(), "{} of {} failed: {}", failed.len(), names.len(), failed.join(", "));
    Ok(())
}
