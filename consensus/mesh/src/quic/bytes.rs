//! A QUIC stream as a [`ByteStream`](crate::dial::ByteStream): shutting down finishes it, dropping it unfinished resets it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::{ConnectionError, RecvStream, SendStream, WriteError};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::backlog::Backlog;
use super::inbox::Inbox;
use super::{STREAM_DROPPED, reason_text};
use crate::endpoint::unused::UsageGuard;
use crate::stream::StreamHeader;

pub(crate) struct QuicStream {
    send: SendStream,
    inbox: Arc<Inbox>,
    finished: bool,
    _usage: Option<UsageGuard>,
}

impl QuicStream {
    pub(crate) fn new(send: SendStream, recv: RecvStream) -> QuicStream {
        QuicStream { send, inbox: Arc::new(Inbox::new(recv)), finished: false, _usage: None }
    }

    pub(crate) fn with_usage(mut self, usage: UsageGuard) -> QuicStream {
        self._usage = Some(usage);
        self
    }

    /// Registers the stream with `backlog` if it is a sandbox tunnel.
    pub(crate) fn register(&self, backlog: &Backlog, header: &StreamHeader) {
        if let StreamHeader::Tunnel { sandbox_id, .. } = header {
            backlog.track(*sandbox_id, &self.inbox);
        }
    }
}

impl AsyncRead for QuicStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.inbox.poll_read(cx, buf)
    }
}

impl AsyncWrite for QuicStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.send).poll_write(cx, buf).map_err(write_error)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.send), cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.finished = true;
        // A second finish, or one after the peer stopped reading, changes nothing.
        let _ = self.send.finish();
        Poll::Ready(Ok(()))
    }
}

impl Drop for QuicStream {
    fn drop(&mut self) {
        // By default quinn finishes a dropped stream, which would make a truncated response look complete.
        if !self.finished {
            let _ = self.send.reset(STREAM_DROPPED);
        }
        // Dropping the receive half sends `STOP_SENDING` automatically.
    }
}

fn write_error(error: WriteError) -> io::Error {
    match error {
        WriteError::ConnectionLost(closed) => connection_lost(&closed),
        // Report this the way a TCP socket would.
        WriteError::Stopped(_) => io::Error::new(io::ErrorKind::BrokenPipe, "the peer stopped reading"),
        other => other.into(),
    }
}

pub(super) fn connection_lost(closed: &ConnectionError) -> io::Error {
    let cause = match closed {
        ConnectionError::ApplicationClosed(close) => reason_text(&close.reason),
        other => other.to_string(),
    };
    io::Error::new(io::ErrorKind::ConnectionAborted, crate::link::ConnectionLost(cause))
}
