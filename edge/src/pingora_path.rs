//! Pingora's proxy callbacks. They serve HTTP/2 and every HTTP/1 request that `fast_path` does not take.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::daemon::Unresponsive;
use atoll_mesh::dial::{ByteStream, DialError};
use atoll_mesh::link::ConnectionLost;
use bytes::Bytes;
use http::{Method, header};
use pingora::http::{RequestHeader, ResponseHeader};
use pingora::modules::http::HttpModules;
use pingora::protocols::http::HttpTask;
use pingora::proxy::{FailToProxy, ProxyHttp, ProxyWarnLogContext, Session};
use pingora::upstreams::peer::HttpPeer;
use pingora::{Error, ErrorSource, ErrorType};
use tokio::time::timeout;

use crate::gateway::{Gateway, ProxyPath};
use crate::local_reply::LocalReply;
use crate::message::Request;
use crate::message::fields::{Fields, Name};
use crate::message::target;
use crate::message::validation::has_unsupported_coding;
use crate::pingora_path::connection_state::ConnectionState;
use crate::pingora_path::e2b_stream::E2bStream;
use crate::pingora_path::h2_budget::{H2Budget, Reservation};
use crate::pingora_path::upstream::Exchange;
use crate::policy::client_info::Peer;
use crate::policy::cookie::Transport;
use crate::policy::destination::Destination;
use crate::policy::headers::Audience;
use crate::policy::resolve::Resolution;
use crate::policy::revocation::Revocation;
use crate::refusal::Refusal;
use crate::telemetry::request_info::{Outcome, RequestInfo};

pub mod connection_state;
mod convert;
mod e2b_stream;
mod grpc;
pub mod h2_budget;
pub mod h2_unsent;
mod upstream;

/// A rejected upload is drained within these limits, so that the client can read the response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const DRAIN_BYTES_MAX: usize = 16 * 1024 * 1024;
/// An upload that a sandbox has rejected was authorized, so it is drained for longer and at any size.
const SANDBOX_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The Pingora proxy. Each thread has its own, with separate connections to the API.
pub struct EdgeProxy {
    pub body_timeout: Duration,
    pub send_timeout: Duration,
    pub budget: Arc<H2Budget>,
    pub gateway: Arc<Gateway>,
}

/// The context of one request.
pub struct RequestContext {
    /// The original request, before rewriting.
    pub request: Request,
    pub info: RequestInfo,
    pub route: UpstreamRoute,
    e2b_stream: Option<E2bStream>,
    /// Only for HTTP/2.
    reservation: Option<Reservation>,
}

/// Where the request is forwarded to.
pub enum UpstreamRoute {
    /// The request is not routed yet, or gets a local reply.
    Local,
    ToApi(Box<HttpPeer>),
    ToSandbox(Box<Destination>, Box<HttpPeer>),
    ToGrpc(Box<Destination>),
}

/// What remains to be done for a request that has been routed.
enum Prepared {
    /// Pingora forwards the request to the route's peer.
    Peer,
    Reply(LocalReply),
    Grpc(Box<Destination>, ByteStream),
}

impl EdgeProxy {
    async fn refuse(
        &self,
        session: &mut Session,
        ctx: &RequestContext,
        refusal: &Refusal,
    ) -> pingora::Result<()> {
        if refusal.closes_connection() {
            session.set_keepalive(None);
        }
        let reply = self.gateway.error_reply(&ctx.request, &ctx.info, refusal);
        if grpc::is_call(session.req_header()) {
            let mut response = convert::response_header(&reply.head(&ctx.info.request_id))?;
            grpc::describe_refusal(&mut response, refusal)?;
            let head = HttpTask::Header(Box::new(response), true);
            return session.as_downstream_mut().response_duplex_vec(vec![head]).await.map(drop);
        }
        self.send(session, ctx, reply).await
    }

    async fn send(
        &self,
        session: &mut Session,
        ctx: &RequestContext,
        reply: LocalReply,
    ) -> pingora::Result<()> {
        let response = convert::response_header(&reply.head(&ctx.info.request_id))?;
        let bodiless = reply.body.is_empty() || session.req_header().method == Method::HEAD;
        let awaits_continue = session.req_header().headers.contains_key(header::EXPECT);
        session.write_response_header(Box::new(response), bodiless).await?;
        if bodiless {
            session.as_downstream_mut().finish_body().await?;
        } else {
            session.write_response_body(Some(Bytes::from(reply.body)), true).await?;
        }
        // Closing with unread bytes resets the connection, and the client may lose the response.
        if !awaits_continue && session.as_downstream().as_http1().is_some() {
            let _ = timeout(DRAIN_TIMEOUT, drain(session, DRAIN_BYTES_MAX)).await;
        }
        Ok(())
    }

    fn admit_stream(&self, session: &mut Session, ctx: &mut RequestContext) -> bool {
        // The kernel's TCP timeout does not catch a client that acknowledges packets but never opens its
        // HTTP/2 window.
        session.as_downstream_mut().set_write_timeout(Some(self.send_timeout));
        let connection = ConnectionState::of(session.as_downstream());
        let requests = connection.map_or(1, |state| state.timer.requests() + state.unsent.count());
        ctx.reservation = self.budget.try_reserve(&ctx.request, requests.saturating_sub(1));
        ctx.reservation.is_some()
    }

    /// Routes the request and connects to the upstream.
    async fn prepare(&self, session: &Session, ctx: &mut RequestContext) -> Result<Prepared, Refusal> {
        let request = &ctx.request;
        let raw_head = session.as_downstream().as_http1().map(|http1| http1.get_headers_raw_bytes());
        let exchange = if request.is_web_socket_upgrade() { Exchange::Upgrade } else { Exchange::Plain };
        ctx.route = match self.gateway.resolve(request, raw_head.as_deref(), &mut ctx.info).await? {
            Resolution::Reply(reply) => return Ok(Prepared::Reply(reply)),
            Resolution::Api => UpstreamRoute::ToApi(Box::new(match exchange {
                Exchange::Plain => {
                    upstream::api_peer(&self.gateway.api_socket).map_err(|_| Refusal::Internal)?
                }
                Exchange::Upgrade => upstream::api_upgrade_peer(self.gateway.connect_api().await?),
            })),
            Resolution::Sandbox(mut destination) => {
                let is_grpc = matches!(destination.audience, Audience::UserCode { .. })
                    && grpc::is_call(session.req_header());
                let alpn = if is_grpc { "h2" } else { "http/1.1" };
                let mut stream = match is_grpc || destination.is_https {
                    true => self.gateway.connect_sandbox(&destination, alpn.as_bytes(), &ctx.info).await?,
                    false => self.gateway.dial_for(request, &destination, &ctx.info).await?,
                };
                ctx.e2b_stream = E2bStream::of(&destination);
                if let Some(e2b) = &ctx.e2b_stream {
                    stream = Revocation::Frozen(e2b.sandbox_id).guard(stream, self.gateway.clone());
                }
                if let Some(revocation) = destination.revocation.take() {
                    stream = revocation.guard(stream, self.gateway.clone());
                }
                if is_grpc {
                    return Ok(Prepared::Grpc(Box::new(destination), stream));
                }
                let peer = upstream::sandbox_peer(&destination.sandbox, stream, exchange);
                UpstreamRoute::ToSandbox(Box::new(destination), Box::new(peer))
            }
        };
        Ok(Prepared::Peer)
    }
}

async fn drain(session: &mut Session, bytes_max: usize) {
    let mut bytes = 0;
    while bytes < bytes_max && !session.as_downstream_mut().is_body_done() {
        match session.as_downstream_mut().read_request_body().await {
            Ok(Some(chunk)) => bytes += chunk.len(),
            Ok(None) | Err(_) => return,
        }
    }
}

#[async_trait]
impl ProxyHttp for EdgeProxy {
    type CTX = RequestContext;

    fn new_ctx(&self) -> RequestContext {
        RequestContext {
            request: Request::default(),
            info: RequestInfo::new(),
            route: UpstreamRoute::Local,
            e2b_stream: None,
            reservation: None,
        }
    }

    /// No modules: nothing may be compressed or buffered.
    fn init_downstream_modules(&self, _modules: &mut HttpModules) {}

    async fn early_request_filter(
        &self,
        session: &mut Session,
        ctx: &mut RequestContext,
    ) -> pingora::Result<()> {
        if let Some(connection) = ConnectionState::of(session.as_downstream()) {
            connection.timer.received();
        }
        let peer = session.client_addr().and_then(|address| address.as_inet()).map(|address| address.ip());
        let downstream = session.as_downstream_mut();
        let tls = downstream.digest().is_some_and(|digest| digest.ssl_digest.is_some());
        let transport = if tls { Transport::Tls } else { Transport::Plain };
        ctx.request = convert::request(downstream.req_header());
        let client_info =
            Peer::new(peer, transport, &self.gateway.trusted_proxies).client_info(&ctx.request.fields);
        self.gateway.traffic.count_start(ProxyPath::Pingora);
        ctx.info.begin(&self.gateway, &ctx.request, client_info);
        // A client that sends its next request early must not lose the response to this one.
        downstream.set_pipelining_enabled(true);
        // If the upgrade is declined, WebSocket frames that the client sent early must not be read as a request.
        if ctx.request.is_web_socket_upgrade() {
            downstream.set_keepalive(None);
        }
        // Pingora's default of 60 s would cut uploads that pause, and idle WebSockets.
        downstream.set_read_timeout((!ctx.request.is_web_socket_upgrade()).then_some(self.body_timeout));
        Ok(())
    }

    async fn request_filter(&self, session: &mut Session, ctx: &mut RequestContext) -> pingora::Result<bool> {
        if session.as_downstream().is_http2() && !self.admit_stream(session, ctx) {
            // Omit the body, which would also block on the client's flow-control window.
            let reply = self.gateway.error_reply(&ctx.request, &ctx.info, &Refusal::Full).without_body();
            return self.send(session, ctx, reply).await.map(|()| true);
        }
        match self.prepare(session, ctx).await {
            Ok(Prepared::Peer) => Ok(false),
            Ok(Prepared::Grpc(mut destination, stream)) => {
                let client = session.as_downstream_mut();
                let result = Box::pin(grpc::forward(
                    client,
                    stream,
                    &mut destination,
                    &ctx.info,
                    &mut ctx.reservation,
                ))
                .await;
                ctx.route = UpstreamRoute::ToGrpc(destination);
                result.map(|()| true)
            }
            Ok(Prepared::Reply(reply)) => {
                self.send(session, ctx, reply).await?;
                Ok(true)
            }
            Err(refusal) => {
                self.refuse(session, ctx, &refusal).await?;
                Ok(true)
            }
        }
    }

    async fn upstream_peer(
        &self,
        _session: &mut Session,
        ctx: &mut RequestContext,
    ) -> pingora::Result<Box<HttpPeer>> {
        match &ctx.route {
            UpstreamRoute::ToApi(peer) | UpstreamRoute::ToSandbox(_, peer) => Ok(peer.clone()),
            UpstreamRoute::Local | UpstreamRoute::ToGrpc(_) => {
                Err(Error::explain(ErrorType::InternalError, "the request has no peer"))
            }
        }
    }

    async fn upstream_request_filter(
        &self,
        session: &mut Session,
        upstream_request: &mut RequestHeader,
        ctx: &mut RequestContext,
    ) -> pingora::Result<()> {
        if let UpstreamRoute::ToSandbox(destination, _) = &ctx.route {
            convert::change_fields(upstream_request, |fields| {
                destination.rewrite_request(fields, &ctx.info)
            })?;
            upstream_request.set_raw_path(&destination.target)?;
            // Restore `Proxy-Authorization`, which Pingora strips as a hop-by-hop header.
            if let (Audience::UserCode { .. }, Some(value)) =
                (destination.audience, session.req_header().headers.get(header::PROXY_AUTHORIZATION))
            {
                upstream_request.insert_header(header::PROXY_AUTHORIZATION, value.clone())?;
            }
            if !upstream_request.headers.contains_key(header::UPGRADE) {
                // Each stream serves one request, so the server may close it immediately and Pingora must not
                // pool it.
                upstream_request.insert_header(header::CONNECTION, "close")?;
            }
            return Ok(());
        }
        if let Some(api_target) = &ctx.info.api_target {
            upstream_request.set_raw_path(api_target)?;
        } else if upstream_request.raw_path().first() != Some(&b'/')
            && let Some(origin_form) = target::origin_form(&ctx.request.target)
        {
            upstream_request.set_raw_path(&origin_form)?;
        }
        convert::change_fields(upstream_request, |fields| self.gateway.rewrite_api_request(fields, &ctx.info))
    }

    async fn response_filter(
        &self,
        session: &mut Session,
        response: &mut ResponseHeader,
        ctx: &mut RequestContext,
    ) -> pingora::Result<()> {
        if response.status.is_informational() && response.status != http::StatusCode::SWITCHING_PROTOCOLS {
            if let UpstreamRoute::ToSandbox(destination, _) = &ctx.route {
                convert::change_response(response, |response| {
                    destination.strip_origin_headers(&mut response.fields)
                })?;
            }
            return Ok(());
        }
        if response.status == http::StatusCode::SWITCHING_PROTOCOLS {
            if !ctx.request.is_web_socket_upgrade() {
                return Err(invalid_response("101 without an upgrade request"));
            }
            session.as_downstream_mut().set_read_timeout(None);
        }
        if let Some(stream) = &mut ctx.e2b_stream {
            stream.begin(response);
        }
        // A proxy responds with its own version, not the upstream's (RFC 9110 section 6.2).
        response.set_version(http::Version::HTTP_11);
        let mut is_supported = true;
        convert::change_response(response, |response| {
            is_supported = !has_unsupported_coding(&response.fields);
            normalize_hop_by_hop(&mut response.fields);
            response.fields.set(Name::RequestId, ctx.info.request_id.as_str());
            match &mut ctx.route {
                UpstreamRoute::ToSandbox(destination, _) | UpstreamRoute::ToGrpc(destination) => {
                    destination.rewrite_response(response, &ctx.info)
                }
                UpstreamRoute::ToApi(_) | UpstreamRoute::Local => {
                    self.gateway.rewrite_api_response(&mut response.fields, &ctx.request.method, &ctx.info);
                }
            }
        })?;
        if is_supported { Ok(()) } else { Err(invalid_response("unsupported transfer coding")) }
    }

    fn upstream_response_body_filter(
        &self,
        _session: &mut Session,
        chunk: &mut Option<Bytes>,
        _is_last: bool,
        ctx: &mut RequestContext,
    ) -> pingora::Result<Option<Duration>> {
        if let (Some(stream), Some(chunk)) = (&mut ctx.e2b_stream, chunk.as_mut()) {
            stream.filter(chunk);
        }
        if let (Some(reservation), Some(chunk)) = (&mut ctx.reservation, chunk) {
            reservation.record_response_chunk(chunk.len());
        }
        Ok(None)
    }

    /// Called when forwarding fails. If no response has begun, the edge sends an error.
    /// Retries a request whose pooled connection the API has closed, as it does after a body that it did not read.
    /// Pingora's default retries only failed reads, but on a Unix socket the write fails first.
    fn error_while_proxy(
        &self,
        _peer: &HttpPeer,
        session: &mut Session,
        mut error: Box<Error>,
        _ctx: &mut RequestContext,
        is_reused: bool,
    ) -> Box<Error> {
        // Only the context tells a failure to write the head from a failure to write the body.
        let is_unsent = error.etype == ErrorType::WriteError
            && error.context.as_ref().is_some_and(|context| context.as_str().contains("request header"));
        if is_unsent {
            error.set_retry(is_reused);
        } else if session.req_header().method.is_idempotent() && !session.as_ref().retry_buffer_truncated() {
            error.retry.decide_reuse(is_reused);
        } else {
            error.set_retry(false);
        }
        error
    }

    async fn fail_to_proxy(
        &self,
        session: &mut Session,
        error: &Error,
        ctx: &mut RequestContext,
    ) -> FailToProxy {
        let refusal = classify_error(error, &ctx.route);
        let no_response = FailToProxy { error_code: 0, can_reuse_downstream: false };
        if session
            .response_written()
            .is_some_and(|written| !written.status.is_informational() || written.status == 101)
        {
            if let (ErrorSource::Upstream, Some(stream)) = (error.esource(), ctx.e2b_stream.take()) {
                stream.abort(session, self.gateway.directory.as_ref()).await;
            }
            return no_response;
        }
        let Some(refusal) = refusal else {
            return no_response;
        };
        session.set_keepalive(None);
        match self.refuse(session, ctx, &refusal).await {
            Ok(()) => FailToProxy {
                error_code: session.response_written().map_or(0, |written| written.status.as_u16()),
                can_reuse_downstream: false,
            },
            Err(_) => no_response,
        }
    }

    async fn logging(&self, session: &mut Session, error: Option<&Error>, ctx: &mut RequestContext) {
        ctx.info.end(
            &self.gateway,
            &Outcome {
                request: &ctx.request,
                status: session.response_written().map_or(0, |response| response.status.as_u16()),
                sent_bytes: session.body_bytes_sent(),
                error: error.map(|error| error as _),
            },
        );
        // After an early response, Pingora would close the connection with unread bytes, which resets it.
        if error.is_none()
            && !session.as_downstream().is_http2()
            && !session.as_downstream_mut().is_body_done()
            && !ctx.request.is_web_socket_upgrade()
            && !matches!(ctx.route, UpstreamRoute::Local)
        {
            session.as_downstream_mut().set_read_timeout(Some(DRAIN_TIMEOUT));
            let (duration, bytes_max) = match ctx.route {
                UpstreamRoute::ToSandbox(..) => (SANDBOX_DRAIN_TIMEOUT, usize::MAX),
                _ => (DRAIN_TIMEOUT, DRAIN_BYTES_MAX),
            };
            let _ = timeout(duration, drain(session, bytes_max)).await;
        }
        let Some(ConnectionState { timer, unsent }) = ConnectionState::of(session.as_downstream()) else {
            return;
        };
        if session.as_downstream().is_http2() {
            timer.stream_responded();
        } else {
            timer.responded();
        }
        if let Some(reservation) = ctx.reservation.take() {
            unsent.add(reservation);
        }
    }

    /// Client disconnects and upstream failures are not operator errors. `logging` records them.
    fn suppress_error_log(&self, _session: &Session, _ctx: &RequestContext, _error: &Error) -> bool {
        true
    }

    fn suppress_proxy_warn_log(
        &self,
        _session: &Session,
        _ctx: &RequestContext,
        _error: &Error,
        _context: ProxyWarnLogContext,
    ) -> bool {
        true
    }
}

/// Normalizes a response's hop-by-hop headers to match the fast path. Pingora replaces `Connection` itself.
fn normalize_hop_by_hop(response: &mut Fields) {
    response.remove(Name::KeepAlive);
    response.remove(Name::ProxyConnection);
    if response.has(Name::TransferEncoding) {
        response.set(Name::TransferEncoding, "chunked");
    }
}

/// Creates an error that [`classify_error`] reports as 502.
fn invalid_response(reason: &'static str) -> Box<Error> {
    Error::explain(ErrorType::InvalidHTTPHeader, reason).into_up()
}

/// Maps a proxy error to a refusal, or to `None` if the client has disconnected.
fn classify_error(error: &Error, route: &UpstreamRoute) -> Option<Refusal> {
    if let Some(refused) = error.root_cause().downcast_ref().and_then(DialError::cause_of) {
        return Some(refused.clone().into());
    }
    let timed_out = matches!(error.etype(), ErrorType::ReadTimedout | ErrorType::WriteTimedout);
    let is_node_lost = error.root_cause().downcast_ref().is_some_and(ConnectionLost::is_cause_of);
    let is_unresponsive = error.root_cause().downcast_ref().is_some_and(Unresponsive::is_cause_of);
    match (error.esource(), route) {
        (ErrorSource::Downstream, _) => match error.etype() {
            ErrorType::ReadTimedout => Some(Refusal::BodyTimedOut),
            ErrorType::ReadError | ErrorType::WriteError | ErrorType::ConnectionClosed => None,
            _ => Some(Refusal::BadRequest("malformed request")),
        },
        (ErrorSource::Upstream, _) if is_unresponsive => Some(Refusal::Unresponsive),
        (ErrorSource::Upstream, _) if is_node_lost => Some(Refusal::NodeLostInFlight),
        (ErrorSource::Upstream, _) if timed_out => Some(Refusal::TimedOut),
        (
            ErrorSource::Upstream,
            UpstreamRoute::ToSandbox(destination, _) | UpstreamRoute::ToGrpc(destination),
        ) => Some(destination.invalid_response()),
        (ErrorSource::Upstream, _) => match error.etype() {
            ErrorType::ConnectError
            | ErrorType::ConnectRefused
            | ErrorType::ConnectNoRoute
            | ErrorType::ConnectTimedout
            | ErrorType::SocketError => Some(Refusal::ApiUnavailable),
            _ => Some(Refusal::ApiBroken),
        },
        (ErrorSource::Internal | ErrorSource::Unset, _) => Some(Refusal::Internal),
    }
}
