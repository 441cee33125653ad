//! `atoll docs`: where the manual is.

use std::io::IsTerminal;
use std::process::{Command, Stdio};

use crate::args::ApiArgs;
use crate::client::address;
use crate::output::say;

/// Prints its address. On a desktop, a browser opens it, too.
pub fn run(api: &ApiArgs) -> anyhow::Result<()> {
    let api = address(api)?;
    let manual = format!("{}/docs/", api.strip_suffix("/api").unwrap_or(&api));
    say(&manual);
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    if has_desktop && std::io::stdout().is_terminal() {
        let opener =
            Command::new("xdg-open").arg(&manual).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        // The address is said: where nothing can open it, people can.
        drop(opener);
    }
    Ok(())
}
