//! Delays termination by a signal until a command has cleaned up its remote resources.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::{Either, select};
use futures_util::stream::{self, Stream, StreamExt};
use tokio_util::sync::CancellationToken;

const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `work`, and cancels its token on a signal. The process then terminates when `work` returns, on a second
/// signal, or after a timeout.
pub async fn with_cleanup<T>(work: impl AsyncFnOnce(&CancellationToken) -> Result<T>) -> Result<T> {
    let (mut signals, cancel) = (termination_signals()?, CancellationToken::new());
    let (number, work) = match select(signals.next(), Box::pin(work(&cancel))).await {
        Either::Left((Some(number), work)) => (number, work),
        Either::Left((None, work)) => return work.await,
        Either::Right((result, _)) => return result,
    };
    cancel.cancel();
    let _ = tokio::time::timeout(CLEANUP_TIMEOUT, select(work, signals.next())).await;
    // A shell aborts its script on Ctrl-C only if the child was terminated by the signal.
    #[cfg(unix)]
    signal_hook::low_level::emulate_default_handler(number)?;
    std::process::exit(128 + number)
}

#[cfg(unix)]
fn termination_signals() -> Result<impl Stream<Item = i32> + Unpin> {
    use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
    use tokio::signal::unix::signal;

    let ignored = ignored_signals().unwrap_or(0);
    let mut streams = Vec::new();
    for number in [SIGHUP, SIGINT, SIGTERM].into_iter().filter(|number| ignored & (1 << (number - 1)) == 0) {
        let mut listener = signal(number.into()).context("listen for signals")?;
        streams.push(stream::poll_fn(move |context| listener.poll_recv(context)).map(move |()| number));
    }
    Ok(stream::select_all(streams))
}

/// Reports Ctrl-C as SIGINT, and Ctrl-Break or a closed console as SIGTERM.
#[cfg(windows)]
fn termination_signals() -> Result<impl Stream<Item = i32> + Unpin> {
    use signal_hook::consts::{SIGINT, SIGTERM};
    use tokio::signal::windows::{ctrl_break, ctrl_c, ctrl_close};

    let listen = || std::io::Result::Ok((ctrl_c()?, ctrl_break()?, ctrl_close()?));
    let (mut interrupt, mut terminate, mut close) = listen().context("listen for console events")?;
    Ok(stream::select_all([
        stream::poll_fn(move |context| interrupt.poll_recv(context)).map(|()| SIGINT).boxed(),
        stream::poll_fn(move |context| terminate.poll_recv(context)).map(|()| SIGTERM).boxed(),
        stream::poll_fn(move |context| close.poll_recv(context)).map(|()| SIGTERM).boxed(),
    ]))
}

/// Returns the mask of ignored signals. Handling one of them would defeat `nohup`.
#[cfg(unix)]
fn ignored_signals() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    u64::from_str_radix(status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?.trim(), 16).ok()
}
