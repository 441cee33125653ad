//! Stores a bucket's most recent error in a small file, which the runner reads when a mount fails.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use parking_lot::Mutex;

const LINE_BYTES_MAX: u64 = 4096;
const MESSAGE_CHARS_MAX: usize = 400;

pub(super) struct LastError {
    file: File,
    errors: Mutex<Errors>,
}

#[derive(Default)]
struct Errors {
    /// A connection error. It takes precedence, because it is the cause of any client errors.
    proxy: Option<String>,
    client: String,
}

impl LastError {
    pub(super) fn open(path: &Path) -> std::io::Result<LastError> {
        Ok(LastError { file: File::create(path)?, errors: Mutex::default() })
    }

    pub(super) fn set_connect_error(&self, error: Option<&str>) {
        self.update(|errors| errors.proxy = error.map(str::to_owned));
    }

    /// Records the latest message on the client's stderr until EOF.
    pub(super) fn follow(&self, stderr: impl Read) {
        let mut stderr = BufReader::new(stderr);
        let mut line = Vec::new();
        loop {
            line.clear();
            match stderr.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
            let text = String::from_utf8_lossy(&line);
            let message: String = text.split_whitespace().collect::<Vec<_>>().join(" ");
            // Skip indented continuation lines, which hold request details.
            if !message.is_empty() && !text.starts_with(char::is_whitespace) {
                self.update(|errors| errors.client = message.chars().take(MESSAGE_CHARS_MAX).collect());
            }
        }
    }

    fn update(&self, change: impl FnOnce(&mut Errors)) {
        let mut errors = self.errors.lock();
        change(&mut errors);
        let text = errors.proxy.as_ref().unwrap_or(&errors.client);
        let _ = self.file.set_len(0).and_then(|()| self.file.write_all_at(text.as_bytes(), 0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_error_overrides_last_client_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("why");
        let read = || std::fs::read_to_string(&path).unwrap();
        let last_error = LastError::open(&path).unwrap();

        last_error.follow(&b"ERROR : first\nERROR :  second \n\tstatus code: 403\n\n"[..]);
        assert_eq!(read(), "ERROR : second");
        last_error.set_connect_error(Some("no route"));
        last_error.follow(&b"ERROR : a much longer complaint than the one before\n"[..]);
        assert_eq!(read(), "no route");
        last_error.set_connect_error(None);
        assert_eq!(read(), "ERROR : a much longer complaint than the one before");
    }
}
