//! Decides whether to intercept each connection or pass it through.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::egress::{Decision, HTTP_PORTS, Verdict};
use atoll_certs::sandbox_authority::SandboxAuthority;
use atoll_linger::LINGER;
use http::StatusCode;
use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl};
use rustls::RootCertStore;
use rustls_pki_types::ServerName;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::Guest;
use crate::enforcer::{Denied, Destination, Enforcer};
use crate::opening::{self, Hello, Opening, Rewound};
use crate::relay::{self, Version};
use crate::splice;
use crate::tls::{HTTP_1_0, HTTP_1_1, HTTP_2, Tls};

const HTTP_PORT: u16 = 80;
const CONNECT_DEADLINE: Duration = Duration::from_secs(15);
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(15);
/// A TLS record with the fatal alert `access_denied`.
const ACCESS_DENIED: [u8; 7] = [21, 3, 3, 0, 2, 2, 49];
const NO_NAME: Decision<'static> =
    Decision::platform_denial("a host rule requires a TLS server name or Host");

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
        let address = destination.address;
        let mut server = with_timeout(CONNECT_DEADLINE, TcpStream::connect(address)).await;
        for stream in [Some(&client), server.as_ref().ok()].into_iter().flatten() {
            stream.set_nodelay(true)?;
            keep_alive(stream)?;
        }
        let mut enforcer = Enforcer::new(guest, destination);
        let (client, opening) = match &mut server {
            Ok(server) => opening::read(client, Some(server), address.port()).await?,
            // An HTTPS client can be told why the connection failed.
            Err(_) if enforcer.terminates_tls() => {
                with_timeout(HANDSHAKE_DEADLINE, opening::read(client, None, address.port())).await?
            }
            Err(error) => {
                enforcer.log_connection(&enforcer.firewall_decision(&enforcer.rules()));
                return reset(&client, error.kind().into());
            }
        };
        let rules = enforcer.rules();
        let (hello, lacks_name) = match opening {
            Opening::Http(version) if enforcer.checks_names(&rules) => {
                enforcer.log_connection(&enforcer.firewall_decision(&rules));
                let server = match server {
                    Ok(server) => server,
                    Err(error) => return reset(&client.into_parts().1, error),
                };
                let socket = client.duplicate();
                let served = relay::serve(enforcer, version, client, server).await;
                linger(socket).await;
                return served;
            }
            Opening::Http(_) => (None, false),
            Opening::Tls(hello) => (Some(hello), false),
            // Many clients of databases and message queues send no server name.
            Opening::TlsWithoutName => (None, HTTP_PORTS.contains(&address.port())),
            Opening::Unreadable => (None, true),
            Opening::Other => (None, address.port() == HTTP_PORT),
        };
        enforcer.server_name = hello.as_ref().map(|hello| hello.host.clone());
        let hello = hello.filter(speaks_http);
        let decision = match enforcer.decide_connection(&rules) {
            Decision { verdict: Verdict::Inspect, .. } if hello.is_none() => Decision::NOT_HTTP,
            Decision { verdict: Verdict::Allow, .. }
                if lacks_name && !rules.allows_address(*address.ip()) =>
            {
                NO_NAME
            }
            decision => decision,
        };
        enforcer.log_connection(&decision);
        let is_intercepted = match decision.verdict {
            Verdict::Allow => !enforcer.secrets().is_empty(),
            Verdict::Inspect => true,
            Verdict::Deny => enforcer.terminates_tls(),
        };
        let interception =
            hello.filter(|_| is_intercepted).and_then(|it| Some((it, enforcer.guest.authority()?)));
        match (interception, decision.verdict, server) {
            (Some((hello, authority)), Verdict::Deny, _) => {
                let denied = Err((StatusCode::FORBIDDEN, Denied::by(&decision).0));
                self.intercept(enforcer, &authority, hello, client, denied).await
            }
            (Some((hello, authority)), _, server) => {
                let server = async { self.connect_tls(server?, &hello.host, &hello.protocols).await }.await;
                let server = server.map_err(|error| {
                    let host = &hello.host;
                    (StatusCode::BAD_GATEWAY, format!("cannot connect to {host} at {address}: {error}"))
                });
                self.intercept(enforcer, &authority, hello, client, server).await
            }
            (None, Verdict::Allow, Ok(server)) => passthrough(&enforcer, client, server).await,
            (None, Verdict::Allow, Err(error)) => reset(&client.into_parts().1, error),
            (None, Verdict::Inspect | Verdict::Deny, _) => {
                let (mut client, error) = (client.into_parts().1, io::Error::other(Denied::by(&decision).0));
                if enforcer.server_name.is_none() {
                    return reset(&client, error);
                }
                client.write_all(&ACCESS_DENIED).await?;
                Err(error)
            }
        }
    }

    /// Terminates the client's TLS, then relays its requests to `server` or responds with the given error.
    async fn intercept(
        &self,
        enforcer: Enforcer,
        authority: &SandboxAuthority,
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
        let config = self.tls.server_config(authority, &host, alpn)?;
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

async fn passthrough(enforcer: &Enforcer, client: Rewound, mut server: TcpStream) -> io::Result<()> {
    let (opening, mut client) = client.into_parts();
    let relayed = async {
        // If the server has already closed, the relay still delivers its response.
        let _ = server.write_all(&opening).await;
        splice::relay(&mut client, &mut server).await
    };
    tokio::select! {
        biased;
        () = enforcer.revoked(None) => reset(&client, io::Error::other("the egress rules have changed")),
        relayed = relayed => relayed,
    }
}

/// Discards the rest of an upload after hyper has dropped the connection. Closing the socket with unread data would
/// reset it, and the client could lose the response.
async fn linger(socket: Option<OwnedFd>) {
    let Some(Ok(mut client)) = socket.map(|socket| TcpStream::from_std(socket.into())) else { return };
    let _ = client.shutdown().await;
    let _ = tokio::time::timeout(LINGER, tokio::io::copy(&mut client, &mut tokio::io::sink())).await;
}

/// Makes the connection end with a TCP reset when it is dropped.
fn reset(client: &TcpStream, error: io::Error) -> io::Result<()> {
    let _ = client.set_zero_linger();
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
