//! Recovers the order of writes to stdout and stderr on gVisor, which has no packet-mode pipes and queues only
//! a few signals.
//!
//! The streams are unlinked FIFOs, and inotify reports the writes to them in order. It does not report their
//! lengths, so [`super::line_merge`] infers them when the process is several writes ahead of the reader.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::time::Duration;

use bytes::Bytes;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, mknodat, openat, unlinkat};
use tokio::io::unix::AsyncFd;

use super::line_merge::Batch;
use super::{BOTH, PIPE_BYTES, Source};
use crate::child::output::{CHUNK_BYTES, Tail, drain};
use crate::child::reaper::ExitWatch;
use crate::state_dir::ScratchDir;
use crate::sys::async_fd;

/// Bounds of the polling interval, which doubles while there is no output. Polling is needed because a write
/// causes no event while it is blocked on a full pipe.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// How long to wait for an event whose bytes may have been read already.
const LATE_EVENT_TIMEOUT: Duration = Duration::from_millis(20);
/// Limits for one batch from a process that keeps writing.
const BATCH_ROUNDS_MAX: usize = 256;
const BATCH_WRITES_MAX: usize = 64 * 1024;

pub struct ReadEnds {
    events: AsyncFd<OwnedFd>,
    watches: [i32; 2],
    /// `None` after EOF.
    pipes: [Option<File>; 2],
    /// Keeps the watch on the removed directory alive.
    _dir: File,
}

impl ReadEnds {
    /// Creates the FIFOs, and also returns their write ends.
    pub fn new() -> io::Result<(ReadEnds, [OwnedFd; 2])> {
        let dir = ScratchDir::in_memory()?;
        // An absolute path costs gVisor a system call on the host, which revalidates the root file system.
        let open_dir = File::open(&*dir)?;
        let (out, stdout) = create_fifo(&open_dir, "stdout")?;
        let (err, stderr) = create_fifo(&open_dir, "stderr")?;
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let watch =
            |name| inotify::add_watch(&events, dir.join(name), WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE);
        let watches = [watch("stdout")?, watch("stderr")?];
        // inotify coalesces identical consecutive events. A second event for each write prevents that.
        watch(".")?;
        let events = async_fd::descriptor(events)?;
        for name in ["stdout", "stderr"] {
            unlinkat(&open_dir, name, AtFlags::empty())?;
        }
        dir.remove_empty();
        let ends = ReadEnds { events, watches, pipes: [Some(out), Some(err)], _dir: open_dir };
        Ok((ends, [stdout, stderr]))
    }

    /// Appends the reported writes. Returns whether there were any events.
    fn read_events(&self, writes: &mut Vec<Source>) -> bool {
        let mut buffer = [MaybeUninit::uninit(); CHUNK_BYTES];
        let mut events = inotify::Reader::new(self.events.get_ref(), &mut buffer);
        let mut has_events = false;
        while let Ok(event) = events.next() {
            has_events = true;
            if event.events().contains(ReadFlags::MODIFY) {
                writes.extend(BOTH.into_iter().find(|source| self.watches[*source as usize] == event.wd()));
            }
            if writes.len() >= BATCH_WRITES_MAX && events.is_buffer_empty() {
                break;
            }
        }
        has_events
    }

    /// Appends the buffered output and returns its length.
    fn read_output(&mut self, output: &mut [Vec<u8>; 2]) -> usize {
        let mut total = 0;
        for (pipe, bytes) in self.pipes.iter_mut().zip(output) {
            let before = bytes.len();
            pipe.take_if(|pipe| match pipe.take(PIPE_BYTES as u64).read_to_end(bytes) {
                Ok(read) => read < PIPE_BYTES,
                Err(error) => error.kind() != io::ErrorKind::WouldBlock,
            });
            total += bytes.len() - before;
        }
        total
    }

    fn buffered_bytes(&self) -> usize {
        self.pipes.iter().flatten().map(|pipe| rustix::io::ioctl_fionread(pipe).unwrap_or(0) as usize).sum()
    }

    /// Waits for an unread event. Returns `false` on timeout.
    async fn wait_for_event(&self, timeout: Duration) -> bool {
        let readable = async {
            while let Ok(mut ready) = self.events.readable().await
                && rustix::io::ioctl_fionread(ready.get_inner()) == Ok(0)
            {
                ready.clear_ready();
            }
        };
        tokio::time::timeout(timeout, readable).await.is_ok()
    }
}

/// Returns a non-blocking read end and a blocking write end.
fn create_fifo(dir: &File, name: &str) -> io::Result<(File, OwnedFd)> {
    mknodat(dir, name, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
    let reader = openat(dir, name, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
    let writer = openat(dir, name, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::pipe::fcntl_setpipe_size(&writer, PIPE_BYTES)?;
    Ok((reader.into(), writer))
}

pub struct Reader {
    ends: ReadEnds,
    tail: Tail,
    poll_interval: Duration,
    batch: Batch,
    merged: VecDeque<(Source, Bytes)>,
    /// The chunk that [`Reader::next`] last returned.
    chunk: Bytes,
}

impl Reader {
    pub fn new(ends: ReadEnds, exit: ExitWatch) -> Reader {
        Reader {
            ends,
            tail: Tail::new(exit),
            poll_interval: POLL_INTERVAL_MIN,
            batch: Batch::default(),
            merged: VecDeque::new(),
            chunk: Bytes::new(),
        }
    }

    /// Returns the next chunk, or `None` when [`Tail`] considers the output finished. Cancel-safe.
    pub async fn next(&mut self) -> Option<(Source, &[u8])> {
        // The last chunk would keep the whole previous batch allocated.
        self.chunk = Bytes::new();
        while self.merged.is_empty() {
            if self.batch.output.iter().all(Vec::is_empty) && !self.wait_for_output().await {
                return None;
            }
            self.fill_batch().await;
            self.merged = std::mem::take(&mut self.batch).merge();
        }
        let (source, mut bytes) = self.merged.pop_front()?;
        self.chunk = bytes.split_to(bytes.len().min(CHUNK_BYTES));
        if !bytes.is_empty() {
            self.merged.push_front((source, bytes));
        }
        Some((source, &self.chunk))
    }

    /// Waits until the pipes should be read. Returns `false` if the output is finished.
    async fn wait_for_output(&mut self) -> bool {
        // An endless writer must not starve the daemon's thread.
        tokio::task::yield_now().await;
        if self.ends.pipes.iter().all(Option::is_none) || self.tail.is_done(|| self.ends.buffered_bytes()) {
            return false;
        }
        tokio::select! {
            biased;
            _ = self.ends.wait_for_event(self.poll_interval) => true,
            () = self.tail.exited(), if !self.tail.has_exited() => true,
            () = self.tail.idle_timeout() => self.ends.buffered_bytes() > 0,
        }
    }

    /// Reads until the batch's events and bytes belong to the same writes.
    async fn fill_batch(&mut self) {
        self.ends.read_events(&mut self.batch.writes);
        let (mut total, mut has_waited) = (0, false);
        for _ in 0..BATCH_ROUNDS_MAX {
            let read = self.ends.read_output(&mut self.batch.output);
            self.tail.record_read(read);
            total += read;
            if total >= PIPE_BYTES || self.batch.writes.len() >= BATCH_WRITES_MAX {
                break;
            }
            if self.ends.read_events(&mut self.batch.writes) {
                continue;
            }
            // The kernel queues an event after its bytes have become readable.
            let should_wait = !has_waited && !self.tail.has_exited() && self.batch.may_lack_a_write();
            if !should_wait || !self.ends.wait_for_event(LATE_EVENT_TIMEOUT).await {
                break;
            }
            has_waited = true;
        }
        self.poll_interval =
            if total > 0 { POLL_INTERVAL_MIN } else { POLL_INTERVAL_MAX.min(2 * self.poll_interval) };
    }
}

/// Drains the pipes of an exited process, like [`crate::child::output::Stream`].
impl Drop for Reader {
    fn drop(&mut self) {
        if self.tail.has_exited() {
            self.ends
                .pipes
                .iter_mut()
                .filter_map(Option::take)
                .for_each(|pipe| drain::discard_output(pipe.into()));
        }
    }
}
