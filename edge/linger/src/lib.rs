//! Keeps a server's early response from being lost in a proxy.
//!
//! A server that responds and closes without reading the whole request resets its connection. The proxy's next write
//! fails while the response is still in its receive buffer. If the proxy then drops the client's connection, that
//! second reset can also destroy a response that was already forwarded.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

#[cfg(test)]
mod tests;

/// How long a forwarded response has to reach the client before the client's connection may be reset.
pub const LINGER: Duration = Duration::from_secs(2);
/// How long writes are discarded while the response has not been read to its end.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(30);

/// How a read reports that the server has reset the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnReset {
    /// For HTTP clients, which know whether the response was complete.
    Fail,
    /// Fails once the last data is [`LINGER`] old. For relays that pass a failure on as a reset.
    FailAfterLinger,
    /// For relays whose clients see a failure as EOF anyway.
    Eof,
}

/// A proxy's connection to a server. After the server has closed it, writes are discarded instead of failing, until
/// the response has been read and has had time to reach the client.
pub struct ServerStream<S> {
    stream: S,
    on_reset: OnReset,
    /// Only for [`OnReset::FailAfterLinger`].
    last_data_at: Option<Instant>,
    delayed_reset: Option<Pin<Box<Sleep>>>,
    read_ended_at: Option<Instant>,
    write_failed_at: Option<Instant>,
}

impl<S> ServerStream<S> {
    pub fn new(stream: S, on_reset: OnReset) -> ServerStream<S> {
        ServerStream {
            stream,
            on_reset,
            last_data_at: None,
            delayed_reset: None,
            read_ended_at: None,
            write_failed_at: None,
        }
    }

    /// Replaces a write error with `discarded` while the error could destroy a response.
    fn or_discard<T>(&mut self, written: io::Result<T>, discarded: T) -> Poll<io::Result<T>> {
        if !written.as_ref().is_err_and(is_closed_by_peer) {
            return Poll::Ready(written);
        }
        let now = Instant::now();
        let deadline = match self.read_ended_at {
            Some(ended_at) => ended_at + LINGER,
            None => *self.write_failed_at.get_or_insert(now) + UNREAD_TIMEOUT,
        };
        Poll::Ready(if now < deadline { Ok(discarded) } else { written })
    }
}

/// Other errors, such as a revoked credential or a lost node, take effect at once.
fn is_closed_by_peer(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset | ErrorKind::NotConnected)
}

impl<S: AsyncRead + Unpin> AsyncRead for ServerStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(delay) = &mut this.delayed_reset {
            return delay.as_mut().poll(cx).map(|()| Err(ErrorKind::ConnectionReset.into()));
        }
        let capacity = buf.remaining();
        let read = ready!(Pin::new(&mut this.stream).poll_read(cx, buf));
        if buf.remaining() < capacity {
            this.last_data_at = (this.on_reset == OnReset::FailAfterLinger).then(Instant::now);
        } else if capacity > 0 {
            this.read_ended_at.get_or_insert_with(Instant::now);
        }
        if !read.as_ref().is_err_and(is_closed_by_peer) {
            return Poll::Ready(read);
        }
        match (this.on_reset, this.last_data_at) {
            (OnReset::Eof, _) => Poll::Ready(Ok(())),
            (OnReset::FailAfterLinger, Some(last_data_at)) => {
                let delay = this.delayed_reset.insert(Box::pin(sleep_until(last_data_at + LINGER)));
                delay.as_mut().poll(cx).map(|()| read)
            }
            _ => Poll::Ready(read),
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ServerStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        self.or_discard(written, bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices));
        self.or_discard(written, slices.iter().map(|slice| slice.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        self.or_discard(flushed, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = ready!(Pin::new(&mut self.stream).poll_shutdown(cx));
        self.or_discard(closed, ())
    }
}
