//! Converts SIGTERM and SIGINT into a cancellation token.

use anyhow::{Context, Result};
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::{ctrl_break, ctrl_c};
use tokio_util::sync::CancellationToken;

/// Returns a token that is cancelled on the first SIGTERM or SIGINT, or on Windows, Ctrl-Break or Ctrl-C.
pub fn stop_requested() -> Result<CancellationToken> {
    #[cfg(unix)]
    let (mut terminate, mut interrupt) = (
        signal(SignalKind::terminate()).context("listen for SIGTERM")?,
        signal(SignalKind::interrupt()).context("listen for SIGINT")?,
    );
    #[cfg(windows)]
    let (mut terminate, mut interrupt) =
        (ctrl_break().context("listen for Ctrl-Break")?, ctrl_c().context("listen for Ctrl-C")?);
    let token = CancellationToken::new();
    let stop = token.clone();
    // This task lives as long as the process, so nothing waits for it.
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            _ = stop.cancelled() => {}
        }
        stop.cancel();
    });
    Ok(token)
}
