//! Computer use: a desktop that runs as the sandbox user and that clients view and control
//! (`/computeruse/…`).
//!
//! ```text
//! xvfb ─▶ dbus ─▶ atspi ─▶ xfce4 ─▶ x11vnc ─▶ novnc
//!  ▲ X11            ▲ AT-SPI
//! agent           accessibility
//! ```
//!
//! Each program starts when the previous one is ready, and they stop in reverse order.
//!
//! The daemon does not connect to the X server or D-Bus itself, because the user controls them and
//! screenshots are large. It uses the two [`helper`] processes in the bottom row instead.

mod accessibility;
pub mod agent;
mod helper;
mod log;
mod program;
mod recordings;
pub mod routes;
mod session;
mod settings;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_api::access::{NOVNC_PORT, VNC_PORT};

use crate::child::environment::Variables;
use crate::http::errors::ApiError;
use crate::sandbox::Sandbox;
pub use session::{Desktop, ProgramStatus, SIZE_VARIABLE, size};

const DISPLAY: &str = ":1";
/// The location of noVNC's web files on Debian.
const NOVNC_PAGES: &str = "/usr/share/novnc";

/// The state of the `/computeruse/…` routes.
pub struct DesktopState {
    pub sandbox: Arc<Sandbox>,
    pub desktop: Arc<Desktop>,
}

/// Paths of the desktop programs. A value exists only if all of them were found.
pub struct Installed {
    xvfb: PathBuf,
    dbus: PathBuf,
    /// Xfce, or a standalone window manager.
    session: PathBuf,
    atspi: PathBuf,
    x11vnc: PathBuf,
    websockify: PathBuf,
}

impl Installed {
    /// Looks up the programs as the user. On failure, returns the names of the missing ones.
    async fn find(sandbox: &Sandbox, env: &Variables) -> Result<Installed, Vec<&'static str>> {
        let path = env.get("PATH").cloned().unwrap_or_default();
        let find = move || {
            let mut missing = Vec::new();
            let mut find = |name, candidates: &[&str]| {
                let found = candidates.iter().find_map(|candidate| match candidate.starts_with('/') {
                    true => Some(PathBuf::from(candidate)).filter(|path| path.is_file()),
                    false => crate::sys::path_lookup::in_path(&path, candidate),
                });
                found.unwrap_or_else(|| {
                    missing.push(name);
                    PathBuf::new()
                })
            };
            let installed = Installed {
                xvfb: find("Xvfb", &["Xvfb"]),
                dbus: find("dbus-daemon", &["dbus-daemon"]),
                session: find("xfce4-session or openbox", &["xfce4-session", "openbox"]),
                // These directories are not in PATH.
                atspi: find(
                    "at-spi-bus-launcher",
                    &["/usr/libexec/at-spi-bus-launcher", "/usr/lib/at-spi2-core/at-spi-bus-launcher"],
                ),
                x11vnc: find("x11vnc", &["x11vnc"]),
                websockify: find("websockify", &["websockify"]),
            };
            if !Path::new(NOVNC_PAGES).join("vnc.html").is_file() {
                missing.push("novnc");
            }
            if missing.is_empty() { Ok(installed) } else { Err(missing) }
        };
        sandbox.workers.run(find).await
    }
}

fn not_installed(missing: &[&str]) -> ApiError {
    ApiError::unavailable(format!(
        "computer use needs programs that this sandbox lacks: {}; create the sandbox from the snapshot atoll-desktop, or install them",
        missing.join(", ")
    ))
}
