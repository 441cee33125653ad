//! Progress indicators, shown only when stderr is a terminal.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use crate::output::with_colours;

/// The delay before a spinner appears. Most commands finish sooner.
const PATIENCE: Duration = Duration::from_millis(700);
const TICK: Duration = Duration::from_millis(100);

/// Awaits `work`, and shows a spinner with the elapsed time if it is slow.
pub async fn during<T>(what: &str, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    tokio::select! {
        done = work.as_mut() => return done,
        () = tokio::time::sleep(PATIENCE) => {}
    }
    let line = ProgressBar::new_spinner().with_message(what.to_owned());
    line.set_style(style("{spinner} {msg} ({elapsed})"));
    line.enable_steady_tick(TICK);
    let done = work.await;
    line.finish_and_clear();
    done
}

/// Creates a progress bar for an upload of `bytes` bytes.
pub fn sending(what: &str, bytes: u64) -> ProgressBar {
    let line = ProgressBar::new(bytes).with_message(what.to_owned());
    line.with_style(style("{msg} {bytes} of {total_bytes} ({bytes_per_sec})"))
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("valid progress template")
}

pub fn is_seen() -> bool {
    io::stderr().is_terminal()
}

/// Prints sanitized build output to stderr.
pub fn pass_on(lines: &str) {
    // A closed stderr is not an error.
    let _ = io::stderr().lock().write_all(with_colours(lines).as_bytes());
}
