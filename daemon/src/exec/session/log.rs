//! A command's size-limited output log. Each line is prefixed with a stream marker, and any number of
//! readers can follow the log.

mod storage;

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use tokio::sync::{Mutex, watch};

use crate::state_dir::ScratchDir;
use crate::sys::workers::Workers;
use storage::Storage;

/// Maximum log size per command. Further output is dropped after a final notice.
const LOG_BYTES_MAX: u64 = 256 * 1024 * 1024;
const FULL: &[u8] = b"\n[log is full; further output is dropped]\n";
const DISK_FULL: &[u8] = b"\n[the sandbox's disk is full; further output is dropped]\n";
pub const FOLLOW_CHUNK_BYTES: usize = 64 * 1024;

pub const MARKER_BYTES: usize = 3;
const STDOUT_MARKER: [u8; MARKER_BYTES] = [1, 1, 1];
const STDERR_MARKER: [u8; MARKER_BYTES] = [2, 2, 2];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Stdout,
    Stderr,
}

impl Source {
    fn marker(self) -> &'static [u8; MARKER_BYTES] {
        match self {
            Source::Stdout => &STDOUT_MARKER,
            Source::Stderr => &STDERR_MARKER,
        }
    }
}

pub struct Log {
    storage: Arc<RwLock<Storage>>,
    writer: Mutex<Writer>,
    /// The number of bytes that readers may access.
    length: watch::Sender<u64>,
    dropped: AtomicU64,
    workers: Workers,
}

struct Writer {
    framer: Framer,
    is_full: bool,
}

impl Log {
    pub fn create(dir: &ScratchDir, workers: Workers) -> io::Result<Log> {
        // A file in memory would evade the limits of `Storage`.
        if dir.is_in_memory() {
            return Ok(Log::in_memory(workers));
        }
        let path = dir.join("output.log");
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)?;
        Ok(Log::new(Some(file), workers))
    }

    pub fn in_memory(workers: Workers) -> Log {
        Log::new(None, workers)
    }

    fn new(file: Option<File>, workers: Workers) -> Log {
        Log {
            storage: Arc::new(RwLock::new(Storage::new(file))),
            writer: Mutex::new(Writer { framer: Framer::default(), is_full: false }),
            length: watch::Sender::new(0),
            dropped: AtomicU64::new(0),
            workers,
        }
    }

    /// Appends output and returns once it is readable.
    pub async fn append(&self, source: Source, bytes: &[u8]) {
        let mut writer = self.writer.lock().await;
        if writer.is_full {
            self.count_dropped(bytes);
        }
        if writer.is_full || bytes.is_empty() {
            return;
        }
        let (storage, framed) = (self.storage.clone(), writer.framer.frame(source, bytes));
        let write = move || {
            let mut storage = storage.write();
            let is_too_long = storage.length() + framed.len() as u64 > LOG_BYTES_MAX;
            let is_full = is_too_long || !storage.try_append(&framed);
            if is_full {
                storage.append_in_memory(if is_too_long { FULL } else { DISK_FULL });
            }
            (storage.length(), is_full)
        };
        let (length, is_full) = self.workers.run(write).await;
        if is_full {
            writer.is_full = true;
            self.count_dropped(bytes);
        }
        self.length.send_replace(length);
    }

    /// Waits for any append in progress.
    pub async fn flushed(&self) {
        let _writer = self.writer.lock().await;
    }

    fn count_dropped(&self, bytes: &[u8]) {
        self.dropped.fetch_add(bytes.len() as u64, Ordering::Relaxed);
    }

    /// Returns the number of bytes dropped because the log was full.
    pub fn dropped_bytes(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    pub fn length(&self) -> u64 {
        *self.length.borrow()
    }

    pub async fn last_byte(&self) -> Option<u8> {
        let end = self.length();
        self.read(end.checked_sub(1)?..end).await.ok()?.pop()
    }

    pub fn watch_length(&self) -> watch::Receiver<u64> {
        self.length.subscribe()
    }

    /// Reads up to [`FOLLOW_CHUNK_BYTES`] from `offset`, ending as [`safe_prefix_len`] requires. Returns no
    /// bytes at the end of the log.
    pub async fn read_at(&self, offset: u64) -> io::Result<Vec<u8>> {
        let remaining = self.length().saturating_sub(offset).min(FOLLOW_CHUNK_BYTES as u64 + 1);
        let mut chunk = self.read(offset..offset + remaining).await?;
        chunk.truncate(safe_prefix_len(&chunk, FOLLOW_CHUNK_BYTES));
        Ok(chunk)
    }

    /// Reads `range`, which must lie within the log.
    pub async fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let storage = self.storage.clone();
        self.workers.run(move || storage.read().read(range)).await
    }
}

/// Inserts a stream marker at the start of each line and wherever the stream changes.
#[derive(Default)]
struct Framer {
    /// The stream of the last line, if that line is incomplete.
    unfinished: Option<Source>,
}

impl Framer {
    fn frame(&mut self, source: Source, bytes: &[u8]) -> Vec<u8> {
        let mut framed = Vec::with_capacity(bytes.len() + bytes.len() / 16 + 3);
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            if self.unfinished != Some(source) {
                framed.extend_from_slice(source.marker());
            }
            framed.extend_from_slice(line);
            self.unfinished = (line.last() != Some(&b'\n')).then_some(source);
        }
        framed
    }
}

pub fn next_marker(raw: &[u8]) -> Option<(usize, Source)> {
    memchr::memchr2_iter(STDOUT_MARKER[0], STDERR_MARKER[0], raw).find_map(|at| {
        let found = raw.get(at..at + MARKER_BYTES)?;
        let source = [Source::Stdout, Source::Stderr].into_iter().find(|source| found == source.marker())?;
        Some((at, source))
    })
}

/// Returns the length of the longest prefix of at most `bytes_max` that a client can parse on its own. Some
/// SDKs leak marker bytes into the output if a frame ends in or directly after a marker, and decode each frame
/// as UTF-8 separately.
pub fn safe_prefix_len(raw: &[u8], bytes_max: usize) -> usize {
    if raw.len() <= bytes_max {
        return raw.len();
    }
    let is_safe = |end: &usize| {
        let is_after_marker = [STDOUT_MARKER[0], STDERR_MARKER[0]].contains(&raw[end - 1]);
        let is_inside_character = raw[*end] & 0xC0 == 0x80;
        !is_after_marker && !is_inside_character
    };
    let line_end = memchr::memrchr(b'\n', &raw[..bytes_max]).map(|at| at + 1);
    line_end.or_else(|| (1..=bytes_max).rfind(is_safe)).unwrap_or(bytes_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(writes: &[(Source, &str)]) -> String {
        let mut framer = Framer::default();
        let bytes = writes.iter().flat_map(|(source, text)| framer.frame(*source, text.as_bytes())).collect();
        String::from_utf8(bytes).unwrap().replace("\x01\x01\x01", "<O>").replace("\x02\x02\x02", "<E>")
    }

    #[test]
    fn each_line_has_a_stream_marker() {
        assert_eq!(framed(&[(Source::Stdout, "a\nb\n"), (Source::Stderr, "c\n")]), "<O>a\n<O>b\n<E>c\n");
    }

    #[test]
    fn split_line_is_marked_once() {
        assert_eq!(framed(&[(Source::Stdout, "a"), (Source::Stdout, "b\nc")]), "<O>ab\n<O>c");
    }

    #[test]
    fn stream_change_within_a_line_is_marked() {
        let writes = [(Source::Stdout, "ask? "), (Source::Stderr, "warn\n"), (Source::Stdout, "yes\n")];

        assert_eq!(framed(&writes), "<O>ask? <E>warn\n<O>yes\n");
    }

    #[test]
    fn frames_end_outside_markers_and_characters() {
        let log = "\x01\x01\x01ab€€\x02\x02\x02😀c\n\x01\x01\x01d".repeat(3);
        for bytes_max in 7..log.len() {
            let mut rest = log.as_str();
            while !rest.is_empty() {
                // `split_at` panics inside a character.
                let (frame, after) = rest.split_at(safe_prefix_len(rest.as_bytes(), bytes_max));
                assert!(
                    (1..=bytes_max).contains(&frame.len()) && !frame.ends_with(['\x01', '\x02']),
                    "{frame:?}"
                );
                rest = after;
            }
        }
        assert_eq!(safe_prefix_len(&[1; 20], 8), 8);
    }
}
