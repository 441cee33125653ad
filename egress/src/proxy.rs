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
use crate::relay::{self, Version, Whom};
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
    pub async fn serve(&self, guest: Arc<dyn Guest>, to: SocketAddr, client: TcpStream) -> io::Result<()> {
        let server = in_time(CONNECT_DEADLINE, TcpStream::connect(to)).await;
        for stream in [Some(&client), server.as_ref().ok()].into_iter().flatten() {
            stream.set_nodelay(true)?;
            keep_alive(stream)?;
        }
        let heard = client_hello::listen(client, server.as_ref().ok());
        let (client, hello) = match server.is_ok() {
            true => heard.await?,
            false => in_time(HANDSHAKE_DEADLINE, heard).await?,
        };
        let has_secret = |hello: &Hello| {
            let may_go = |secret: &Secret| secret.may_go_to(&hello.host, to.port());
            speaks_http(hello) && guest.secrets().iter().any(may_go)
        };
        match (server, hello.filter(has_secret)) {
            (server, Some(hello)) => self.open(guest, to, hello, client, server).await,
            (Ok(server), None) => pass(client, server).await,
            (Err(error), None) => {
                client.refuse();
                Err(error)
            }
        }
    }

    async fn open(
        &self,
        guest: Arc<dyn Guest>,
        to: SocketAddr,
        hello: Hello,
        client: Rewound,
        server: io::Result<TcpStream>,
    ) -> io::Result<()> {
        let Hello { host, protocols } = hello;
        let server = match server {
            Ok(server) => self.greet(server, &host, &protocols).await,
            Err(error) => Err(error),
        };
        let chosen = match &server {
            Ok(server) => server.get_ref().1.alpn_protocol().unwrap_or(HTTP_1).to_vec(),
            Err(_) => protocols.iter().find(|name| is_http(name)).map_or(HTTP_1.to_vec(), Clone::clone),
        };
        let version = if chosen == HTTP_2 { Version::Http2 } else { Version::Http1 };
        let named = (!protocols.is_empty()).then_some(chosen.as_slice());
        let config = self.tls.as_host(&guest.authority(), &host, named)?;
        let client =
            in_time(HANDSHAKE_DEADLINE, TlsAcceptor::from(config).accept(client)).await.map_err(|error| {
                let words = format!(
                    "cannot inject secrets for {host}, because the client rejected the sandbox's CA: {error}"
                );
                io::Error::new(error.kind(), words)
            })?;
        match server {
            Ok(server) => relay::serve(Whom { guest, host, port: to.port() }, version, client, server).await,
            Err(error) => {
                relay::refuse(version, client, &format!("cannot connect to {host} at {to}: {error}")).await
            }
        }
    }

    /// Performs the upstream TLS handshake, which verifies the host before any request is sent.
    async fn greet(
        &self,
        server: TcpStream,
        host: &str,
        offered: &[Vec<u8>],
    ) -> io::Result<TlsStream<TcpStream>> {
        let offered = offered.iter().filter(|name| is_http(name)).cloned().collect();
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        in_time(HANDSHAKE_DEADLINE, TlsConnector::from(self.tls.to_host(offered)).connect(name, server)).await
    }
}

/// Returns whether the client uses HTTP. A client without ALPN is assumed to use HTTP/1.1.
fn speaks_http(hello: &Hello) -> bool {
    hello.protocols.is_empty() || hello.protocols.iter().any(|name| is_http(name))
}

fn is_http(protocol: &[u8]) -> bool {
    [HTTP_1, HTTP_2].contains(&protocol)
}

async fn pass(mut client: Rewound, mut server: TcpStream) -> io::Result<()> {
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

async fn in_time<T>(deadline: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(deadline, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
