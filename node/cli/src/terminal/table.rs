//! Coloured tables that adapt to the terminal's width.

use std::fmt::Display;
use std::io::Write;

use atoll_api_rest::Timestamp;
use atoll_portable::clock::now_ms;
use console::{Style, Term, strip_ansi_codes};
use tabwriter::TabWriter;
use unicode_width::UnicodeWidthStr;

use super::relative_time;
use crate::output::{print_line, print_styled, sanitize};

/// One line of sanitized text.
pub struct Cell {
    text: String,
    style: Style,
}

impl Cell {
    pub fn new(text: impl Display) -> Cell {
        Cell::styled(text, Style::new())
    }

    pub fn optional(text: Option<impl Display>) -> Cell {
        text.map_or_else(|| Cell::new(""), Cell::new)
    }

    pub fn dim(text: impl Display) -> Cell {
        Cell::styled(text, Style::new().dim())
    }

    pub fn error(text: impl Display) -> Cell {
        Cell::styled(text, Style::new().red())
    }

    /// Colours a resource's state. Transitional and unrecognized states are yellow.
    pub fn state(state: &str) -> Cell {
        match state {
            "started" | "active" | "ready" | "issued" | "healthy" => {
                Cell::styled(state, Style::new().green())
            }
            "error" | "failed" | "build_failed" | "down" => Cell::error(state),
            "stopped" | "exited" | "archived" | "inactive" | "destroyed" | "deleted" | "none" => {
                Cell::dim(state)
            }
            _ => Cell::styled(state, Style::new().yellow()),
        }
    }

    pub fn time(at: impl Into<Option<Timestamp>>) -> Cell {
        at.into().map_or_else(|| Cell::dim("never"), |at| Cell::new(relative_time(at.0, now_ms())))
    }

    fn heading(text: impl Display) -> Cell {
        Cell::styled(text, Style::new().bold())
    }

    fn styled(text: impl Display, style: Style) -> Cell {
        Cell { text: sanitize(&text.to_string()).replace(['\n', '\t'], " "), style }
    }

    fn render(&self) -> String {
        self.style.apply_to(if self.text.is_empty() { "-" } else { &self.text }).to_string()
    }
}

pub struct Table {
    /// The first row holds the headings, except in [`Table::details`].
    rows: Vec<Vec<Cell>>,
    optional_columns: usize,
}

impl Table {
    pub fn new<const COLUMNS: usize>(
        headings: [&str; COLUMNS],
        rows: impl IntoIterator<Item = [Cell; COLUMNS]>,
    ) -> Table {
        let rows = std::iter::once(headings.map(Cell::heading)).chain(rows);
        Table { rows: rows.map(Vec::from).collect(), optional_columns: 0 }
    }

    /// Converts rows of plain text, of which the first holds the headings.
    pub fn from_text(rows: Vec<Vec<String>>) -> Table {
        let rows = rows.into_iter().enumerate().map(|(index, row)| {
            row.into_iter().map(if index == 0 { Cell::heading } else { Cell::new }).collect()
        });
        Table { rows: rows.collect(), optional_columns: 0 }
    }

    /// Builds a list of labelled values, omitting the empty ones.
    pub fn details<'a>(fields: impl IntoIterator<Item = (&'a str, Cell)>) -> Table {
        let fields = fields.into_iter().filter(|(_, value)| !value.text.is_empty());
        Table {
            rows: fields.map(|(label, value)| vec![Cell::heading(label), value]).collect(),
            optional_columns: 0,
        }
    }

    /// Sorts by the first column.
    pub fn sorted(mut self) -> Table {
        self.rows[1..].sort_by_cached_key(|row| row[0].text.to_lowercase());
        self
    }

    /// Lets a narrow terminal hide up to `count` trailing columns. Cells are never truncated, because users
    /// copy them.
    pub fn optional_columns(self, count: usize) -> Table {
        Table { optional_columns: count, ..self }
    }

    pub fn print(&self) {
        let width = Term::stdout().size_checked().map_or(usize::MAX, |(_, width)| width.into());
        print_styled(&self.fit(width));
    }

    /// Prints the table, or `hint` if the table has only headings.
    pub fn print_or(&self, hint: &str) {
        if self.rows.len() > 1 { self.print() } else { print_line(hint) }
    }

    fn fit(&self, width: usize) -> String {
        let fits = |text: &String| text.lines().all(|line| strip_ansi_codes(line).width() <= width);
        let mut candidates = (0..self.optional_columns).map(|hidden| self.render(hidden));
        candidates.find(fits).unwrap_or_else(|| self.render(self.optional_columns))
    }

    fn render(&self, hidden_columns: usize) -> String {
        let mut writer = TabWriter::new(Vec::new()).ansi(true);
        for row in &self.rows {
            let cells: Vec<String> = row[..row.len() - hidden_columns].iter().map(Cell::render).collect();
            writeln!(writer, "{}", cells.join("\t")).expect("writing to a Vec cannot fail");
        }
        String::from_utf8_lossy(&writer.into_inner().expect("writing to a Vec cannot fail")).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrow_terminal_hides_only_optional_columns() {
        let rows = [["日本語", "a\tb", "12"], ["a", "", "\x07"]].map(|row| row.map(Cell::new));
        let table = Table::new(["NAME", "NOTE", "ID"], rows).sorted().optional_columns(1);
        let fit = |width| strip_ansi_codes(&table.fit(width)).into_owned();

        assert_eq!(fit(19), "NAME    NOTE  ID\na       -     \\u{7}\n日本語  a b   12\n");
        assert_eq!(fit(18), "NAME    NOTE\na       -\n日本語  a b\n");
        assert_eq!(fit(1), fit(18));
    }
}
