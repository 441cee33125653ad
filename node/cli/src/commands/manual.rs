//! `atoll docs`: opens the manual.

use std::io::IsTerminal;
use std::process::{Command, Stdio};

use crate::args::ApiArgs;
use crate::client::resolve_api_url;
use crate::output::print_line;

/// Prints the manual's URL, and opens it in a browser if a desktop is available.
pub fn run(api: &ApiArgs) -> anyhow::Result<()> {
    let api = resolve_api_url(api)?;
    let manual = format!("{}/docs/", api.strip_suffix("/api").unwrap_or(&api));
    open_url(&manual);
    Ok(())
}

/// Prints a URL, and opens it if the user is at a terminal on a desktop.
pub(super) fn open_url(url: &str) {
    print_line(url);
    if let Some(program) = url_opener()
        && std::io::stdout().is_terminal()
    {
        let opener = Command::new(program).arg(url).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        // Ignore errors, since the URL has already been printed.
        drop(opener);
    }
}

pub(super) fn url_opener() -> Option<&'static str> {
    if cfg!(target_os = "macos") {
        Some("open")
    } else if cfg!(windows) {
        Some("explorer")
    } else {
        let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
        has_desktop.then_some("xdg-open")
    }
}
