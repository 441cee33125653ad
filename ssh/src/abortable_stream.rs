//! Wraps the client's TCP stream with an abort token and a write stall timeout. Both are needed because
//! russh's own timers do not run while it awaits a write.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

pub(crate) struct AbortableStream<S> {
    stream: S,
    abort: Pin<Box<WaitForCancellationFutureOwned>>,
    is_aborted: bool,
    write_stall_deadline: Duration,
    stalled: Option<Pin<Box<Sleep>>>,
}

impl<S> AbortableStream<S> {
    pub(crate) fn new(stream: S, abort: CancellationToken, write_stall_deadline: Duration) -> Self {
        AbortableStream {
            stream,
            abort: Box::pin(abort.cancelled_owned()),
            is_aborted: false,
            write_stall_deadline,
            stalled: None,
        }
    }

    /// Returns whether the stream is aborted. One waker is enough, because reads and writes run in the same
    /// task.
    fn poll_aborted(&mut self, cx: &mut Context<'_>) -> bool {
        self.is_aborted = self.is_aborted || self.abort.as_mut().poll(cx).is_ready();
        self.is_aborted
    }

    fn poll_stalled<T>(
        &mut self,
        cx: &mut Context<'_>,
        progress: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if progress.is_ready() {
            self.stalled = None;
            return progress;
        }
        let deadline = self.write_stall_deadline;
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(tokio::time::sleep(deadline)));
        match stalled.as_mut().poll(cx) {
            Poll::Ready(()) => {
                self.is_aborted = true;
                Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
            }
            Poll::Pending => Poll::Pending,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AbortableStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.poll_aborted(cx) {
            return Poll::Ready(Ok(())); // end of file
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AbortableStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.poll_aborted(cx) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let progress = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.poll_stalled(cx, progress)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.poll_aborted(cx) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let progress = Pin::new(&mut self.stream).poll_flush(cx);
        self.poll_stalled(cx, progress)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const STALL: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn stalled_client_times_out() {
        let (ours, _theirs) = tokio::io::duplex(16);
        let mut stream = AbortableStream::new(ours, CancellationToken::new(), STALL);

        let error = stream.write_all(&[0; 64]).await.unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_client_does_not_time_out() {
        let (ours, mut theirs) = tokio::io::duplex(16);
        let mut stream = AbortableStream::new(ours, CancellationToken::new(), STALL);
        let reader = tokio::spawn(async move {
            let mut bytes = [0; 8];
            for _ in 0..8 {
                tokio::time::sleep(STALL / 2).await;
                theirs.read_exact(&mut bytes).await.unwrap();
            }
        });

        stream.write_all(&[0; 64]).await.unwrap();

        reader.await.unwrap();
    }

    #[tokio::test]
    async fn abort_interrupts_reads_and_writes() {
        let (ours, _theirs) = tokio::io::duplex(16);
        let abort = CancellationToken::new();
        let mut stream = AbortableStream::new(ours, abort.clone(), STALL);
        stream.write_all(&[0; 16]).await.unwrap();
        let waiting = tokio::spawn(async move {
            let write = stream.write_all(&[0; 16]).await;
            (write, stream.read(&mut [0; 1]).await)
        });

        abort.cancel();

        let (write, read) = waiting.await.unwrap();
        assert_eq!(write.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        assert_eq!(read.unwrap(), 0);
    }
}
