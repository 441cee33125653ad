//! Passes a sandbox's bytes through its reply gate. While one batch waits, the stream reads the next, so that a single
//! save serves all of it and the sandbox's programs do not block on their output.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use atoll_mesh::dial::ByteStream;
use bytes::{BufMut, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::JoinHandle;
use tokio_util::io::poll_read_buf;

use crate::owner::reply_gate::Passage;

/// The connections to one sandbox divide this among their batches.
const SHARED_BYTES: usize = 16 << 20;
const BATCH_BYTES_MIN: usize = 64 << 10;

/// Decides when a batch may pass.
pub(super) trait Gate: Send + Sync + 'static {
    fn is_open(&self) -> bool;
    fn wait(&self) -> impl Future<Output = io::Result<()>> + Send;
    fn batch_bytes_max(&self) -> usize;
}

impl Gate for Passage {
    fn is_open(&self) -> bool {
        Passage::is_open(self)
    }

    fn wait(&self) -> impl Future<Output = io::Result<()>> + Send {
        Passage::wait(self)
    }

    fn batch_bytes_max(&self) -> usize {
        BATCH_BYTES_MIN.max(SHARED_BYTES / self.connections())
    }
}

pub(super) struct GatedStream<G> {
    stream: ByteStream,
    gate: Arc<G>,
    released: Bytes,
    /// The wait is a task, because other connections queue behind it even if this one is not read.
    held: Option<(Vec<u8>, JoinHandle<io::Result<()>>)>,
    next: Vec<u8>,
    /// How the stream ends after `next`.
    end: Option<io::Result<()>>,
}

impl<G: Gate> GatedStream<G> {
    pub(super) fn new(stream: ByteStream, gate: G) -> GatedStream<G> {
        GatedStream {
            stream,
            gate: Arc::new(gate),
            released: Bytes::new(),
            held: None,
            next: Vec::new(),
            end: None,
        }
    }

    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        let bytes_max = self.gate.batch_bytes_max();
        while self.end.is_none() && self.next.len() < bytes_max {
            self.next.reserve(16 << 10);
            let capacity = bytes_max - self.next.len();
            match poll_read_buf(Pin::new(&mut self.stream), cx, &mut (&mut self.next).limit(capacity)) {
                Poll::Ready(Ok(1..)) => {}
                Poll::Ready(end) => self.end = Some(end.map(drop)),
                Poll::Pending => return,
            }
        }
    }
}

impl<G: Gate> AsyncRead for GatedStream<G> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            if !this.released.is_empty() {
                buf.put_slice(&this.released.split_to(buf.remaining().min(this.released.len())));
                return Poll::Ready(Ok(()));
            }
            if let Some((batch, wait)) = &mut this.held {
                let Poll::Ready(passed) = Pin::new(wait).poll(cx) else {
                    this.read_ahead(cx);
                    return Poll::Pending;
                };
                match passed.unwrap_or_else(|error| Err(error.into())) {
                    Ok(()) => this.released = std::mem::take(batch).into(),
                    Err(error) => (this.next, this.end) = (Vec::new(), Some(Err(error))),
                }
                this.held = None;
            } else if !this.next.is_empty() {
                this.read_ahead(cx);
                let gate = this.gate.clone();
                this.held =
                    Some((std::mem::take(&mut this.next), tokio::spawn(async move { gate.wait().await })));
            } else if let Some(end) = &mut this.end {
                // A later read must not take a failure for the end of the data.
                let again = end.as_ref().map(drop).map_err(|error| error.kind().into());
                return Poll::Ready(std::mem::replace(end, again));
            } else {
                let before = buf.filled().len();
                ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
                if buf.filled().len() == before || this.gate.is_open() {
                    return Poll::Ready(Ok(()));
                }
                this.next = buf.filled()[before..].to_vec();
                buf.set_filled(before);
            }
        }
    }
}

impl<G: Gate> AsyncWrite for GatedStream<G> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::sync::Semaphore;
    use tokio::time::timeout;

    use super::*;

    /// Each permit lets one batch pass.
    impl Gate for Arc<Semaphore> {
        fn is_open(&self) -> bool {
            false
        }

        async fn wait(&self) -> io::Result<()> {
            self.acquire().await.map(|permit| permit.forget()).map_err(io::Error::other)
        }

        fn batch_bytes_max(&self) -> usize {
            8
        }
    }

    fn connect() -> (DuplexStream, Arc<Semaphore>, GatedStream<Arc<Semaphore>>) {
        let ((sandbox, node), gate) = (duplex(64), Arc::new(Semaphore::new(0)));
        (sandbox, gate.clone(), GatedStream::new(Box::new(node), gate))
    }

    async fn read(stream: &mut GatedStream<Arc<Semaphore>>) -> Option<io::Result<String>> {
        let mut buffer = [0; 64];
        let read = timeout(Duration::from_secs(1), stream.read(&mut buffer)).await.ok()?;
        Some(read.map(|length| String::from_utf8_lossy(&buffer[..length]).into_owned()))
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_pass_only_after_a_wait_that_began_after_they_arrived() {
        let (mut sandbox, gate, mut stream) = connect();
        sandbox.write_all(b"first").await.unwrap();
        assert!(read(&mut stream).await.is_none());
        sandbox.write_all(b"0123456789").await.unwrap();
        drop(sandbox);

        for expected in ["first", "01234567", "89"] {
            assert!(read(&mut stream).await.is_none());
            gate.add_permits(1);
            assert_eq!(read(&mut stream).await.unwrap().unwrap(), expected);
        }
        assert_eq!(read(&mut stream).await.unwrap().unwrap(), "");
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_passes_after_a_refusal() {
        let (mut sandbox, gate, mut stream) = connect();
        gate.close();
        for _ in 0..2 {
            sandbox.write_all(b"done").await.unwrap();
            assert!(read(&mut stream).await.unwrap().is_err());
        }
    }
}
