//! Proxies TCP to a sandbox port for TLS clients whose server name (SNI) is `tcp-{port}-{signed
//! token}.{preview domain}`.
//!
//! A signed link is always required. Making a sandbox public exposes its web pages, but must not expose a
//! database that trusts connections from `localhost`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::{Target, is_reserved_port};
use atoll_api::preview_host::{PreviewHost, PreviewSubject};
use atoll_api::tokens::SignedPreviewToken;
use atoll_linger::{OnReset, ServerStream};
use atoll_mesh::dial::{ByteStream, DirectoryError, IdleTimer};
use atoll_mesh::relay::relay_lingering;
use http::Method;
use pingora::listeners::tls::Acceptor;
use pingora::protocols::l4::ext::TcpKeepalive;
use pingora::protocols::l4::stream::Stream as L4Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::cluster_domain::PreviewDomains;
use crate::fast_path::framing::ReadLimit;
use crate::gateway::Gateway;
use crate::listener::client_stream::ClientStream;
use crate::message::Request;
use crate::policy::admission::unix_now;
use crate::policy::client_info::Peer;
use crate::policy::credentials::Presented;
use crate::policy::fair_share::RequestPermit;
use crate::refusal::Refusal;
use crate::telemetry::metrics::Endpoint;
use crate::telemetry::request_info::{Outcome, RequestInfo};

const LABEL_PREFIX: &str = "tcp-";
/// Clients that offer this protocol are rejected. Browsers must use a preview, with its warning page and
/// cookie rules.
const BROWSER_ALPN: &[u8] = b"http/1.1";
/// A connection may be idle for hours, so only keepalive probes detect a dead client.
const KEEPALIVE: TcpKeepalive = TcpKeepalive {
    idle: Duration::from_secs(60),
    interval: Duration::from_secs(15),
    count: 4,
    user_timeout: Duration::ZERO,
};
/// The idle timeout for a half-closed connection.
const LINGER: Duration = Duration::from_secs(60);
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A fatal TLS alert record, without the final description byte.
const ALERT: [u8; 6] = [21, 3, 3, 0, 2, 2];
const ACCESS_DENIED: u8 = 49;
const INTERNAL_ERROR: u8 = 80;

/// A proxy request parsed from a ClientHello.
pub struct TcpRequest {
    /// `None` if the client appears to be a browser.
    preview: Option<PreviewHost>,
    /// The client's preferred ALPN protocol, which the upstream must support.
    protocol: Option<Vec<u8>>,
}

/// An upstream connection and the signed link that authorized it.
struct OpenPort {
    upstream: ByteStream,
    token: SignedPreviewToken,
    expires_at_ms: u64,
    _permit: RequestPermit,
}

/// Reads the ClientHello and rewinds the stream. Returns `None` if it is for HTTP, or if it is malformed,
/// which the handshake then reports.
pub async fn peek_hello(stream: &mut L4Stream, domains: &PreviewDomains) -> io::Result<Option<TcpRequest>> {
    let (mut acceptor, mut read) = (rustls::server::Acceptor::default(), Vec::with_capacity(2048));
    let mut consumed = 0;
    // rustls refuses a hello of more than 64 KiB.
    let accepted = loop {
        if consumed == read.len() && stream.read_buf(&mut read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        consumed += acceptor.read_tls(&mut &read[consumed..])?;
        match acceptor.accept() {
            Ok(None) => {}
            accepted => break accepted.ok().flatten(),
        }
    };
    stream.rewind(&read);
    Ok(accepted.and_then(|accepted| {
        let hello = accepted.client_hello();
        let host = hello.server_name()?.strip_prefix(LABEL_PREFIX)?;
        let protocols: Vec<&[u8]> = hello.alpn().into_iter().flatten().collect();
        let preview = domains.parse(host).ok()?;
        Some(TcpRequest {
            preview: (!protocols.contains(&BROWSER_ALPN)).then_some(preview),
            protocol: protocols.first().map(|protocol| protocol.to_vec()),
        })
    }))
}

impl Gateway {
    /// Proxies the connection until both sides close, an error occurs, or the link expires or is revoked.
    pub(crate) async fn proxy_tcp(
        &self,
        mut stream: L4Stream,
        requested: TcpRequest,
        tls: &rustls::ServerConfig,
        peer: Peer,
        handshake_timeout: Duration,
    ) {
        // The access log and metrics expect a request, so synthesize one.
        let request = Request { method: Method::CONNECT, ..Request::default() };
        let mut info = RequestInfo::new();
        info.begin(self, &request, peer.client_info(&request.fields));
        info.endpoint = Endpoint::PREVIEW;
        let (status, sent_bytes) = match self.open_port(requested.preview, &mut info).await {
            Ok(OpenPort { mut upstream, token, expires_at_ms, _permit }) => {
                let _ = stream.set_keepalive(&KEEPALIVE);
                let mut tls = tls.clone();
                tls.alpn_protocols = requested.protocol.into_iter().collect();
                let acceptor = Acceptor::from_server_config(Arc::new(tls));
                match timeout(handshake_timeout, acceptor.tls_handshake(stream)).await {
                    Ok(Ok(stream)) => {
                        let mut client = ClientStream::new(Box::new(stream));
                        client.set_read_limit(ReadLimit::Unlimited);
                        let mut upstream = ServerStream::new(&mut upstream, OnReset::FailAfterLinger);
                        tokio::select! {
                                                    // Connections commonly end with an error, so ignore it.
                                                    _ = relay_lingering(&mut client, &mut upstream, LINGER) => {}
                                                    () = self.until_revoked(&token) => {}
                        () = sleep(Duration::from_millis(expires_at_ms).saturating_sub(unix_now())) => {}
                                                }
                        (101, client.written_bytes())
                    }
                    Ok(Err(_)) | Err(_) => (0, 0),
                }
            }
            Err(refusal) => {
                let status = self.error_reply(&request, &info, &refusal).status;
                let is_denied = matches!(status, 401 | 403 | 404);
                let description = if is_denied { ACCESS_DENIED } else { INTERNAL_ERROR };
                let _ = stream.write_all(&[&ALERT[..], &[description]].concat()).await;
                let _ = stream.shutdown().await;
                (status, 0)
            }
        };
        info.end(self, &Outcome { request: &request, status, sent_bytes, error: None });
    }

    async fn open_port(
        &self,
        preview: Option<PreviewHost>,
        info: &mut RequestInfo,
    ) -> Result<OpenPort, Refusal> {
        let Some(PreviewHost { port, subject: PreviewSubject::Signed(token) }) = preview else {
            return Err(Refusal::Unauthorized);
        };
        let grant = match self.signed_preview(&token).await {
            Err(DirectoryError::NotFound) => return Err(Refusal::Expired),
            grant => grant?,
        };
        // Check the port here, because `admit` accepts any link for a public sandbox.
        if is_reserved_port(port) || grant.port != port {
            return Err(Refusal::Unauthorized);
        }
        let (sandbox_id, expires_at_ms) = (grant.sandbox_id, grant.expires_at_ms);
        let presented = vec![Presented::SignedLabel(token.clone())];
        let admitted =
            self.admit(presented, sandbox_id, Target::Port(port), b"/", Some(grant), |_| String::new());
        let admitted = admitted.await?;
        info.sandbox_id = Some(sandbox_id);
        let upstream = self.dial(&admitted.sandbox, IdleTimer::Reset, info).await?;
        Ok(OpenPort { upstream, token, expires_at_ms, _permit: admitted.permit })
    }

    /// Resolves when the link is revoked. An unreachable region does not count as revocation.
    async fn until_revoked(&self, token: &SignedPreviewToken) {
        loop {
            sleep(REVOCATION_CHECK_INTERVAL).await;
            if self.signed_preview(token).await == Err(DirectoryError::NotFound) {
                return;
            }
        }
    }
}
