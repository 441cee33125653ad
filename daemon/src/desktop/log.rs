//! A ring buffer with a program's most recent output.

use std::collections::VecDeque;

use parking_lot::Mutex;

const BYTES_MAX: usize = 64 * 1024;

#[derive(Default)]
pub struct Log {
    bytes: Mutex<VecDeque<u8>>,
}

impl Log {
    pub fn push(&self, bytes: &[u8]) {
        let mut buffer = self.bytes.lock();
        buffer.extend(&bytes[bytes.len().saturating_sub(BYTES_MAX)..]);
        let excess = buffer.len().saturating_sub(BYTES_MAX);
        buffer.drain(..excess);
    }

    pub fn text(&self) -> String {
        let mut buffer = self.bytes.lock();
        String::from_utf8_lossy(buffer.make_contiguous()).into_owned()
    }

    /// Returns the program's last meaningful line, skipping the daemon's own notes in brackets.
    pub fn last_line(&self) -> Option<String> {
        let is_program_output = |line: &&str| {
            !line.starts_with('[') && line.chars().filter(|char| char.is_alphabetic()).count() > 3
        };
        self.text().lines().rev().map(str::trim).find(is_program_output).map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_output_is_dropped() {
        let log = Log::default();

        log.push(b"first\n");
        log.push(&vec![b'x'; BYTES_MAX]);
        log.push(b"\nlast\n\n[ended]\n");

        let text = log.text();
        assert_eq!(text.len(), BYTES_MAX);
        assert!(!text.contains("first") && text.ends_with("x\nlast\n\n[ended]\n"));
        assert_eq!(log.last_line().as_deref(), Some("last"));
    }
}
