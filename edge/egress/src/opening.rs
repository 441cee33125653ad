//! Recognizes TLS and HTTP by the first bytes of a connection, on any port, and replays those bytes afterwards.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use atoll_api::secrets::HTTPS_PORT;
use bytes::{Buf, Bytes, BytesMut};
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;

use crate::relay::Version;

/// A ClientHello with post-quantum key shares is about 2 KiB.
const HELLO_BYTES_MAX: usize = 64 << 10;
/// A longer first line that starts with a method counts as HTTP.
const LINE_BYTES_MAX: usize = 8 << 10;
/// How long bytes that may still become HTTP are held back. The client may be waiting for a reply in another protocol.
const HOLD_TIMEOUT: Duration = Duration::from_secs(1);

/// How a connection starts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Opening {
    Tls(Hello),
    TlsWithoutName,
    Http(Version),
    /// TLS or HTTP whose host cannot be checked, although the server might understand it.
    Unreadable,
    /// Another protocol, such as SSH.
    Other,
}

#[derive(Debug, PartialEq, Eq)]
enum Prefix {
    Incomplete,
    Tls,
    Http(Version),
    Other,
}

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

/// Reads from the client until its protocol is known, or until the server speaks.
pub(crate) async fn read(
    mut client: TcpStream,
    mut server: Option<&mut TcpStream>,
    port: u16,
) -> io::Result<(Rewound, Opening)> {
    let (mut buffered, mut forwarded) = (BytesMut::with_capacity(4096), 0);
    let opening = loop {
        let is_holding = forwarded < buffered.len();
        tokio::select! {
            biased;
            read = client.read_buf(&mut buffered) => if read? == 0 {
                break Opening::Other;
            },
            () = wait_for_data(server.as_deref()), if !is_holding => break Opening::Other,
            () = tokio::time::sleep(HOLD_TIMEOUT), if is_holding => {
                if let Some(server) = &mut server {
                    server.write_all(&buffered[forwarded..]).await?;
                }
                forwarded = buffered.len();
            }
        }
        match classify(&buffered, port) {
            Prefix::Incomplete => {}
            Prefix::Other => break Opening::Other,
            _ if forwarded > 0 => break Opening::Unreadable,
            Prefix::Http(version) => break Opening::Http(version),
            Prefix::Tls => break read_hello(&mut client, &mut buffered).await?,
        }
    };
    buffered.advance(forwarded);
    Ok((Rewound { buffered: buffered.freeze(), stream: client }, opening))
}

/// Accepts more than the standards do, because servers do too.
fn classify(bytes: &[u8], port: u16) -> Prefix {
    match bytes {
        // Some servers skip other records before the ClientHello, or ignore the record's version.
        [20..=23, ..] if port == HTTPS_PORT => return Prefix::Tls,
        [20..=23, 3, ..] => return Prefix::Tls,
        [20..=23] => return Prefix::Incomplete,
        _ => {}
    }
    let is_space = |byte: &u8| matches!(byte, b'\t'..=b'\r' | b' ');
    let text = &bytes[bytes.iter().take_while(|byte| is_space(byte)).count()..];
    let line_end = memchr::memchr(b'\n', text);
    let mut words = text[..line_end.unwrap_or(text.len())].split(is_space);
    let method = words.next().unwrap_or_default();
    if !method.iter().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte)) {
        return Prefix::Other;
    }
    let is_version = |word: &[u8]| word.get(..5).is_some_and(|start| start.eq_ignore_ascii_case(b"HTTP/"));
    // An HTTP/0.9 request has no version, and can name a host only in its URL.
    let is_url = |word: &[u8]| method == b"GET" && memchr::memmem::find(word, b"://").is_some();
    match (words.any(|word| is_version(word) || is_url(word)), line_end) {
        (true, _) if method == b"PRI" => Prefix::Http(Version::Http2),
        (true, _) => Prefix::Http(Version::Http1),
        (false, Some(_)) => Prefix::Other,
        (false, None) if bytes.len() > LINE_BYTES_MAX => Prefix::Http(Version::Http1),
        (false, None) => Prefix::Incomplete,
    }
}

async fn read_hello(client: &mut TcpStream, buffered: &mut BytesMut) -> io::Result<Opening> {
    let (mut acceptor, mut parsed) = (Acceptor::default(), 0);
    loop {
        // `read_tls` may consume only part of its input.
        while parsed < buffered.len() {
            parsed += acceptor.read_tls(&mut &buffered[parsed..])?;
            let accepted = match acceptor.accept() {
                Ok(None) => continue,
                Ok(Some(accepted)) => accepted,
                Err(_) => return Ok(Opening::Unreadable),
            };
            let hello = accepted.client_hello();
            let Some(name) = hello.server_name() else { return Ok(Opening::TlsWithoutName) };
            return Ok(Opening::Tls(Hello {
                host: name.trim_end_matches('.').to_ascii_lowercase(),
                protocols: hello.alpn().into_iter().flatten().map(<[u8]>::to_vec).collect(),
            }));
        }
        if buffered.len() > HELLO_BYTES_MAX || client.read_buf(buffered).await? == 0 {
            return Ok(Opening::Unreadable);
        }
    }
}

async fn wait_for_data(server: Option<&TcpStream>) {
    match server {
        // Any error surfaces when the connection is used.
        Some(server) => drop(server.peek(&mut [0]).await),
        None => std::future::pending().await,
    }
}

impl Rewound {
    /// Returns a descriptor that keeps the socket open, unless the process has run out of descriptors.
    pub(crate) fn duplicate(&self) -> Option<OwnedFd> {
        self.stream.as_fd().try_clone_to_owned().ok()
    }

    /// Returns the bytes that were already read, and the socket.
    pub(crate) fn into_parts(self) -> (Bytes, TcpStream) {
        (self.buffered, self.stream)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocols_are_recognized_on_any_port() {
        const HTTP: Prefix = Prefix::Http(Version::Http1);
        let long = format!("GET /{}", "a".repeat(LINE_BYTES_MAX));
        for (bytes, expected) in [
            ("GET / HTTP/1.1\r\n", HTTP),
            ("\r\n\r\nm-search\t*  http/1", HTTP),
            ("GET http://a.org/\r\n", HTTP),
            (&long, HTTP),
            ("PRI * HTTP/2.0\r\n", Prefix::Http(Version::Http2)),
            ("\x16\x03\x01", Prefix::Tls),
            ("\x15\x03\x03", Prefix::Tls),
            ("\x16", Prefix::Incomplete),
            ("\r\n", Prefix::Incomplete),
            ("GET / HT", Prefix::Incomplete),
            ("SSH-2.0-OpenSSH_9.2 Debian\r\n", Prefix::Other),
            ("GET key\r\n", Prefix::Other),
            ("<13>web: GET / HTTP/1.1\n", Prefix::Other),
            ("\0\0\0\x08", Prefix::Other),
            ("\x16\x01\0\0", Prefix::Other),
        ] {
            assert_eq!(classify(bytes.as_bytes(), 8443), expected, "{bytes:.40?}");
        }
        assert_eq!(classify(b"\x16\x01\0\0", HTTPS_PORT), Prefix::Tls);
    }
}
