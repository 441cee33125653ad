//! Drains pipes whose output is no longer needed but that still have writers, such as a background server
//! that outlives its command. Closing the pipe would kill the writer with SIGPIPE, and ignoring it would
//! block the writer once the pipe is full, so the output is read and discarded.

use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::pipe::fcntl_setpipe_size;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::runtime::Handle;

/// Drained pipes shrink to this size, because the kernel limits pipe memory per user.
const PIPE_BYTES: usize = 64 * 1024;
/// Delay between reads. It throttles an endless writer and limits the daemon's CPU use.
const DRAIN_INTERVAL: Duration = Duration::from_millis(1);

/// A pipe that is drained instead of closed when dropped.
pub struct DrainOnDrop(Option<pipe::Receiver>);

impl DrainOnDrop {
    pub fn new(pipe: pipe::Receiver) -> DrainOnDrop {
        DrainOnDrop(Some(pipe))
    }

    /// Returns the pipe, or `None` after EOF.
    pub fn pipe(&self) -> Option<&pipe::Receiver> {
        self.0.as_ref()
    }

    /// Reads from the pipe, returning 0 on EOF. Cancel-safe.
    pub async fn read(&mut self, buffer: &mut [u8]) -> usize {
        let Some(pipe) = &mut self.0 else { return 0 };
        let read = pipe.read(buffer).await.unwrap_or(0);
        if read == 0 {
            self.0 = None;
        }
        read
    }
}

impl Drop for DrainOnDrop {
    fn drop(&mut self) {
        if let Some(pipe) = self.0.take().and_then(|pipe| pipe.into_nonblocking_fd().ok()) {
            discard_output(pipe);
        }
    }
}

/// Discards the pipe's output in the background until all writers have closed it.
pub fn discard_output(pipe: OwnedFd) {
    // Without a runtime, the daemon and all sandbox processes are shutting down.
    let Ok(runtime) = Handle::try_current() else { return };
    // Turn off write notifications, which no longer have a listener (see `write_signals`).
    let _ =
        fcntl_getfl(&pipe).and_then(|flags| fcntl_setfl(&pipe, (flags - OFlags::ASYNC) | OFlags::NONBLOCK));
    let _ = fcntl_setpipe_size(&pipe, PIPE_BYTES);
    // The task exits on EOF.
    runtime.spawn(async move {
        let Ok(pipe) = pipe::Receiver::from_owned_fd_unchecked(pipe) else { return };
        while pipe.readable().await.is_ok() && read_all(&pipe) {
            tokio::time::sleep(DRAIN_INTERVAL).await;
        }
    });
}

/// Discards the buffered bytes. Returns whether the pipe is still open.
fn read_all(pipe: &pipe::Receiver) -> bool {
    const PAGES_MAX: usize = PIPE_BYTES / 4096;
    let mut scratch = [0; 4096];
    for _ in 0..PAGES_MAX {
        match pipe.try_read(&mut scratch) {
            Ok(0) => return false,
            Ok(_) => {}
            Err(error) => return error.kind() == std::io::ErrorKind::WouldBlock,
        }
    }
    true
}
