//! A desktop program's most recent output.

use parking_lot::Mutex;

use crate::child::output::ring::Ring;

const BYTES_MAX: usize = 64 * 1024;

#[derive(Default)]
pub struct Log(Mutex<Ring<BYTES_MAX>>);

impl Log {
    pub fn push(&self, bytes: &[u8]) {
        self.0.lock().push(bytes);
    }

    pub fn text(&self) -> String {
        self.0.lock().text()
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
