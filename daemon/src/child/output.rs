//! Reads a process's output until the pipe closes, or until shortly after the process exits if one of its
//! children keeps the pipe open.

pub mod drain;
pub mod interleaved;
pub mod ring;
pub mod split;
pub mod terminal;
pub mod transcript;
pub mod write_signals;

use std::time::{Duration, Instant};

use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use super::reaper::ExitWatch;

pub const CHUNK_BYTES: usize = 16 * 1024;
/// If a background child keeps the pipe open after the process exits, reading stops after this much idle
/// time.
const AFTER_EXIT_IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// Time and size limits for output after exit, even if a child keeps writing. They suffice for output that
/// passes through `tee`.
const AFTER_EXIT_TIMEOUT: Duration = Duration::from_millis(300);
const AFTER_EXIT_BYTES_MAX: usize = 1024 * 1024;

pub struct Stream {
    /// `None` after EOF.
    pipe: Option<pipe::Receiver>,
    tail: Tail,
    buffer: Box<[u8]>,
}

/// Decides when to stop reading from a process that has exited but whose pipes are still open.
pub struct Tail {
    exit: ExitWatch,
    after_exit: Option<AfterExit>,
}

/// Read progress after exit. Bytes that were already in the pipes are always read, however slow the consumer
/// is.
struct AfterExit {
    pending_bytes: usize,
    extra_bytes: usize,
    deadline: Instant,
}

impl Tail {
    pub fn new(exit: ExitWatch) -> Tail {
        Tail { exit, after_exit: None }
    }

    /// Returns whether to stop reading. `buffered_bytes` returns the number of bytes currently in the pipes.
    pub fn is_done(&mut self, buffered_bytes: impl FnOnce() -> usize) -> bool {
        if self.exit.status().is_none() {
            return false;
        }
        let after = self.after_exit.get_or_insert_with(|| AfterExit {
            pending_bytes: buffered_bytes(),
            extra_bytes: 0,
            deadline: Instant::now() + AFTER_EXIT_TIMEOUT,
        });
        after.pending_bytes == 0
            && (Instant::now() > after.deadline || after.extra_bytes > AFTER_EXIT_BYTES_MAX)
    }

    pub fn record_read(&mut self, bytes: usize) {
        if let Some(after) = &mut self.after_exit {
            let pending = bytes.min(after.pending_bytes);
            after.pending_bytes -= pending;
            after.extra_bytes += bytes - pending;
        }
    }

    pub fn has_exited(&self) -> bool {
        self.exit.status().is_some()
    }

    pub async fn exited(&self) {
        self.exit.clone().exited().await;
    }

    /// Waits for the process to exit, and then for the idle timeout.
    pub async fn idle_timeout(&self) {
        self.exited().await;
        tokio::time::sleep(AFTER_EXIT_IDLE_TIMEOUT).await;
    }
}

impl Stream {
    pub fn new(pipe: pipe::Receiver, exit: ExitWatch) -> Stream {
        Stream { pipe: Some(pipe), tail: Tail::new(exit), buffer: vec![0; CHUNK_BYTES].into() }
    }

    /// Returns the next chunk, or `None` at the end of the output. Cancel-safe.
    pub async fn next(&mut self) -> Option<&[u8]> {
        let pipe = self.pipe.as_mut()?;
        if self.tail.is_done(|| rustix::io::ioctl_fionread(&*pipe).map_or(0, |bytes| bytes as usize)) {
            return None;
        }
        let read = tokio::select! {
            biased;
            read = pipe.read(&mut self.buffer) => read.unwrap_or(0),
            () = self.tail.idle_timeout() => return None,
        };
        if read == 0 {
            self.pipe = None;
        }
        self.tail.record_read(read);
        (read > 0).then(|| &self.buffer[..read])
    }
}

/// If the process is still running, the broken pipe tells it that the reader is gone. If it has exited, the
/// pipe is drained so that its background children survive.
impl Drop for Stream {
    fn drop(&mut self) {
        if self.tail.has_exited()
            && let Some(pipe) = self.pipe.take().and_then(|pipe| pipe.into_nonblocking_fd().ok())
        {
            drain::discard_output(pipe);
        }
    }
}
