//! Building blocks for terminal output. Unlike piped output, it may change between releases.

#[cfg(unix)]
pub mod keyboard;
mod table;

use std::fmt::Display;
use std::io::{self, IsTerminal};

use console::style;

use crate::args::Output;
use crate::output::sanitize;
pub use table::{Cell, Table};

/// Returns whether a command should print its terminal view.
pub fn wants_view(output: Option<Output>) -> bool {
    matches!(output, None | Some(Output::Table)) && io::stdout().is_terminal()
}

/// Returns whether both stdout and stderr are terminals.
pub fn is_attached() -> bool {
    io::stdout().is_terminal() && io::stderr().is_terminal()
}

/// Reports a successful change. Prints nothing if output is redirected.
pub fn success(message: impl Display) {
    if is_attached() {
        eprintln!("{} {}", style("✓").green(), sanitize(&message.to_string()));
    }
}

/// Prints a warning or an error that does not end the command.
pub fn warn(message: impl Display) {
    eprintln!("atoll: {}", sanitize(&format!("{message:#}")));
}

/// Quotes an argument of a suggested command.
pub fn quote(argument: &str) -> String {
    shlex::try_quote(argument).unwrap_or_default().into_owned()
}

/// Formats a count with a regular English plural.
pub fn count(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn relative_time(at_ms: u64, now_ms: u64) -> String {
    const DAY: u64 = 24 * 3600;
    const UNITS: [(&str, u64); 4] = [("year", 365 * DAY), ("day", DAY), ("hour", 3600), ("minute", 60)];
    let seconds = at_ms.abs_diff(now_ms) / 1000;
    let Some((unit, length)) = UNITS.into_iter().find(|(_, length)| seconds >= *length) else {
        return "just now".to_owned();
    };
    let amount = count((seconds + length / 2) / length, unit);
    if at_ms > now_ms { format!("in {amount}") } else { format!("{amount} ago") }
}

/// Formats a time relative to now.
pub fn time_or_never(at: Option<atoll_api_rest::Timestamp>) -> String {
    at.map_or_else(|| "never".to_owned(), |at| relative_time(at.0, atoll_portable::clock::now_ms()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_times_round_to_the_largest_unit() {
        assert_eq!(relative_time(0, 59_000), "just now");
        assert_eq!(relative_time(0, 60_000), "1 minute ago");
        assert_eq!(relative_time(0, 7_300_000), "2 hours ago");
        assert_eq!(relative_time(30 * 86_400_000, 5_000), "in 30 days");
    }
}
