//! Sanitizes text log records, which can contain user input such as a line of a Dockerfile.

use std::io::{self, Write};

const RECORD_CHARS_MAX: usize = 8192;

/// Writes each record as one line of bounded length, with control characters escaped. Each call of `write` must pass
/// one whole record, as `tracing_subscriber::fmt` does.
pub struct LogLine<W>(pub W);

impl<W: Write> Write for LogLine<W> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(record);
        let mut chars = text.trim_end_matches('\n').chars();
        let mut line = String::new();
        for character in chars.by_ref().take(RECORD_CHARS_MAX) {
            if character.is_control() {
                line.extend(character.escape_default());
            } else {
                line.push(character);
            }
        }
        line.push_str(if chars.next().is_some() { "…\n" } else { "\n" });
        self.0.write_all(line.as_bytes())?;
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_becomes_one_short_line_without_control_characters() {
        let mut log = LogLine(Vec::new());

        log.write_all(b"error=\x1b[2J\nINFO forged\n").unwrap();
        log.write_all("é".repeat(RECORD_CHARS_MAX + 1).as_bytes()).unwrap();

        let expected = format!("error=\\u{{1b}}[2J\\nINFO forged\n{}…\n", "é".repeat(RECORD_CHARS_MAX));
        assert_eq!(String::from_utf8(log.0).unwrap(), expected);
    }
}
