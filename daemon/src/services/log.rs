//! A ring buffer with a service's most recent output. It is kept in memory while the sandbox runs, because a
//! log file would add to every checkpoint and could fill the disk.

use atoll_api::services::ServiceLogs;
use parking_lot::{Mutex, MutexGuard};

use super::log_times::LogTimes;
use crate::child::output::ring::Ring;
use crate::sys::clock::now_ms;

const BYTES_MAX: usize = 256 * 1024;
pub(super) const SAVED_BYTES_MAX: usize = 2 * size_of::<u64>() + BYTES_MAX;
/// The largest integer that JavaScript clients represent exactly.
const OFFSET_MAX: u64 = (1 << 53) - 1;

pub(super) struct Log(Mutex<Buffer>);

struct Buffer {
    ring: Ring<BYTES_MAX>,
    /// The offset of the first byte that was ever written.
    origin: u64,
    /// The offset of the first byte in `ring`.
    start: u64,
    /// The offset of the next byte.
    end: u64,
    times: LogTimes,
}

impl Log {
    /// Offsets start at a random value, so that an offset into a log that was lost is recognized as foreign.
    /// They stay below [`OFFSET_MAX`].
    pub fn new() -> Log {
        let origin = uuid::Uuid::new_v4().as_u64_pair().0 >> 16;
        Log(Mutex::new(Buffer {
            ring: Ring::default(),
            origin,
            start: origin,
            end: origin,
            times: LogTimes::default(),
        }))
    }

    /// Serializes the log with its offsets, so that clients can continue to follow it after a restore.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut buffer = self.lock();
        let mut saved = [buffer.origin.to_be_bytes(), buffer.start.to_be_bytes()].concat();
        saved.extend(buffer.ring.bytes());
        saved
    }

    pub fn times_to_bytes(&self) -> Vec<u8> {
        self.lock().times.to_bytes()
    }

    /// Replaces the log with the results of [`Log::to_bytes`] and [`Log::times_to_bytes`]. Invalid input is ignored.
    pub fn restore(&self, saved: &[u8], times: &[u8]) {
        let Some((origin, rest)) = saved.split_first_chunk::<8>() else { return };
        let Some((start, bytes)) = rest.split_first_chunk::<8>() else { return };
        let (origin, start) = (u64::from_be_bytes(*origin), u64::from_be_bytes(*start));
        if (origin..=OFFSET_MAX).contains(&start) {
            *self.lock() =
                Buffer { ring: Ring::default(), origin, start, end: start, times: LogTimes::default() };
            self.push(bytes);
            self.lock().times = LogTimes::from_bytes(times);
        }
    }

    pub fn push(&self, bytes: &[u8]) {
        let mut buffer = self.lock();
        let offset = buffer.end;
        buffer.times.record(offset, now_ms() / 1000);
        buffer.end += bytes.len() as u64;
        buffer.start += buffer.ring.push(bytes) as u64;
    }

    /// Adds a message from the supervisor on its own line.
    pub fn note(&self, message: &str) {
        if self.lock().ring.last_byte().is_some_and(|byte| byte != b'\n') {
            self.push(b"\n");
        }
        self.push(format!("[atoll] {message}\n").as_bytes());
    }

    /// Returns the output from `offset`, or all retained output if `offset` is outside it.
    pub fn read(&self, offset: u64) -> ServiceLogs {
        self.read_with(offset, false)
    }

    /// Like [`Log::read`], and optionally starts each line with its time.
    pub fn read_with(&self, offset: u64, timestamps: bool) -> ServiceLogs {
        let mut buffer = self.lock();
        let Buffer { origin, start, .. } = *buffer;
        let Buffer { ring, times, .. } = &mut *buffer;
        let retained = ring.bytes();
        let is_retained = (start..=start + retained.len() as u64).contains(&offset);
        let from = if is_retained { offset } else { start };
        let (earlier, bytes) = retained.split_at((from - start) as usize);
        let bytes = without_partial_character(bytes);
        ServiceLogs {
            text: match timestamps {
                true => times.stamp(bytes, from, earlier.last().copied()),
                false => String::from_utf8_lossy(bytes).into_owned(),
            },
            next_offset: from + bytes.len() as u64,
            truncated: !is_retained && start > origin,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.0.lock()
    }
}

fn without_partial_character(bytes: &[u8]) -> &[u8] {
    let tail = bytes.utf8_chunks().last().map(|chunk| chunk.invalid()).unwrap_or_default();
    let is_partial = std::str::from_utf8(tail).is_err_and(|error| error.error_len().is_none());
    if is_partial { &bytes[..bytes.len() - tail.len()] } else { bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_log_keeps_its_offsets() {
        let (log, restored) = (Log::new(), Log::new());
        log.push(b"one");
        let offset = log.read(0).next_offset;
        log.push(b"two");

        restored.restore(&log.to_bytes(), &log.times_to_bytes());
        restored.restore(b"too short", &[]);
        restored.restore(&[0xff; 32], &[]);

        assert_eq!(restored.read(0).text, "onetwo");
        assert_eq!(restored.read(offset).text, "two");
        assert_eq!(restored.read_with(0, true), log.read_with(0, true));
    }

    #[test]
    fn reads_continue_at_character_boundaries_and_report_gaps() {
        let log = Log::new();
        log.push(b"caf\xc3");
        let first = log.read(0);
        assert_eq!((first.text.as_str(), first.truncated), ("caf", false));

        log.push(b"\xa9");
        assert_eq!(log.read(first.next_offset).text, "é");
        assert_eq!(log.read(u64::MAX).text, "café");

        log.push(&vec![b'x'; BYTES_MAX]);
        let last = log.read(first.next_offset);
        assert_eq!((last.text.len(), last.truncated), (BYTES_MAX, true));
        assert_eq!(log.read(last.next_offset).text, "");
    }
}
