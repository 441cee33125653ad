//! A job's in-memory output log. The oldest output is dropped when the log exceeds its limit.
//!
//! A cursor is a byte offset from the start of the job's output. Clients pass a cursor to read the output
//! that follows it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use tokio::sync::watch;

use crate::utf8::incomplete_len;

/// Maximum size of one job's log.
const LOG_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Budget for all logs. While it is exceeded, a log that grows is trimmed to `OVER_BUDGET_BYTES_MAX`.
const TOTAL_BYTES_MAX: usize = 4 * LOG_BYTES_MAX;
const OVER_BUDGET_BYTES_MAX: usize = 1024 * 1024;
const CHUNK_BYTES_MAX: usize = 16 * 1024;
/// Memory overhead per chunk, in bytes.
const CHUNK_OVERHEAD: usize = 96;
const PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Channel {
    Stdout,
    Stderr,
    Pty,
    /// Rich output of a code run. In this channel and the next two, each frame is one JSON object.
    Display,
    ExecuteResult,
    Error,
}

impl Channel {
    fn is_text(self) -> bool {
        matches!(self, Channel::Stdout | Channel::Stderr | Channel::Pty)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Text,
    Base64,
}

#[derive(Debug, PartialEq, Eq)]
pub enum CursorError {
    /// The output at the cursor has been dropped.
    Expired { first_available: u64 },
    /// The cursor is beyond the end of the output.
    Unknown,
}

/// Tracks the total memory used by all logs.
#[derive(Default)]
pub struct LogBudget(AtomicUsize);

impl LogBudget {
    /// Returns whether another full log would exceed the budget.
    pub fn is_nearly_full(&self) -> bool {
        self.0.load(Ordering::Relaxed) + LOG_BYTES_MAX > TOTAL_BYTES_MAX
    }

    fn is_exceeded(&self) -> bool {
        self.0.load(Ordering::Relaxed) > TOTAL_BYTES_MAX
    }

    fn change(&self, before: usize, after: usize) {
        // Add first, so that the counter never understates the usage.
        self.0.fetch_add(after, Ordering::Relaxed);
        self.0.fetch_sub(before, Ordering::Relaxed);
    }
}

pub struct Log {
    inner: Mutex<Inner>,
    budget: Arc<LogBudget>,
    /// The end offset. Watchers are also notified when the log closes.
    end: watch::Sender<u64>,
}

struct Inner {
    retain: bool,
    chunks: VecDeque<Chunk>,
    cost: usize,
    /// The offset of the first retained chunk.
    first: u64,
    is_closed: bool,
}

struct Chunk {
    channel: Channel,
    at_ms: i64,
    start: u64,
    bytes: Vec<u8>,
}

impl Chunk {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Frame {
    pub channel: Channel,
    /// The offset just past this frame.
    pub cursor: u64,
    pub bytes: Vec<u8>,
    pub at_ms: i64,
}

#[derive(Debug)]
pub struct Page {
    pub frames: Vec<Frame>,
    pub next: u64,
    /// Whether the log is closed and this page reaches its end.
    pub is_last: bool,
    pub first_available: u64,
}

impl Log {
    pub fn new(retain: bool, budget: Arc<LogBudget>) -> Log {
        let inner = Inner { retain, chunks: VecDeque::new(), cost: 0, first: 0, is_closed: false };
        Log { inner: Mutex::new(inner), budget, end: watch::Sender::new(0) }
    }

    pub fn push(&self, channel: Channel, bytes: &[u8], at_ms: i64) {
        if bytes.is_empty() {
            return;
        }
        let end = *self.end.borrow() + bytes.len() as u64;
        {
            let mut inner = self.lock();
            let before = inner.cost;
            match inner.retain {
                true => inner.push(channel, bytes, at_ms, end),
                false => inner.first = end,
            }
            inner.trim(if self.budget.is_exceeded() { OVER_BUDGET_BYTES_MAX } else { LOG_BYTES_MAX });
            self.budget.change(before, inner.cost);
        }
        self.end.send_replace(end);
    }

    pub fn close(&self) {
        self.lock().is_closed = true;
        self.end.send_modify(|_| {});
    }

    /// Discards all output. Returns whether the log contained any.
    pub fn clear(&self) -> bool {
        let mut inner = self.lock();
        let before = std::mem::take(&mut inner.cost);
        inner.chunks = VecDeque::new();
        inner.first = self.end();
        self.budget.change(before, 0);
        before > 0
    }

    /// Returns a receiver on which followers wait after reading a page.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.end.subscribe()
    }

    pub fn end(&self) -> u64 {
        *self.end.borrow()
    }

    pub fn first_available(&self) -> u64 {
        self.lock().first
    }

    /// Returns the output after the cursor, or from the oldest retained byte for `None`. In text encoding, an
    /// incomplete trailing character is withheld while more output may follow.
    pub fn page(
        &self,
        after: Option<u64>,
        frames_max: usize,
        encoding: Encoding,
    ) -> Result<Page, CursorError> {
        let inner = self.lock();
        let end = *self.end.borrow();
        let after = match after {
            Some(after) if after > end => return Err(CursorError::Unknown),
            Some(after) if after < inner.first => {
                return Err(CursorError::Expired { first_available: inner.first });
            }
            after => after.unwrap_or(inner.first),
        };
        let (mut frames, mut next, mut bytes_left) = (Vec::new(), after, PAGE_BYTES_MAX);
        let from = inner.chunks.partition_point(|chunk| chunk.end() <= after);
        for (index, chunk) in inner.chunks.iter().enumerate().skip(from) {
            if frames.len() >= frames_max || bytes_left == 0 {
                break;
            }
            let skipped = usize::try_from(after.saturating_sub(chunk.start)).unwrap_or(usize::MAX);
            let mut bytes = &chunk.bytes[skipped.min(chunk.bytes.len())..];
            let may_grow = index + 1 == inner.chunks.len() && !inner.is_closed;
            if encoding == Encoding::Text && may_grow && chunk.channel.is_text() {
                bytes = &bytes[..bytes.len() - incomplete_len(bytes)];
            }
            if bytes.is_empty() {
                break;
            }
            next = chunk.end() - (chunk.bytes.len() - skipped - bytes.len()) as u64;
            bytes_left = bytes_left.saturating_sub(bytes.len());
            frames.push(Frame {
                channel: chunk.channel,
                cursor: next,
                bytes: bytes.to_vec(),
                at_ms: chunk.at_ms,
            });
        }
        // Skip output that was not retained.
        if inner.chunks.is_empty() {
            next = end;
        }
        Ok(Page { frames, next, is_last: inner.is_closed && next == end, first_available: inner.first })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl Inner {
    fn push(&mut self, channel: Channel, bytes: &[u8], at_ms: i64, end: u64) {
        let start = end - bytes.len() as u64;
        match self.chunks.back_mut() {
            Some(last)
                if last.channel == channel
                    && channel.is_text()
                    && last.bytes.len() + bytes.len() <= CHUNK_BYTES_MAX =>
            {
                last.bytes.extend_from_slice(bytes);
            }
            last => {
                // Move an incomplete trailing character to the new chunk.
                let previous = last.filter(|last| last.channel == channel && channel.is_text());
                let carried = previous.map_or(Vec::new(), |last| {
                    last.bytes.split_off(last.bytes.len() - incomplete_len(&last.bytes))
                });
                let start = start - carried.len() as u64;
                self.chunks.push_back(Chunk { channel, at_ms, start, bytes: [&carried, bytes].concat() });
                self.cost += CHUNK_OVERHEAD;
            }
        }
        self.cost += bytes.len();
    }

    fn trim(&mut self, bytes_max: usize) {
        while self.cost > bytes_max && self.chunks.len() > 1 {
            let Some(dropped) = self.chunks.pop_front() else { break };
            self.cost -= dropped.bytes.len() + CHUNK_OVERHEAD;
            self.first = dropped.end();
        }
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(page: &Page) -> Vec<(Channel, String)> {
        let text = |frame: &Frame| (frame.channel, String::from_utf8(frame.bytes.clone()).unwrap());
        page.frames.iter().map(text).collect()
    }

    #[test]
    fn paging_returns_each_byte_once() {
        let log = Log::new(true, Arc::default());
        log.push(Channel::Stdout, b"one ", 1);
        let first = log.page(None, 9, Encoding::Text).unwrap();
        log.push(Channel::Stdout, b"two", 2);
        log.push(Channel::Stderr, b"oh", 3);
        let second = log.page(Some(first.next), 9, Encoding::Text).unwrap();
        log.close();
        let third = log.page(Some(second.next), 9, Encoding::Text).unwrap();

        assert_eq!(texts(&first), [(Channel::Stdout, "one ".into())]);
        assert_eq!(texts(&second), [(Channel::Stdout, "two".into()), (Channel::Stderr, "oh".into())]);
        assert!(!second.is_last && third.is_last && third.frames.is_empty());
        assert_eq!(log.page(Some(99), 9, Encoding::Text).unwrap_err(), CursorError::Unknown);
    }

    #[test]
    fn text_frames_never_split_a_character() {
        let text = "aä€😀".repeat(9_000);
        for step in [1, 3, 4_097] {
            let log = Log::new(true, Arc::default());
            let (mut read, mut cursor) = (String::new(), None);
            for chunk in text.as_bytes().chunks(step) {
                log.push(Channel::Pty, chunk, 0);
                if step > 1 {
                    let page = log.page(cursor, usize::MAX, Encoding::Text).unwrap();
                    read.extend(texts(&page).into_iter().map(|(_, text)| text));
                    cursor = Some(page.next);
                }
            }
            log.close();
            let page = log.page(cursor, usize::MAX, Encoding::Text).unwrap();
            read.extend(texts(&page).into_iter().map(|(_, text)| text));
            assert!(read == text, "by {step}");
        }
    }

    #[test]
    fn overflow_drops_old_output_and_expires_cursors() {
        let log = Log::new(true, Arc::default());
        for _ in 0..3_000 {
            log.push(Channel::Stdout, &[b'x'; CHUNK_BYTES_MAX], 0);
        }

        let page = log.page(None, 1, Encoding::Base64).unwrap();

        assert!(page.first_available > 0 && log.lock().cost <= LOG_BYTES_MAX);
        assert_eq!(page.frames[0].bytes.len(), CHUNK_BYTES_MAX);
        let expired = CursorError::Expired { first_available: page.first_available };
        assert_eq!(log.page(Some(0), 1, Encoding::Base64).unwrap_err(), expired);
    }

    #[test]
    fn total_log_memory_is_bounded() {
        let budget = Arc::<LogBudget>::default();
        let filled = || {
            let log = Log::new(true, budget.clone());
            (0..2_100).for_each(|_| log.push(Channel::Stdout, &[b'x'; CHUNK_BYTES_MAX], 0));
            log
        };
        let (logs, used) = (Vec::from_iter((0..9).map(|_| filled())), || budget.0.load(Ordering::Relaxed));
        assert!(used() < TOTAL_BYTES_MAX + 6 * OVER_BUDGET_BYTES_MAX, "{}", used());
        assert!(budget.is_nearly_full() && logs[0].clear() && !logs[0].clear());
        assert_eq!(logs[0].page(None, 1, Encoding::Text).unwrap().next, logs[0].end());
        drop(logs);
        assert_eq!(used(), 0);
    }

    #[test]
    fn disabled_log_retains_nothing() {
        let log = Log::new(false, Arc::default());
        log.push(Channel::Stdout, b"secret", 0);
        log.close();

        let page = log.page(None, 9, Encoding::Text).unwrap();
        assert!(page.frames.is_empty() && page.is_last && page.first_available == 6);
    }

    #[test]
    fn json_frames_are_not_coalesced() {
        let log = Log::new(true, Arc::default());
        log.push(Channel::Display, b"{}", 0);
        log.push(Channel::Display, b"[]", 0);
        assert_eq!(log.page(None, 9, Encoding::Text).unwrap().frames.len(), 2);
    }
}
