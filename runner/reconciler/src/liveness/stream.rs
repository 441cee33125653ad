//! A connection to a daemon that reports its traffic, and fails once the daemon is found to be hung.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use atoll_api::daemon::Unresponsive;
use atoll_runtime::ByteStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::Liveness;

pub(super) struct WatchedStream {
    stream: ByteStream,
    liveness: Arc<Liveness>,
    has_received: bool,
    /// Whether a request was sent, and nothing was received yet.
    awaits_response: bool,
    is_write_blocked: bool,
    /// Each direction has its own future, because different tasks may poll them.
    read_abort: Abort,
    write_abort: Abort,
}

type Abort = Pin<Box<WaitForCancellationFutureOwned>>;

impl WatchedStream {
    pub(super) fn new(
        stream: ByteStream,
        liveness: Arc<Liveness>,
        hung: &CancellationToken,
    ) -> WatchedStream {
        let abort = || Box::pin(hung.child_token().cancelled_owned());
        WatchedStream {
            stream,
            liveness,
            has_received: false,
            awaits_response: false,
            is_write_blocked: false,
            read_abort: abort(),
            write_abort: abort(),
        }
    }

    /// Updates the reasons to wait for the daemon, and the number of waiting connections.
    fn set_waiting(&mut self, awaits_response: bool, is_write_blocked: bool) {
        match (self.awaits_response || self.is_write_blocked, awaits_response || is_write_blocked) {
            (false, true) => self.liveness.state.lock().traffic.waiting += 1,
            (true, false) => self.liveness.state.lock().traffic.waiting -= 1,
            _ => {}
        }
        (self.awaits_response, self.is_write_blocked) = (awaits_response, is_write_blocked);
    }
}

impl Drop for WatchedStream {
    fn drop(&mut self) {
        self.set_waiting(false, false);
    }
}

/// Fails a pending operation once the daemon is found to be hung.
fn or_abort<T>(polled: Poll<io::Result<T>>, abort: &mut Abort, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
    match polled {
        Poll::Pending => abort.as_mut().poll(cx).map(|()| Err(Unresponsive.into())),
        ready => ready,
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if buffer.filled().len() > before {
            self.has_received = true;
            let is_write_blocked = self.is_write_blocked;
            self.set_waiting(false, is_write_blocked);
            self.liveness.record_response();
        }
        or_abort(polled, &mut self.read_abort, cx)
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        let awaits_response = !self.has_received;
        self.set_waiting(awaits_response, polled.is_pending());
        self.liveness.expect_response();
        or_abort(polled, &mut self.write_abort, cx)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
