//! Relays HTTP between one sandbox connection and one upstream connection. Both use the same HTTP version, so
//! no translation is needed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_linger::{OnReset, ServerStream};
use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, EXPECT, HOST, TRANSFER_ENCODING, UPGRADE};
use http::uri::{Authority, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1 as to_http1, http2 as to_http2};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Mutex, Notify};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::Secret;
use crate::body::{AnyBody, Rewritten};
use crate::enforcer::{Admitted, Denied, Enforcer};
use crate::local_reply::{bad_gateway, local_reply};
use crate::mask::Masks;
use crate::placeholders::{
    Escaping, InvalidHeader, Substituter, set_rule_headers, substitute_headers, substitute_uri,
};

/// Larger bodies that may contain a placeholder are streamed without a `Content-Length`.
const BUFFERED_BODY_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    Http1,
    Http2,
}

struct Relay {
    enforcer: Enforcer,
    host: UpstreamSender,
    /// Upgraded connections, such as WebSockets, which outlive the HTTP connection.
    tunnels: TaskTracker,
    may_become_tunnel: AtomicBool,
}

enum UpstreamSender {
    Http1(Mutex<to_http1::SendRequest<AnyBody>>),
    Http2(to_http2::SendRequest<AnyBody>),
}

/// Relays requests until either side closes its connection.
pub(crate) async fn serve<C, S>(enforcer: Enforcer, version: Version, client: C, host: S) -> io::Result<()>
where
    C: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let host = TokioIo::new(ServerStream::new(host, OnReset::Fail));
    let (host, connection) = match version {
        Version::Http1 => {
            let (host, connection) = to_http1::Builder::new()
                .preserve_header_case(true)
                .handshake(host)
                .await
                .map_err(io::Error::other)?;
            (
                UpstreamSender::Http1(Mutex::new(host)),
                tokio::spawn(async move { drop(connection.with_upgrades().await) }),
            )
        }
        Version::Http2 => {
            let (host, connection) = to_http2::Builder::new(TokioExecutor::new())
                .handshake(host)
                .await
                .map_err(io::Error::other)?;
            (UpstreamSender::Http2(host), tokio::spawn(async move { drop(connection.await) }))
        }
    };
    let mut upstream_closed = AbortOnDropHandle::new(connection);
    let relay = Arc::new(Relay {
        enforcer,
        host,
        tunnels: TaskTracker::new(),
        may_become_tunnel: AtomicBool::new(false),
    });
    let service = |relay: Arc<Relay>| {
        service_fn(move |request| {
            let relay = relay.clone();
            async move { relay.forward(request).await }
        })
    };
    let client = TokioIo::new(client);
    let served = match version {
        Version::Http1 => {
            let served = http1::Builder::new()
                .preserve_header_case(true)
                .serve_connection(client, service(relay.clone()));
            let mut served = std::pin::pin!(served.with_upgrades());
            tokio::select! {
                served = &mut served => served,
                _ = &mut upstream_closed => {
                    // Stop the client from reusing this connection. An upgraded connection closes by itself.
                    if !relay.may_become_tunnel.load(Ordering::Acquire) {
                        served.as_mut().graceful_shutdown();
                    }
                    served.await
                }
            }
        }
        Version::Http2 => {
            let served =
                http2::Builder::new(TokioExecutor::new()).serve_connection(client, service(relay.clone()));
            let mut served = std::pin::pin!(served);
            tokio::select! {
                served = &mut served => served,
                _ = &mut upstream_closed => {
                    served.as_mut().graceful_shutdown();
                    served.await
                }
            }
        }
    };
    relay.tunnels.close();
    relay.tunnels.wait().await;
    served.map_err(io::Error::other)
}

/// Responds with an error that contains `message`, then closes the connection.
pub(crate) async fn serve_error<C>(
    version: Version,
    client: C,
    status: StatusCode,
    message: &str,
) -> io::Result<()>
where
    C: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let (message, responded): (Arc<str>, _) = (message.into(), Arc::new(Notify::new()));
    let notify = responded.clone();
    let service = service_fn(move |_request: Request<Incoming>| {
        let (message, notify) = (message.clone(), notify.clone());
        async move {
            notify.notify_one();
            Ok::<_, io::Error>(local_reply(status, &message))
        }
    });
    let client = TokioIo::new(client);
    let served = match version {
        Version::Http1 => http1::Builder::new().keep_alive(false).serve_connection(client, service).await,
        Version::Http2 => {
            let served = http2::Builder::new(TokioExecutor::new()).serve_connection(client, service);
            let mut served = std::pin::pin!(served);
            tokio::select! {
                served = &mut served => served,
                // Make the client reconnect for its next request, since the upstream may have recovered by
                // then.
                () = responded.notified() => {
                    served.as_mut().graceful_shutdown();
                    served.await
                }
            }
        }
    };
    served.map_err(io::Error::other)
}

impl Relay {
    /// Forwards one request. An error means that the upstream closed its connection before receiving the
    /// request, so the client can retry.
    async fn forward(&self, mut request: Request<Incoming>) -> Result<Response<AnyBody>, NotSent> {
        let admitted = match self.enforcer.admit(&mut request) {
            Ok(admitted) => admitted,
            Err(Denied(message)) => return Ok(local_reply(StatusCode::FORBIDDEN, &message)),
        };
        let is_connect = request.method() == Method::CONNECT;
        let from_client = (is_connect || request.headers().contains_key(UPGRADE)).then(|| {
            self.may_become_tunnel.store(true, Ordering::Release);
            hyper::upgrade::on(&mut request)
        });
        let (request, masks) = match inject_secrets(request, &admitted).await {
            Ok(injected) => injected,
            Err(InjectError::ClientGone) => return Err(NotSent::new()),
            Err(InjectError::Header(InvalidHeader { header })) => {
                return Ok(bad_gateway(&format!(
                    "the secret in the header {header} has a line break or another character that no header can hold"
                )));
            }
        };
        let mut response = match self.host.send(request).await {
            Ok(response) => response,
            Err(error) if error.is_canceled() || error.is_closed() => {
                return Err(NotSent::new());
            }
            Err(error) => {
                let host = self.enforcer.server_name.as_deref().unwrap_or("the server");
                return Ok(bad_gateway(&format!("request to {host} failed: {error}")));
            }
        };
        let is_tunnel = match is_connect {
            true => response.status().is_success(),
            false => response.status() == StatusCode::SWITCHING_PROTOCOLS,
        };
        if is_tunnel && let Some(from_client) = from_client {
            let from_host = hyper::upgrade::on(&mut response);
            let enforcer = self.enforcer.clone();
            self.tunnels.spawn(async move {
                tokio::select! {
                    () = tunnel(from_client, from_host) => {}
                    () = enforcer.revoked(Some(&admitted)) => {}
                }
            });
        }
        if masks.is_empty() {
            return Ok(response.map(BodyExt::boxed_unsync));
        }
        masks.mask_headers(response.headers_mut());
        Ok(response.map(|body| Rewritten::new(body, masks.body_stream()).boxed_unsync()))
    }
}

/// The upstream did not receive the request. HTTP/2 clients see `REFUSED_STREAM`.
#[derive(Debug, thiserror::Error)]
#[error("the host has closed its connection")]
struct NotSent(#[source] h2::Error);

impl NotSent {
    fn new() -> NotSent {
        NotSent(h2::Error::from(h2::Reason::REFUSED_STREAM))
    }
}

impl UpstreamSender {
    async fn send(&self, mut request: Request<AnyBody>) -> Result<Response<Incoming>, hyper::Error> {
        match self {
            UpstreamSender::Http1(host) => {
                let mut host = host.lock().await;
                host.ready().await?;
                host.send_request(request).await
            }
            UpstreamSender::Http2(host) => {
                let mut host = host.clone();
                host.ready().await?;
                ensure_authority(&mut request);
                host.send_request(request).await
            }
        }
    }
}

/// Copies `Host` into the URI. An incoming HTTP/2 request may omit the authority, but the outgoing request
/// needs it.
fn ensure_authority(request: &mut Request<AnyBody>) {
    if request.uri().authority().is_some() {
        return;
    }
    let Some(authority) = request.headers().get(HOST).cloned() else { return };
    let mut parts = request.uri().clone().into_parts();
    parts.authority = Authority::try_from(authority.as_bytes()).ok();
    parts.scheme = Some(Scheme::HTTPS);
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
}

enum InjectError {
    Header(InvalidHeader),
    /// The client disconnected.
    ClientGone,
}

/// Injects the secrets into the request, and returns it with the values to mask in the response.
async fn inject_secrets(
    request: Request<Incoming>,
    Admitted { secrets, out_of_scope, .. }: &Admitted,
) -> Result<(Request<AnyBody>, Masks), InjectError> {
    let (mut head, body) = request.into_parts();
    // The body is forwarded immediately, without waiting for `100 Continue`.
    head.headers.remove(EXPECT);
    let substituted: Vec<Secret> = secrets.iter().filter(|secret| secret.rule.is_none()).cloned().collect();
    let (encoded_values, mut injected) =
        match substitute_headers(&mut head.headers, &substituted).map_err(InjectError::Header)? {
            Some(encoded_values) => (encoded_values, true),
            None => (Vec::new(), false),
        };
    injected |= set_rule_headers(&mut head.headers, secrets).map_err(InjectError::Header)?;
    let everywhere: Vec<Secret> = substituted.into_iter().filter(|secret| secret.everywhere).collect();
    injected |= substitute_uri(&mut head.uri, &everywhere);
    let escaping = Escaping::for_body(&head.headers);
    let body = match everywhere.is_empty() || hyper::body::Body::is_end_stream(&body) {
        true => body.boxed_unsync(),
        false => {
            injected = true;
            let body = Rewritten::new(body, Substituter::new(&everywhere, escaping));
            with_content_length(&mut head.headers, body).await.map_err(|_| InjectError::ClientGone)?
        }
    };
    if injected {
        // A compressed response could not be masked.
        head.headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    }
    let escapings = [Escaping::Plain, Escaping::Json, Escaping::Url];
    let values = secrets
        .iter()
        .chain(out_of_scope)
        .flat_map(|secret| escapings.map(|escaping| escaping.escape(&secret.value).into_bytes()));
    let mut values: Vec<Vec<u8>> = values.chain(encoded_values).collect();
    values.sort_unstable();
    values.dedup();
    Ok((Request::from_parts(head, body), Masks::new(values.into_iter())))
}

/// Recomputes `Content-Length`, which many servers require and which substitution changes.
async fn with_content_length(
    headers: &mut HeaderMap,
    body: Rewritten<Incoming, Substituter>,
) -> Result<AnyBody, hyper::Error> {
    let Some(length) = headers.remove(CONTENT_LENGTH) else { return Ok(body.boxed_unsync()) };
    let length: Option<u64> = length.to_str().ok().and_then(|length| length.parse().ok());
    if length.is_none_or(|length| length > BUFFERED_BODY_BYTES_MAX) {
        return Ok(body.boxed_unsync());
    }
    headers.remove(TRANSFER_ENCODING);
    let buffered: Bytes = body.collect().await?.to_bytes();
    headers.insert(CONTENT_LENGTH, buffered.len().into());
    Ok(Full::new(buffered).map_err(|never| match never {}).boxed_unsync())
}

async fn tunnel(client: OnUpgrade, host: OnUpgrade) {
    let (Ok(client), Ok(host)) = tokio::join!(client, host) else { return };
    let (mut client, mut host) = (TokioIo::new(client), TokioIo::new(host));
    if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut host).await {
        tracing::debug!(%error, "tunnel failed");
    }
}
