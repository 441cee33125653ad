//! CONNECT tunnels to a bucket's service through the host's HTTP proxy.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use atoll_api::buckets::Endpoint;
use hyper_util::client::proxy::matcher::Matcher;
use serde::{Deserialize, Serialize};

const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 8 * 1024;

/// Does not implement `Debug`, because it can contain a password.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct HttpProxy {
    scheme: String,
    /// `host:port`.
    address: String,
    authorization: Option<String>,
}

impl HttpProxy {
    /// Returns the proxy that `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` select for `endpoint`.
    pub(super) fn from_env(endpoint: &Endpoint) -> Option<HttpProxy> {
        let proxy = Matcher::from_env().intercept(&endpoint.to_string().parse().ok()?)?;
        let uri = proxy.uri();
        Some(HttpProxy {
            scheme: uri.scheme_str()?.to_owned(),
            address: format!("{}:{}", uri.host()?, uri.port_u16().unwrap_or(80)),
            authorization: proxy.basic_auth().and_then(|value| value.to_str().ok()).map(str::to_owned),
        })
    }

    pub(super) fn tunnel(&self, Endpoint { host, port, .. }: &Endpoint) -> io::Result<TcpStream> {
        let target = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let authorization =
            self.authorization.as_ref().map(|value| format!("Proxy-Authorization: {value}\r\n"));
        let request = format!(
            "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{}\r\n",
            authorization.unwrap_or_default()
        );
        let mut stream = self.connect()?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        read_response(&mut stream)?;
        stream.set_read_timeout(None)?;
        Ok(stream)
    }

    fn connect(&self) -> io::Result<TcpStream> {
        if self.scheme != "http" {
            return Err(io::Error::other("bucket mounts need a proxy URL that starts with http://"));
        }
        let mut connected = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in self.address.to_socket_addrs()? {
            connected = connected.or_else(|_| TcpStream::connect_timeout(&address, TIMEOUT));
        }
        connected
    }
}

/// Reads the proxy's response one byte at a time, because the bytes after it belong to the tunnel.
fn read_response(stream: &mut impl Read) -> io::Result<()> {
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == RESPONSE_BYTES_MAX {
            return Err(io::Error::other("the proxy's response is too long"));
        }
        stream.read_exact(&mut byte)?;
        head.extend(byte);
    }
    let head = String::from_utf8_lossy(&head);
    let status_line = head.lines().next().unwrap_or_default();
    match status_line.split(' ').nth(1).and_then(|status| status.parse::<u16>().ok()) {
        Some(200..300) => Ok(()),
        _ => Err(io::Error::other(format!("the proxy returned {status_line}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_successful_response_opens_the_tunnel() {
        let mut stream = &b"HTTP/1.0 200 Connection established\r\nVia: proxy\r\n\r\npayload"[..];
        read_response(&mut stream).unwrap();
        assert_eq!(stream, b"payload");

        let denied = read_response(&mut &b"HTTP/1.1 403 Forbidden\r\n\r\n"[..]).unwrap_err();
        assert_eq!(denied.to_string(), "the proxy returned HTTP/1.1 403 Forbidden");
        assert!(read_response(&mut &b"HTTP/1.1 200"[..]).is_err());
        assert!(read_response(&mut io::repeat(b'x')).is_err());
    }
}
