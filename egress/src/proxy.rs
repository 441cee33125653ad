//! Decides whether to intercept each connection or pass it through.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl};
use rustls::RootCertStore;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::client_hello::{self, Hello, Rewound};
use crate::relay::{self, Interception, Version};
use crate::tls::{HTTP_1, HTTP_2, Tls};
use crate::{Guest, Secret};

const CONNECT_DEADLINE: Duration = Duration::from_secs(15);
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(15);

pub struct Proxy {
    tls: Tls,
}

impl Proxy {
    /// Creates a proxy that verifies upstream certificates against `roots`.
    pub fn new(roots: Arc<RootCertStore>) -> Proxy {
        Proxy { tls: Tls::new(roots) }
    }

    /// Proxies a sandbox's connection to `destination` until it closes.
    pub async fn serve(
        &self,
        guest: Arc<dyn Guest>,
        destination: SocketAddr,
        client: TcpStream,
    ) -> io::Result<()> {
        let server = with_timeout(CONNECT_DEADLINE, TcpStream::connect(destination)).await;
        for stream in [Some(&client), server.as_ref().ok()].into_iter().flatten() {
            stream.set_nodelay(true)?;
            keep_alive(stream)?;
        }
        let peeked = client_hello::peek(client, server.as_ref().ok());
        let (client, hello) = match server.is_ok() {
            true => peeked.await?,
            false => with_timeout(HANDSHAKE_DEADLINE, peeked).await?,
        };
        let has_secret = |hello: &Hello| {
            let is_allowed = |secret: &Secret| secret.allows_host(&hello.host, destination.port());
            speaks_http(hello) && guest.secrets().iter().any(is_allowed)
        };
        match (server, hello.filter(has_secret)) {
            (server, Some(hello)) => self.intercept(guest, destination, hello, client, server).await,
            (Ok(server), None) => passthrough(client, server).await,
            (Err(error), None) => {
                client.reset();
                Err(error)
            }
        }
    }

    async fn intercept(
        &self,
        guest: Arc<dyn Guest>,
        destination: SocketAddr,
        hello: Hello,
        client: Rewound,
        server: io::Result<TcpStream>,
    ) -> io::Result<()> {
        let Hello { host, protocols } = hello;
        let server = match server {
            Ok(server) => self.connect_tls(server, &host, &protocols).await,
            Err(error) => Err(error),
        };
        let chosen = match &server {
            Ok(server) => server.get_ref().1.alpn_protocol().unwrap_or(HTTP_1).to_vec(),
            Err(_) => protocols.iter().find(|name| is_http(name)).map_or(HTTP_1.to_vec(), Clone::clone),
        };
        let version = if chosen == HTTP_2 { Version::Http2 } else { Version::Http1 };
        let alpn = (!protocols.is_empty()).then_some(chosen.as_slice());
        let config = self.tls.server_config(&guest.authority(), &host, alpn)?;
        let client = with_timeout(HANDSHAKE_DEADLINE, TlsAcceptor::from(config).accept(client))
            .await
            .map_err(|error| {
                let message = format!(
                    "cannot inject secrets for {host}, because the client rejected the sandbox's CA: {error}"
                );
                io::Error::new(error.kind(), message)
            })?;
        match server {
            Ok(server) => {
                relay::serve(Interception { guest, host, port: destination.port() }, version, client, server)
                    .await
            }
            Err(error) => {
                relay::serve_bad_gateway(
                    version,
                    client,
                    &format!("cannot connect to {host} at {destination}: {error}"),
                )
                .await
            }
        }
    }

    /// Performs the upstream TLS handshake, which verifies the host before any request is sent.
    async fn connect_tls(
        &self,
        server: TcpStream,
        host: &str,
        offered: &[Vec<u8>],
    ) -> io::Result<TlsStream<TcpStream>> {
        let offered = offered.iter().filter(|name| is_http(name)).cloned().collect();
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        with_timeout(
            HANDSHAKE_DEADLINE,
            TlsConnector::from(self.tls.client_config(offered)).connect(name, server),
        )
        .await
    }
}

/// Returns whether the client uses HTTP. A client without ALPN is assumed to use HTTP/1.1.
fn speaks_http(hello: &Hello) -> bool {
    hello.protocols.is_empty() || hello.protocols.iter().any(|name| is_http(name))
}

fn is_http(protocol: &[u8]) -> bool {
    [HTTP_1, HTTP_2].contains(&protocol)
}

async fn passthrough(mut client: Rewound, mut server: TcpStream) -> io::Result<()> {
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}

/// Enables TCP keepalive. The program's own probes only reach this node, so the proxy must detect dead peers
/// itself.
fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    set_socket_keepalive(stream, true)?;
    set_tcp_keepidle(stream, Duration::from_secs(60))?;
    set_tcp_keepintvl(stream, Duration::from_secs(15))?;
    Ok(set_tcp_keepcnt(stream, 4)?)
}

async fn with_timeout<T>(deadline: Duration, future: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(deadline, future).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
