//! A buffered client connection from which the fast path and Pingora take turns reading HTTP/1 requests. A
//! read limit keeps Pingora from consuming pipelined bytes that belong to the next request. For HTTP/2 the
//! stream only reports whether writes are blocked.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use bytes::{Buf, BytesMut};
use pingora::protocols::raw_connect::ProxyDigest;
use pingora::protocols::tls::SslDigest;
use pingora::protocols::{
    ALPN, GetProxyDigest, GetSocketDigest, GetTimingDigest, Peek, Shutdown, SocketDigest, Ssl, Stream,
    TimingDigest, UniqueID, UniqueIDType,
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};

use crate::fast_path::framing::ReadLimit;
use crate::listener::head_timer::HeadTimer;
use crate::local_reply::HEAD_TOO_LARGE_RESPONSE;
use crate::message::validation;
use crate::pingora_path::h2_unsent::UnsentResponses;

/// How much pipelined data to buffer while a response is pending. Beyond this, a disconnect is detected only
/// on write.
const READ_AHEAD_BYTES_MAX: usize = 64 * 1024;
/// Large enough for most request heads.
const READ_BYTES: usize = 4 * 1024;
/// Pingora would buffer up to 1 MiB per incomplete head. The slack lets slightly oversized heads get a
/// regular error response.
const UNFINISHED_HEAD_BYTES_MAX: usize = validation::HEAD_BYTES_MAX + 2 * validation::TARGET_BYTES_MAX;

#[derive(Debug)]
pub struct ClientStream {
    stream: Stream,
    /// Bytes read from the connection but not yet consumed.
    unread: BytesMut,
    limit: ReadLimit,
    /// Tracks whether a request head is being read. If `None`, the head size is not limited.
    timer: Option<Arc<HeadTimer>>,
    /// Notified of whether writes are blocked.
    unsent: Option<Arc<UnsentResponses>>,
    written_bytes: usize,
}

impl ClientStream {
    pub fn new(stream: Stream) -> ClientStream {
        ClientStream {
            stream,
            unread: BytesMut::new(),
            limit: ReadLimit::Bytes(0),
            timer: None,
            unsent: None,
            written_bytes: 0,
        }
    }

    pub fn for_h2(stream: Stream, unsent: Arc<UnsentResponses>) -> ClientStream {
        ClientStream { limit: ReadLimit::Unlimited, unsent: Some(unsent), ..ClientStream::new(stream) }
    }

    pub fn unread(&self) -> &[u8] {
        &self.unread
    }

    pub fn unread_mut(&mut self) -> &mut BytesMut {
        &mut self.unread
    }

    /// Discards `bytes` parsed bytes from the buffer.
    pub fn consume(&mut self, bytes: usize) {
        self.unread.advance(bytes);
    }

    /// Reads more data into the buffer. Returns `false` on EOF. Cancel safe.
    pub async fn fill(&mut self) -> io::Result<bool> {
        poll_fn(|cx| self.poll_fill(cx)).await
    }

    /// Reads through a stack buffer, so a waiting connection needs no heap buffer.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let mut bytes = [MaybeUninit::uninit(); READ_BYTES];
        let mut read = ReadBuf::uninit(&mut bytes);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read))?;
        self.unread.extend_from_slice(read.filled());
        Poll::Ready(Ok(!read.filled().is_empty()))
    }

    /// Frees the buffer if it is empty, to keep idle connections small.
    pub fn release_buffer(&mut self) {
        if self.unread.is_empty() {
            self.unread = BytesMut::new();
        }
    }

    /// Resolves when the client disconnects. Cancel safe.
    pub async fn disconnected(&mut self) {
        while self.unread.len() < READ_AHEAD_BYTES_MAX {
            if !matches!(self.fill().await, Ok(true)) {
                return;
            }
        }
        std::future::pending().await
    }

    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Sends two buffers without concatenating them.
    pub async fn send_both(&mut self, first: &[u8], second: &[u8]) -> io::Result<()> {
        if second.is_empty() {
            return self.send(first).await;
        }
        self.stream.write_all_buf(&mut Buf::chain(first, second)).await?;
        self.stream.flush().await
    }

    /// Returns the number of bytes written through `poll_write`.
    pub fn written_bytes(&self) -> usize {
        self.written_bytes
    }

    pub async fn close(&mut self) {
        let _ = self.stream.shutdown().await;
    }

    /// Limits how many bytes the next reader may consume.
    pub fn set_read_limit(&mut self, limit: ReadLimit) {
        self.limit = limit;
    }

    pub fn limit_heads(&mut self, timer: Arc<HeadTimer>) {
        self.timer = Some(timer);
    }

    fn count_head(&self, bytes: usize) -> usize {
        self.timer.as_ref().map_or(0, |timer| timer.count_head(bytes))
    }

    fn track_write<T>(&mut self, write: impl FnOnce(Pin<&mut Stream>) -> Poll<T>) -> Poll<T> {
        let written = write(Pin::new(&mut self.stream));
        if let Some(unsent) = &self.unsent {
            unsent.record_write(written.is_pending());
        }
        written
    }

    pub fn is_limit_reached(&self) -> bool {
        self.limit == ReadLimit::Bytes(0)
    }

    /// Waits for EOF, which is all that a reader can observe after reaching its limit.
    fn poll_eof(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.unread.len() < READ_AHEAD_BYTES_MAX {
            if !ready!(self.poll_fill(cx))? {
                return Poll::Ready(Ok(()));
            }
        }
        Poll::Pending
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let limit = match self.limit {
            ReadLimit::Bytes(0) => return self.poll_eof(cx),
            ReadLimit::Bytes(bytes) => usize::try_from(bytes).unwrap_or(usize::MAX),
            ReadLimit::Unlimited => usize::MAX,
        };
        if self.count_head(0) > UNFINISHED_HEAD_BYTES_MAX {
            // Send the error on a best-effort basis, without blocking.
            let _ = Pin::new(&mut self.stream).poll_write(cx, HEAD_TOO_LARGE_RESPONSE);
            let _ = Pin::new(&mut self.stream).poll_flush(cx);
            return Poll::Ready(Err(io::Error::other("the request head is too large")));
        }
        let taken = if self.unread.is_empty() {
            if limit >= buf.remaining() {
                let before = buf.filled().len();
                ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
                buf.filled().len() - before
            } else {
                let mut part = ReadBuf::new(buf.initialize_unfilled_to(limit));
                ready!(Pin::new(&mut self.stream).poll_read(cx, &mut part))?;
                let read = part.filled().len();
                buf.advance(read);
                read
            }
        } else {
            let taken = limit.min(self.unread.len()).min(buf.remaining());
            buf.put_slice(&self.unread[..taken]);
            self.unread.advance(taken);
            // The reader has its own copy now.
            self.release_buffer();
            taken
        };
        self.count_head(taken);
        if let ReadLimit::Bytes(remaining) = &mut self.limit {
            *remaining -= taken as u64;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(self.track_write(|stream| stream.poll_write(cx, bytes)))?;
        self.written_bytes = self.written_bytes.wrapping_add(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.track_write(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.track_write(|stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

// Pingora's connection traits, delegated to the inner stream.

#[async_trait]
impl Shutdown for ClientStream {
    async fn shutdown(&mut self) {
        self.close().await;
    }
}

impl UniqueID for ClientStream {
    fn id(&self) -> UniqueIDType {
        self.stream.id()
    }
}

impl Ssl for ClientStream {
    fn get_ssl_digest(&self) -> Option<Arc<SslDigest>> {
        self.stream.get_ssl_digest()
    }

    fn selected_alpn_proto(&self) -> Option<ALPN> {
        self.stream.selected_alpn_proto()
    }
}

impl GetTimingDigest for ClientStream {
    fn get_timing_digest(&self) -> Vec<Option<TimingDigest>> {
        self.stream.get_timing_digest()
    }
}

impl GetProxyDigest for ClientStream {
    fn get_proxy_digest(&self) -> Option<Arc<ProxyDigest>> {
        self.stream.get_proxy_digest()
    }
}

impl GetSocketDigest for ClientStream {
    fn get_socket_digest(&self) -> Option<Arc<SocketDigest>> {
        self.stream.get_socket_digest()
    }
}

impl Peek for ClientStream {}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn read_limit_preserves_pipelined_request() {
        let (near, mut far) = tokio::io::duplex(64);
        let mut client = ClientStream::new(Box::new(near));
        far.write_all(b"one").await.unwrap();
        assert!(client.fill().await.unwrap());
        far.write_all(b"two").await.unwrap();
        let mut got = [0; 8];

        client.set_read_limit(ReadLimit::Bytes(5));
        assert_eq!(client.read(&mut got).await.unwrap(), 3);
        assert_eq!(client.read(&mut got[3..]).await.unwrap(), 2);
        assert!(client.is_limit_reached());
        assert!(client.read(&mut got[5..]).now_or_never().is_none());

        assert_eq!(&got[..5], b"onetw");
        assert!(client.fill().now_or_never().is_none());
        assert_eq!(client.unread(), b"o");
        drop(far);
        assert_eq!(client.read(&mut got).await.unwrap(), 0, "EOF is reported after the limit");
    }

    #[tokio::test]
    async fn read_ahead_is_bounded() {
        let (near, mut far) = tokio::io::duplex(1024 * 1024);
        let mut client = ClientStream::new(Box::new(near));
        far.write_all(&vec![0; 1024 * 1024]).await.unwrap();

        assert!(client.disconnected().now_or_never().is_none());

        assert!(client.unread().len() < 2 * READ_AHEAD_BYTES_MAX);
    }
}
