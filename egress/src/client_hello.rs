//! Reads what a client says first, as far as it takes to see whom it wants. Nothing of it is lost.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// A hello with keys for post-quantum exchange takes about 2 KiB.
const HELLO_BYTES_MAX: usize = 64 << 10;
/// The first byte of every TLS connection.
const TLS_HANDSHAKE: u8 = 22;

/// What the client's hello in TLS says.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) host: String,
    /// The protocols that it offers, in its order.
    pub(crate) protocols: Vec<Vec<u8>>,
}

/// A connection whose first bytes have been read already. They are read again.
pub(crate) struct Rewound {
    said: Bytes,
    stream: TcpStream,
}

/// `None` if the client speaks no TLS or names no host, or if the server speaks first.
pub(crate) async fn listen(
    mut client: TcpStream,
    server: Option<&TcpStream>,
) -> io::Result<(Rewound, Option<Hello>)> {
    let (mut said, mut acceptor) = (BytesMut::with_capacity(4096), Acceptor::default());
    let hello = loop {
        let before = said.len();
        let read = tokio::select! {
            biased;
            read = client.read_buf(&mut said) => read?,
            () = speaks(server), if before == 0 => break None,
        };
        if read == 0 || said[0] != TLS_HANDSHAKE || said.len() > HELLO_BYTES_MAX {
            break None;
        }
        // It takes a part at a time.
        let mut unread = &said[before..];
        while !unread.is_empty() {
            acceptor.read_tls(&mut unread)?;
        }
        match acceptor.accept() {
            Ok(None) => {}
            // Whoever is at the other end may understand it.
            Err(_) => break None,
            Ok(Some(accepted)) => {
                let hello = accepted.client_hello();
                let protocols = hello.alpn().map(|all| all.map(<[u8]>::to_vec).collect());
                let host = hello.server_name().map(str::to_ascii_lowercase);
                break host.map(|host| Hello { host, protocols: protocols.unwrap_or_default() });
            }
        }
    };
    Ok((Rewound { said: said.freeze(), stream: client }, hello))
}

async fn speaks(server: Option<&TcpStream>) {
    match server {
        // An error shows when the connection is used.
        Some(server) => drop(server.readable().await),
        None => std::future::pending().await,
    }
}

impl Rewound {
    /// Closes the connection as a host does that refuses it.
    pub(crate) fn refuse(self) {
        let _ = self.stream.set_zero_linger();
    }
}

impl AsyncRead for Rewound {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.said.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let count = self.said.len().min(buf.remaining());
        buf.put_slice(&self.said[..count]);
        self.said.advance(count);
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
