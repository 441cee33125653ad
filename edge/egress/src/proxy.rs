//! Decides whether to intercept each connection or pass it through.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::egress::{Decision, Verdict};
use atoll_linger::{LINGER, OnReset, ServerStream};
use http::StatusCode;
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl};
use rustls::RootCertStore;
use rustls_pki_types::ServerName;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::Guest;
use crate::client_hello::{self, Hello, Rewound};
use crate::enforcer::{Denied, Destination, Enforcer};
use crate::relay::{self, Version};
use crate::tls::{HTTP_1_0, HTTP_1_1, HTTP_2, Tls};

const HTTP_PORT: u16 = 80;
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
        destination: Destination,
        client: TcpStream,
    ) -> io::Result<()> {
        let server = with_timeout(CONNECT_DEADLINE, TcpStream::connect(destination.address)).await;
        for stream in [Some(&client), server.as_ref().ok()].into_iter().flatten() {
            stream.set_nodelay(true)?;
            keep_alive(stream)?;
        }
        let peeked = client_hello::peek(client, server.as_ref().ok());
        let (client, hello) = match server.is_ok() {
            true => peeked.await?,
            false => with_timeout(HANDSHAKE_DEADLINE, peeked).await?,
        };
        let is_plain_http = hello.is_none() && destination.address.port() == HTTP_PORT;
        let enforcer = Enforcer::new(guest, destination, hello.as_ref().map(|hello| hello.host.clone()));
        let rules = enforcer.rules();
        if is_plain_http && rules.needs_proxy() {
            enforcer.log_connection(&enforcer.firewall_decision(&rules));
            return match server {
                Ok(server) => {
                    let socket = client.duplicate();
                    let served = relay::serve(enforcer, Version::Http1, client, server).await;
                    linger(socket).await;
                    served
                }
                Err(error) => reset(client, error),
            };
        }
        let hello = hello.filter(speaks_http);
        let decision = match enforcer.decide_connection(&rules) {
            Decision { verdict: Verdict::Inspect, .. } if hello.is_none() => Decision::NOT_HTTP,
            decision => decision,
        };
        enforcer.log_connection(&decision);
        match (hello, decision.verdict, server) {
            (Some(hello), Verdict::Deny, _) => {
                let denied = Err((StatusCode::FORBIDDEN, Denied::by(&decision).0));
                self.intercept(enforcer, hello, client, denied).await
            }
            (Some(hello), verdict, server)
                if verdict == Verdict::Inspect || !enforcer.secrets().is_empty() =>
            {
                let server = async { self.connect_tls(server?, &hello.host, &hello.protocols).await }.await;
                let server = server.map_err(|error| {
                    let (host, address) = (&hello.host, enforcer.destination.address);
                    (StatusCode::BAD_GATEWAY, format!("cannot connect to {host} at {address}: {error}"))
                });
                self.intercept(enforcer, hello, client, server).await
            }
            (_, Verdict::Allow, Ok(server)) => passthrough(&enforcer, client, server).await,
            (_, Verdict::Allow, Err(error)) => reset(client, error),
            _ => reset(client, io::Error::other(Denied::by(&decision).0)),
        }
    }

    /// Terminates the client's TLS, then relays its requests to `server` or responds with the given error.
    async fn intercept(
        &self,
        enforcer: Enforcer,
        Hello { host, protocols }: Hello,
        client: Rewound,
        server: Result<TlsStream<TcpStream>, (StatusCode, String)>,
    ) -> io::Result<()> {
        let mut offered = protocols.iter().map(Vec::as_slice).filter(|name| is_http(name));
        let alpn = match &server {
            Ok(server) if server.get_ref().1.alpn_protocol() == Some(HTTP_2) => Some(HTTP_2),
            Ok(_) => [HTTP_1_1, HTTP_1_0].into_iter().find(|name| offered.clone().any(|it| it == *name)),
            Err(_) => offered.next(),
        };
        let version = if alpn == Some(HTTP_2) { Version::Http2 } else { Version::Http1 };
        let config = self.tls.server_config(&enforcer.guest.authority(), &host, alpn)?;
        let socket = if version == Version::Http1 { client.duplicate() } else { None };
        let client = with_timeout(HANDSHAKE_DEADLINE, TlsAcceptor::from(config).accept(client))
            .await
            .map_err(|error| {
                let message = format!(
                    "cannot inspect requests to {host}, because the client rejected the sandbox's CA: {error}"
                );
                io::Error::new(error.kind(), message)
            })?;
        let served = match server {
            Ok(server) => relay::serve(enforcer, version, client, server).await,
            Err((status, message)) => relay::serve_error(version, client, status, &message).await,
        };
        linger(socket).await;
        served
    }

    /// Performs the upstream TLS handshake, which verifies the host before any request is sent.
    async fn connect_tls(
        &self,
        server: TcpStream,
        host: &str,
        offered: &[Vec<u8>],
    ) -> io::Result<TlsStream<TcpStream>> {
        // Servers accept HTTP/1.0 requests, but many end a handshake that offers only that protocol.
        let offered =
            offered.iter().filter(|name| [HTTP_1_1, HTTP_2].contains(&name.as_slice())).cloned().collect();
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
    [HTTP_1_0, HTTP_1_1, HTTP_2].contains(&protocol)
}

async fn passthrough(enforcer: &Enforcer, mut client: Rewound, server: TcpStream) -> io::Result<()> {
    let mut server = ServerStream::new(server, OnReset::Eof);
    tokio::select! {
        biased;
        () = enforcer.revoked(None) => reset(client, io::Error::other("the egress rules have changed")),
        copied = tokio::io::copy_bidirectional(&mut client, &mut server) => copied.map(drop),
    }
}

/// Discards the rest of an upload after hyper has dropped the connection. Closing the socket with unread data would
/// reset it, and the client could lose the response.
async fn linger(socket: Option<OwnedFd>) {
    let Some(Ok(mut client)) = socket.map(|socket| TcpStream::from_std(socket.into())) else { return };
    let _ = client.shutdown().await;
    let _ = tokio::time::timeout(LINGER, tokio::io::copy(&mut client, &mut tokio::io::sink())).await;
}

fn reset(client: Rewound, error: io::Error) -> io::Result<()> {
    client.reset();
    Err(error)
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
