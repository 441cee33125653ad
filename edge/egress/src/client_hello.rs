//! Peeks at a connection's TLS ClientHello to find the server name, and replays the bytes afterwards.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// A ClientHello with post-quantum key shares is about 2 KiB.
const HELLO_BYTES_MAX: usize = 64 << 10;
/// The first byte of every TLS connection.
const TLS_HANDSHAKE: u8 = 22;

/// The relevant fields of a ClientHello.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) host: String,
    /// The offered ALPN protocols, in order of preference.
    pub(crate) protocols: Vec<Vec<u8>>,
}

/// A connection that replays the bytes that were already read from it.
pub(crate) struct Rewound {
    buffered: Bytes,
    stream: TcpStream,
}

/// Reads the ClientHello. It is `None` if the client does not use TLS or SNI, or if the server sends data
/// first.
pub(crate) async fn peek(
    mut client: TcpStream,
    server: Option<&TcpStream>,
) -> io::Result<(Rewound, Option<Hello>)> {
    let (mut buffered, mut acceptor) = (BytesMut::with_capacity(4096), Acceptor::default());
    let hello = loop {
        let before = buffered.len();
        let read = tokio::select! {
            biased;
            read = client.read_buf(&mut buffered) => read?,
            () = wait_readable(server), if before == 0 => break None,
        };
        if read == 0 || buffered[0] != TLS_HANDSHAKE || buffered.len() > HELLO_BYTES_MAX {
            break None;
        }
        // `read_tls` may consume only part of its input.
        let mut unread = &buffered[before..];
        while !unread.is_empty() {
            acceptor.read_tls(&mut unread)?;
        }
        match acceptor.accept() {
            Ok(None) => {}
            // Pass the connection through, because the server may still understand it.
            Err(_) => break None,
            Ok(Some(accepted)) => {
                let hello = accepted.client_hello();
                let protocols = hello.alpn().map(|all| all.map(<[u8]>::to_vec).collect());
                let host = hello.server_name().map(|name| name.trim_end_matches('.').to_ascii_lowercase());
                break host.map(|host| Hello { host, protocols: protocols.unwrap_or_default() });
            }
        }
    };
    Ok((Rewound { buffered: buffered.freeze(), stream: client }, hello))
}

async fn wait_readable(server: Option<&TcpStream>) {
    match server {
        // Any error surfaces when the connection is used.
        Some(server) => drop(server.readable().await),
        None => std::future::pending().await,
    }
}

impl Rewound {
    /// Returns a descriptor that keeps the socket open, unless the process has run out of descriptors.
    pub(crate) fn duplicate(&self) -> Option<OwnedFd> {
        self.stream.as_fd().try_clone_to_owned().ok()
    }

    /// Closes the connection with a TCP reset.
    pub(crate) fn reset(self) {
        let _ = self.stream.set_zero_linger();
    }
}

impl AsyncRead for Rewound {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let count = self.buffered.len().min(buf.remaining());
        buf.put_slice(&self.buffered[..count]);
        self.buffered.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Rewound {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
