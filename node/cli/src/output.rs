//! Command output. Sandboxes run untrusted code, so control sequences are escaped when printing to a
//! terminal.

pub(crate) mod stream;

use std::fmt::{Display, Write as _};
use std::io::{self, ErrorKind, IsTerminal, Write};

use anyhow::{Context, Result};
use serde::Serialize;

use crate::args::Output;
use crate::terminal;

const SGR_RESET: &str = "\x1b[0m";

/// Prints a line.
pub fn print_line(line: impl Display) {
    let mut text = line.to_string();
    text.push('\n');
    let mut out = io::stdout().lock();
    let text = if out.is_terminal() { sanitize(&text) } else { text };
    // Ignore a closed pipe, so that an operation such as a drain runs to completion.
    let _ = write(&mut out, &text);
}

/// Prints a remote program's output. Exits the process if stdout is a closed pipe.
pub fn print_output(output: &str) {
    let mut out = io::stdout().lock();
    let text = if out.is_terminal() { sanitize_keeping_colours(output) } else { output.to_owned() };
    if !write(&mut out, &text) {
        std::process::exit(0);
    }
}

/// Prints text that is already sanitized and may contain styles.
pub(crate) fn print_styled(text: &str) {
    let _ = write(&mut io::stdout().lock(), text);
}

/// Returns `false` if the reader has closed the pipe, as `head` does.
fn write(out: &mut impl Write, text: &str) -> bool {
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => false,
        Err(error) => {
            eprintln!("atoll: print: {error}");
            std::process::exit(1)
        }
        Ok(()) => true,
    }
}

/// Escapes control characters other than newline and tab.
pub fn sanitize(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut out, c| {
        push_sanitized(&mut out, c);
        out
    })
}

fn push_sanitized(out: &mut String, c: char) {
    match c {
        '\n' | '\t' => out.push(c),
        c if c.is_control() => out.extend(c.escape_default()),
        c => out.push(c),
    }
}

/// Like [`sanitize`], but preserves colours and carriage returns.
pub fn sanitize_keeping_colours(output: &str) -> String {
    match escape_except_colours(output) {
        (text, true) => text + SGR_RESET,
        (text, false) => text,
    }
}

/// Returns the escaped text, and whether it contains colours.
fn escape_except_colours(output: &str) -> (String, bool) {
    let (mut out, mut rest, mut coloured) = (String::with_capacity(output.len()), output, false);
    while let Some(c) = rest.chars().next() {
        if let Some(length) = sgr_len(rest) {
            out.push_str(&rest[..length]);
            rest = &rest[length..];
            coloured = true;
            continue;
        }
        match c {
            '\r' => out.push(c),
            c => push_sanitized(&mut out, c),
        }
        rest = &rest[c.len_utf8()..];
    }
    (out, coloured)
}

/// Returns the length of the SGR sequence (such as `ESC [ 1 ; 31 m`) at the start of `text`.
fn sgr_len(text: &str) -> Option<usize> {
    let parameters = text.strip_prefix("\x1b[")?;
    let end = parameters.find(|c: char| !matches!(c, '0'..='9' | ';' | ':'))?;
    parameters[end..].starts_with('m').then_some(text.len() - parameters.len() + end + 1)
}

/// Prints `value` in the requested format.
pub fn show<T: Serialize>(output: Output, value: &T, table: impl FnOnce() -> Table) -> Result<()> {
    match output {
        Output::Table if io::stdout().is_terminal() => terminal::Table::from_text(table().0).print(),
        Output::Table => print_line(table()),
        Output::Json => print_line(serde_json::to_string_pretty(value)?),
        Output::Yaml => print_line(serde_saphyr::to_string(value).context("write YAML")?.trim_end()),
    }
    Ok(())
}

/// A plain text table. Scripts parse its piped form, so columns and headings must stay the same.
pub struct Table(Vec<Vec<String>>);

impl Table {
    pub fn new<const COLUMNS: usize>(
        headings: [&str; COLUMNS],
        rows: impl IntoIterator<Item = [String; COLUMNS]>,
    ) -> Table {
        let headings = headings.map(str::to_owned).to_vec();
        Table(std::iter::once(headings).chain(rows.into_iter().map(Vec::from)).collect())
    }

    /// Builds a table with one row per field of a JSON object.
    pub fn from_fields(object: &serde_json::Value) -> Table {
        let rows = object.as_object().into_iter().flatten().map(|(name, value)| {
            let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            [name.clone(), value]
        });
        Table::new(["FIELD", "VALUE"], rows)
    }

    pub fn lines(&self) -> impl Iterator<Item = String> {
        let columns = self.0.first().map_or(0, Vec::len);
        let width = |column: usize| self.0.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..columns).map(width).collect();
        self.0.iter().map(move |row| {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                // Keep each cell on a single line.
                let cell = cell.replace(['\n', '\t'], " ");
                write!(line, "{cell:<width$}  ").expect("writing to a String cannot fail");
            }
            line.trim_end().to_owned()
        })
    }
}

impl Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.lines().collect::<Vec<_>>().join("\n"))
    }
}

/// Returns the state's name as the API serializes it.
pub(crate) fn state_name(state: impl Serialize) -> String {
    serde_json::to_value(state).ok().and_then(|state| state.as_str().map(str::to_owned)).unwrap_or_default()
}

/// Formats a byte count, such as `1.5 GiB`.
pub fn format_size(bytes: f64) -> String {
    let mut value = bytes;
    for unit in ["B", "KiB", "MiB"] {
        if value < 1024.0 {
            return format!("{value:.0} {unit}");
        }
        value /= 1024.0;
    }
    format!("{value:.1} GiB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(sanitize("a\x1b]0;title\x07b\u{9b}2J\r\n"), "a\\u{1b}]0;title\\u{7}b\\u{9b}2J\\r\n");
        assert_eq!(sanitize("ünï\tcode ☺"), "ünï\tcode ☺");
    }

    #[test]
    fn program_output_keeps_only_colours_and_carriage_returns() {
        assert_eq!(
            sanitize_keeping_colours("\x1b[1;31mred\x1b[0m 10 %\r"),
            "\x1b[1;31mred\x1b[0m 10 %\r\x1b[0m"
        );
        assert_eq!(sanitize_keeping_colours("\x1b[2Jgone\x1b["), "\\u{1b}[2Jgone\\u{1b}[");
        assert_eq!(sanitize_keeping_colours("plain\n"), "plain\n");
    }

    #[test]
    fn columns_fit_their_contents() {
        let table = Table::new(["ID", "NAME"], [["1".into(), "ä b".into()], ["123".into(), "c\nd".into()]]);
        assert_eq!(table.to_string(), "ID   NAME\n1    ä b\n123  c d");
    }

    #[test]
    fn yaml_quotes_ambiguous_strings() {
        let value = serde_json::json!([{"count": 2, "name": "yes", "note": "a: b\u{1b}[2J", "to": []}]);
        let text = serde_saphyr::to_string(&value).unwrap();
        assert_eq!(text, "- count: 2\n  name: \"yes\"\n  note: \"a: b\\e[2J\"\n  to: []\n");
    }

    #[test]
    fn sizes_use_human_readable_units() {
        let out = [0.0, 1023.0, 2048.0, 3_200_000.0, 1_610_612_736.0].map(format_size);
        assert_eq!(out, ["0 B", "1023 B", "2 KiB", "3 MiB", "1.5 GiB"]);
    }
}
