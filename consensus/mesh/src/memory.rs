//! An in-process stream with the same EOF, reset and backpressure behaviour as a QUIC stream.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

use crate::dial::ByteStream;

/// Creates a connected pair of streams. A writer blocks once `capacity_bytes` are unread.
pub fn pair(capacity_bytes: usize) -> (ByteStream, ByteStream) {
    let (one, two) = tokio::io::duplex(capacity_bytes);
    let (one_reset, two_reset) = (Arc::<AtomicBool>::default(), Arc::<AtomicBool>::default());
    let end = |inner, local_reset: &Arc<AtomicBool>, peer_reset: &Arc<AtomicBool>| MemoryStream {
        inner,
        finished: false,
        local_reset: local_reset.clone(),
        peer_reset: peer_reset.clone(),
    };
    let (one, two) = (end(one, &one_reset, &two_reset), end(two, &two_reset, &one_reset));
    (Box::new(one), Box::new(two))
}

struct MemoryStream {
    inner: DuplexStream,
    finished: bool,
    /// Set when this end is dropped without a shutdown, so that the peer reads a reset instead of EOF.
    local_reset: Arc<AtomicBool>,
    peer_reset: Arc<AtomicBool>,
}

impl AsyncRead for MemoryStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (before, capacity) = (buf.filled().len(), buf.remaining());
        ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        let is_eof = capacity > 0 && buf.filled().len() == before;
        if is_eof && self.peer_reset.load(Ordering::Acquire) {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionReset,
                "stream reset by its other end",
            )));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MemoryStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.finished = true;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

impl Drop for MemoryStream {
    fn drop(&mut self) {
        // Set the flag before `inner` closes, because the peer checks it on EOF.
        if !self.finished {
            self.local_reset.store(true, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn shutdown_is_eof_and_drop_is_reset() {
        let (mut one, mut two) = pair(64);
        one.write_all(b"whole").await.unwrap();
        one.shutdown().await.unwrap();
        let mut text = String::new();
        two.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "whole");
        two.write_all(b"back").await.unwrap();
        drop(two);

        let result = one.read_to_string(&mut text).await;

        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
}
