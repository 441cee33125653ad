//! Says on the terminal what a command waits for. Where standard error is none, nothing is said.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use crate::output::with_colours;

/// Most commands are done by then.
const PATIENCE: Duration = Duration::from_millis(700);
const TICK: Duration = Duration::from_millis(100);

/// Does the work, and names it with the time that it has taken if that is long.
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

/// For bytes that are sent.
pub fn sending(what: &str, bytes: u64) -> ProgressBar {
    let line = ProgressBar::new(bytes).with_message(what.to_owned());
    line.with_style(style("{msg} {bytes} of {total_bytes} ({bytes_per_sec})"))
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("it is well-formed")
}

pub fn is_seen() -> bool {
    io::stderr().is_terminal()
}

/// Shows lines that a build has printed, without its ways to control a terminal.
pub fn pass_on(lines: &str) {
    // Whoever has closed standard error does not want to know.
    let _ = io::stderr().lock().write_all(with_colours(lines).as_bytes());
}
