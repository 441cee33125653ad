//! Recovers the order of writes to stdout and stderr on Linux.
//!
//! The kernel signals each write in order ([`WriteSignals`]), and the pipes are in packet mode
//! (`O_DIRECT`), so one packet is read per signal. A write larger than a page becomes several packets, all
//! full except the last. The order is exact while the process is at most 256 writes (the pipe's capacity)
//! ahead of the reader. A process that blocks on a full pipe causes one extra signal, so a write may then be
//! reported one position early.
//!
//! Each packet occupies a page. A process that drops output when the pipe is full (Node.js does at exit) must
//! not get less capacity than in an ordinary pipe. The pipes are therefore sixteen times the default size,
//! and packet mode is turned off once the process makes its stream non-blocking. The limit of 256 writes then
//! applies only until the first read, usually tens of microseconds. Without packet mode the order depends on
//! how quickly the daemon reads. The same holds for concurrent writers and for a process that reopens
//! `/dev/stdout`. Bytes are never lost or reordered within a stream.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};

use super::{BOTH, PIPE_BYTES, Source};
use crate::child::output::write_signals::{Listener, WriteSignals};
use crate::child::output::{CHUNK_BYTES, Tail, drain};
use crate::child::reaper::ExitWatch;

/// The maximum size of a pipe packet.
const PAGE_BYTES: usize = 4096;
/// Fallback polling interval. Data that is present at two consecutive polls is read without a signal.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Polling interval if the kernel sends no write signals.
const NO_SIGNALS_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Yield after this many reads, so that an endless writer cannot starve the daemon's thread.
const READS_PER_YIELD: u32 = 64;

pub struct ReadEnds {
    listener: Listener,
    ends: [ReadEnd; 2],
}

struct ReadEnd {
    pipe: OwnedFd,
    /// A duplicate of the write end, used to observe its flags. Closed when the process exits.
    writer: Option<OwnedFd>,
    mode: PipeMode,
}

/// Whether a pipe preserves write boundaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PipeMode {
    Packet,
    ByteStream,
}

impl ReadEnds {
    /// Creates the pipes, and also returns their write ends.
    pub fn new(signals: &WriteSignals) -> io::Result<(ReadEnds, [OwnedFd; 2])> {
        let [(out, stdout), (err, stderr)] = [ReadEnd::new()?, ReadEnd::new()?];
        // Register the pipes in `Source` order, before any writer exists.
        let listener = signals.listen(&[out.pipe.as_fd(), err.pipe.as_fd()]);
        Ok((ReadEnds { listener, ends: [out, err] }, [stdout, stderr]))
    }
}

impl ReadEnd {
    /// Creates a pipe, and returns its read end and the child's write end.
    fn new() -> io::Result<(ReadEnd, OwnedFd)> {
        let (pipe, write_end) = pipe_with(PipeFlags::CLOEXEC)?;
        rustix::io::ioctl_fionbio(&pipe, true)?;
        let is_large = fcntl_setpipe_size(&write_end, PIPE_BYTES).is_ok_and(|bytes| bytes >= PIPE_BYTES);
        let is_packet_mode = is_large
            && fcntl_getfl(&write_end)
                .and_then(|flags| fcntl_setfl(&write_end, flags | OFlags::DIRECT))
                .is_ok();
        let mode = if is_packet_mode { PipeMode::Packet } else { PipeMode::ByteStream };
        Ok((ReadEnd { pipe, writer: Some(write_end.try_clone()?), mode }, write_end))
    }

    fn disable_packets_if_nonblocking(&mut self) {
        let Some(writer) = self.writer.as_ref().filter(|_| self.mode == PipeMode::Packet) else { return };
        if let Ok(flags) = fcntl_getfl(writer)
            && flags.contains(OFlags::NONBLOCK)
        {
            let _ = fcntl_setfl(writer, flags - OFlags::DIRECT);
            self.mode = PipeMode::ByteStream;
        }
    }
}

/// Reads a process's stdout and stderr in the order of writes.
pub struct Reader {
    // Declared first, so that it is dropped before the pipes.
    listener: Listener,
    ends: [Option<ReadEnd>; 2],
    /// Writes that have been signalled but not yet read.
    writes: VecDeque<Source>,
    /// Whether the last poll found data for which no signal has arrived since.
    has_unsignalled_data: bool,
    tail: Tail,
    buffer: Box<[u8]>,
    reads: u32,
}

impl Reader {
    pub fn new(read_ends: ReadEnds, exit: ExitWatch) -> Reader {
        Reader {
            listener: read_ends.listener,
            ends: read_ends.ends.map(Some),
            writes: VecDeque::new(),
            has_unsignalled_data: false,
            tail: Tail::new(exit),
            buffer: vec![0; CHUNK_BYTES].into(),
            reads: 0,
        }
    }

    /// Returns the next write, or `None` when [`Tail`] considers the output finished. Cancel-safe.
    pub async fn next(&mut self) -> Option<(Source, &[u8])> {
        loop {
            if self.tail.has_exited() {
                // The duplicated write ends would prevent EOF.
                self.ends.iter_mut().flatten().for_each(|end| end.writer = None);
            }
            if self.ends.iter().all(Option::is_none) || self.tail.is_done(|| buffered_bytes(&self.ends)) {
                return None;
            }
            self.reads = self.reads.wrapping_add(1);
            if self.reads.is_multiple_of(READS_PER_YIELD) {
                tokio::task::yield_now().await;
            }
            let Some(source) = self.writes.pop_front() else {
                if self.collect_signals() {
                    continue;
                }
                let poll_interval =
                    if self.listener.has_signals() { POLL_INTERVAL } else { NO_SIGNALS_POLL_INTERVAL };
                let has_writers = self.ends.iter().flatten().any(|end| end.writer.is_some());
                let is_idle = tokio::select! {
                    biased;
                    () = self.listener.notified() => continue,
                    () = self.tail.exited(), if has_writers => continue,
                    () = self.tail.idle_timeout() => true,
                    () = tokio::time::sleep(poll_interval) => false,
                };
                // If this task was delayed, the timer may fire while signals are pending. Check for them
                // first, to avoid reading a write out of order.
                if self.collect_signals() {
                    continue;
                }
                let has_data = buffered_bytes(&self.ends) > 0;
                if is_idle && !has_data {
                    return None;
                }
                if is_idle || !self.listener.has_signals() || (self.has_unsignalled_data && has_data) {
                    self.writes.extend(BOTH);
                }
                self.has_unsignalled_data = has_data;
                continue;
            };
            if let Some(bytes) = self.read(source) {
                self.tail.record_read(bytes);
                return Some((source, &self.buffer[..bytes]));
            }
        }
    }

    /// Collects pending write signals. Returns whether there were any.
    fn collect_signals(&mut self) -> bool {
        self.writes.extend(self.listener.writes().into_iter().map(|index| BOTH[usize::from(index) % 2]));
        if self.writes.is_empty() {
            return false;
        }
        self.has_unsignalled_data = false;
        self.ends.iter_mut().flatten().for_each(ReadEnd::disable_packets_if_nonblocking);
        true
    }

    fn read(&mut self, source: Source) -> Option<usize> {
        let end = self.ends[source as usize].as_ref()?;
        let mode = end.mode;
        // In packet mode, a read returns one packet regardless of the buffer size.
        match rustix::io::read(&end.pipe, &mut *self.buffer) {
            Ok(bytes) if bytes > 0 => {
                let has_more = match mode {
                    PipeMode::Packet => bytes >= PAGE_BYTES,
                    PipeMode::ByteStream => true,
                };
                if has_more {
                    self.writes.push_front(source);
                }
                Some(bytes)
            }
            Err(Errno::INTR) => {
                self.writes.push_front(source);
                None
            }
            Err(Errno::AGAIN) => None,
            Ok(_) | Err(_) => {
                self.ends[source as usize] = None;
                None
            }
        }
    }
}

/// Drains the pipes of an exited process, like [`crate::child::output::Stream`].
impl Drop for Reader {
    fn drop(&mut self) {
        if self.tail.has_exited() {
            self.ends.iter_mut().filter_map(Option::take).for_each(|end| drain::discard_output(end.pipe));
        }
    }
}

fn buffered_bytes(ends: &[Option<ReadEnd>; 2]) -> usize {
    let available = |end: &ReadEnd| {
        rustix::io::ioctl_fionread(&end.pipe).map_or(0, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX))
    };
    ends.iter().flatten().map(available).sum()
}
