//! Forwards common HTTP/1.1 requests without Pingora, which saves CPU time and memory.
//!
//! A request is eligible if it is for a preview or the API and its body, if any, arrived together with its
//! head. The fast path applies the same `policy` as `pingora_path`. Requests that are safe to retry use
//! pooled upstream connections.

use std::pin::Pin;
use std::sync::Arc;

use http::{Method, StatusCode};
use pingora::protocols::http::date::get_cached_date;
use tokio::time::Sleep;

use crate::fast_path::framing::body::BodyReframer;
use crate::fast_path::framing::response::{BodyLength, Malformed, ResponseHead};
use crate::fast_path::pool::{Pool, Upstream};
use crate::gateway::{Gateway, ProxyPath};
use crate::listener::client_stream::ClientStream;
use crate::local_reply::LocalReply;
use crate::message::fields::Name;
use crate::message::{Request, Response};
use crate::policy::client_info::ClientInfo;
use crate::policy::destination::Destination;
use crate::policy::resolve::Resolution;
use crate::refusal::Refusal;
use crate::telemetry::request_info::{Outcome, RequestInfo};

pub mod connection;
mod exchange;
pub mod framing;
mod pool;
mod web_socket;

/// Buffer space reserved for the status line and the framing of the first chunk.
const STATUS_LINE_BYTES: usize = 64;

/// The fast-path proxy. Each thread has its own, with a separate connection pool.
pub struct Forwarder {
    pub gateway: Arc<Gateway>,
    pool: Pool,
}

/// The state of a request that is being served.
pub struct InFlight<'a> {
    client: &'a mut ClientStream,
    request: Request,
    body: Vec<u8>,
    /// Whether to close the connection after this request.
    should_close: bool,
    /// Timer shared by all requests on this connection.
    timer: Pin<&'a mut Sleep>,
    info: RequestInfo,
    sent: Sent,
}

/// The status and body size sent to the client so far.
#[derive(Default)]
struct Sent {
    /// 0 if no response has been sent.
    status: u16,
    body_bytes: usize,
}

/// The reason why the client did not receive a complete response.
enum Failure {
    /// The request was rejected before any part of a response was sent.
    Refused(Refusal),
    ClientGone,
    /// The upstream closed mid-response, so the client connection must close too.
    Truncated,
    /// The credential was revoked while the request was in progress.
    Revoked,
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        Failure::Refused(refusal)
    }
}

impl Forwarder {
    pub fn new(gateway: Arc<Gateway>, threads: usize) -> Forwarder {
        Forwarder { gateway, pool: Pool::new(threads) }
    }

    pub async fn reap_idle(&self) {
        self.pool.reap_idle().await;
    }

    /// Serves one request. Returns whether the client's connection can serve another one.
    pub async fn serve(&self, in_flight: &mut InFlight<'_>, client_info: ClientInfo) -> bool {
        self.gateway.traffic.count_start(ProxyPath::Fast);
        in_flight.info.begin(&self.gateway, &in_flight.request, client_info);
        let (is_complete, error) = match self.exchange(in_flight).await {
            Ok(()) => (true, None),
            Err(Failure::Refused(refusal)) => {
                in_flight.should_close |= refusal.closes_connection();
                let reply = self.gateway.error_reply(&in_flight.request, &in_flight.info, &refusal);
                (in_flight.send_reply(reply).await.is_ok(), Some("refused"))
            }
            Err(Failure::Revoked) => (false, Some("the credential was revoked")),
            Err(Failure::ClientGone) => (false, Some("the client disconnected")),
            Err(Failure::Truncated) => {
                (false, Some("the upstream closed the connection before the response was complete"))
            }
        };
        in_flight.info.end(
            &self.gateway,
            &Outcome {
                request: &in_flight.request,
                status: in_flight.sent.status,
                sent_bytes: in_flight.sent.body_bytes,
                error: error.as_ref().map(|error| error as _),
            },
        );
        is_complete && !in_flight.should_close
    }

    async fn exchange(&self, in_flight: &mut InFlight<'_>) -> Result<(), Failure> {
        // `None` means that the request goes to the API.
        let mut destination =
            match self.gateway.resolve(&in_flight.request, None, &mut in_flight.info).await? {
                Resolution::Sandbox(destination) => Some(destination),
                Resolution::Api => None,
                Resolution::Reply(reply) => return in_flight.send_reply(reply).await,
            };
        // Pooled connections outlive a request, so the request is cancelled and the stream is not guarded.
        let revocation = destination.as_mut().and_then(|destination| destination.revocation.take());
        let forwarding = std::pin::pin!(self.forward(in_flight, destination));
        let Some(revocation) = revocation else { return forwarding.await };
        tokio::select! {
            biased;
            result = forwarding => result,
            () = revocation.wait(&self.gateway) => Err(Failure::Revoked),
        }
    }

    async fn forward(
        &self,
        in_flight: &mut InFlight<'_>,
        mut destination: Option<Destination>,
    ) -> Result<(), Failure> {
        let key = exchange::pool_key(in_flight, destination.as_ref());
        let (mut upstream, mut response) = self.send_request(in_flight, destination.as_ref(), key).await?;
        let head = &mut response.head;
        head.fields.set(Name::RequestId, in_flight.info.request_id.as_str());
        match &mut destination {
            Some(destination) => destination.rewrite_response(head, &in_flight.info),
            None => self.gateway.rewrite_api_response(
                &mut head.fields,
                &in_flight.request.method,
                &in_flight.info,
            ),
        }
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            return web_socket::tunnel(in_flight.client, upstream, response.head, &mut in_flight.sent).await;
        }
        in_flight.forward_response(&mut upstream, &mut response).await?;
        if let Some(key) = key.filter(|_| response.keep_alive) {
            self.pool.put(key, upstream);
        }
        Ok(())
    }
}

impl<'a> InFlight<'a> {
    /// If `is_last` is set, the connection closes after this request regardless of its headers.
    pub fn new(
        client: &'a mut ClientStream,
        request: Request,
        body: Vec<u8>,
        is_last: bool,
        timer: Pin<&'a mut Sleep>,
    ) -> InFlight<'a> {
        // A WebSocket client may send frames early, and they must not be parsed as the next request.
        let should_close =
            is_last || request.fields.has_value(Name::Connection, "close") || request.is_web_socket_upgrade();
        InFlight {
            client,
            request,
            body,
            should_close,
            timer,
            info: RequestInfo::new(),
            sent: Sent::default(),
        }
    }

    /// Sends a response generated by the edge.
    async fn send_reply(&mut self, reply: LocalReply) -> Result<(), Failure> {
        let mut out = self.encode_head(&mut reply.head(&self.info.request_id), reply.body.len());
        if self.request.method != Method::HEAD {
            out.extend_from_slice(&reply.body);
        }
        self.sent = Sent { status: reply.status, body_bytes: reply.body.len() };
        self.client.send(&out).await.map_err(|_| Failure::ClientGone)
    }

    async fn forward_response(
        &mut self,
        upstream: &mut Upstream,
        response: &mut ResponseHead,
    ) -> Result<(), Failure> {
        let ResponseHead { head, length, .. } = response;
        if matches!(length, BodyLength::Chunked | BodyLength::UntilClose) {
            head.fields.append(Name::TransferEncoding, "chunked");
        }
        let mut body = BodyReframer::new(*length);
        let zero_copy = body.take_zero_copy(&mut upstream.buffer);
        let mut out = self.encode_head(head, upstream.buffer.len());
        let head_bytes = out.len();
        body.advance(&mut upstream.buffer, &mut out)
            .map_err(|Malformed| Failure::from(Refusal::InvalidResponse))?;
        self.sent =
            Sent { status: head.status.as_u16(), body_bytes: out.len() - head_bytes + zero_copy.len() };
        self.client.send_both(&out, &zero_copy).await.map_err(|_| Failure::ClientGone)?;
        // Release the buffer so that the next read can reuse it.
        drop(zero_copy);

        while body != BodyReframer::Done {
            let filled = tokio::select! {
                biased;
                filled = upstream.fill() => filled,
                () = self.client.disconnected() => return Err(Failure::ClientGone),
            };
            out.clear();
            let zero_copy = body.take_zero_copy(&mut upstream.buffer);
            match filled {
                Ok(true) => body.advance(&mut upstream.buffer, &mut out),
                Ok(false) => body.close(&mut out),
                Err(_) => Err(Malformed),
            }
            .map_err(|Malformed| Failure::Truncated)?;
            self.sent.body_bytes += out.len() + zero_copy.len();
            self.client.send_both(&out, &zero_copy).await.map_err(|_| Failure::ClientGone)?;
        }
        Ok(())
    }

    /// Encodes the response head into a buffer with spare capacity for `body_bytes`.
    fn encode_head(&self, head: &mut Response, body_bytes: usize) -> Vec<u8> {
        if !head.fields.has(Name::Date) {
            head.fields.append(Name::Date, get_cached_date());
        }
        if self.should_close {
            head.fields.set(Name::Connection, "close");
        }
        let mut out = Vec::with_capacity(STATUS_LINE_BYTES + head.fields.bytes() + body_bytes);
        head.write(&mut out);
        out
    }
}
