//! Progress indicators, shown only when stderr is a terminal.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use crate::output::sanitize_keeping_colours;

/// The delay before a spinner appears. Most commands finish sooner.
const SPINNER_DELAY: Duration = Duration::from_millis(700);
const TICK: Duration = Duration::from_millis(100);

/// Awaits `work`, and shows a spinner with the elapsed time if it is slow.
pub async fn with_spinner<T>(message: &str, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    tokio::select! {
        output = work.as_mut() => return output,
        () = tokio::time::sleep(SPINNER_DELAY) => {}
    }
    let bar = ProgressBar::new_spinner().with_message(message.to_owned());
    bar.set_style(style("{spinner} {msg} ({elapsed})"));
    bar.enable_steady_tick(TICK);
    let output = work.await;
    bar.finish_and_clear();
    output
}

/// Creates a progress bar for an upload of `bytes` bytes.
pub fn upload_bar(message: &str, bytes: u64) -> ProgressBar {
    let bar = ProgressBar::new(bytes).with_message(message.to_owned());
    bar.with_style(style("{msg} {bytes} of {total_bytes} ({bytes_per_sec})"))
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("valid progress template")
}

pub fn is_visible() -> bool {
    io::stderr().is_terminal()
}

/// Prints sanitized build output to stderr.
pub fn print_build_output(lines: &str) {
    // A closed stderr is not an error.
    let _ = io::stderr().lock().write_all(sanitize_keeping_colours(lines).as_bytes());
}
