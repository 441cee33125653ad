//! Sends a request upstream and reads the response head. Retries on a new connection if a pooled connection
//! turns out to be closed.

use std::future::pending;
use std::pin::{Pin, pin};
use std::time::Duration;

use atoll_api::daemon::Unresponsive;
use atoll_api::sandbox::Phase;
use atoll_mesh::dial::DialError;
use atoll_mesh::link::ConnectionLost;
use bytes::Buf;
use http::Method;
use tokio::time::{Instant, Sleep};

use super::framing::HeadScanner;
use super::framing::response::{Malformed, ResponseHead};
use super::pool::{PoolKey, Upstream};
use super::{Failure, Forwarder, InFlight};
use crate::listener::client_stream::ClientStream;
use crate::message::Request;
use crate::message::fields::Name;
use crate::policy::destination::Destination;
use crate::refusal::Refusal;

/// How often to check that the sandbox is still running while a pooled connection has not responded.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Buffer space reserved for the request line, excluding the target.
const REQUEST_LINE_BYTES: usize = 32;
/// Request fields that Pingora removes, too. Requests with other hop-by-hop fields do not take the fast path.
const HOP_BY_HOP: [Name; 4] = [Name::Connection, Name::Http2Settings, Name::ProxyAuthenticate, Name::Trailer];

/// The reason why no response head was received.
enum NoResponse {
    /// No bytes were received.
    Empty,
    /// No bytes were received, and the request could not be written.
    Unsent,
    Malformed,
    /// The connection to the sandbox's node was lost before any bytes were received.
    NodeLost,
    /// The sandbox's node has found that the daemon is hung.
    Unresponsive,
    /// A distant owner has refused the tunnel.
    Refused(DialError),
    ClientGone,
}

impl Forwarder {
    /// Sends the request on a connection pooled under `key`, or on a new connection. A `destination` of
    /// `None` means the API.
    pub(super) async fn send_request(
        &self,
        in_flight: &mut InFlight<'_>,
        destination: Option<&Destination>,
        key: Option<PoolKey>,
    ) -> Result<(Upstream, ResponseHead), Failure> {
        let wire = self.encode_request(in_flight, destination, key.is_some());
        let InFlight { client, request, info, timer, .. } = in_flight;
        let failure = |reason| match (reason, destination) {
            (NoResponse::ClientGone, _) => Failure::ClientGone,
            (NoResponse::Unresponsive, _) => Refusal::Unresponsive.into(),
            (NoResponse::Refused(error), _) => Refusal::from(error).into(),
            (NoResponse::NodeLost, _) => Refusal::NodeLostInFlight.into(),
            (NoResponse::Empty | NoResponse::Unsent | NoResponse::Malformed, Some(destination)) => {
                destination.invalid_response().into()
            }
            (NoResponse::Empty | NoResponse::Unsent | NoResponse::Malformed, None) => {
                Refusal::ApiBroken.into()
            }
        };
        let pooled = key
            .filter(|_| destination.is_none_or(|destination| destination.is_running))
            .and_then(|key| self.pool.take(&key));
        if let Some(upstream) = pooled {
            let sandbox_stopped = self.until_sandbox_stops(destination, info.started.into(), timer.as_mut());
            match read_response_head(client, upstream, &wire, request, sandbox_stopped).await {
                // The pooled connection closed while the request was in flight, so retry.
                Err(NoResponse::Empty | NoResponse::NodeLost) if request.method.is_idempotent() => {}
                Err(NoResponse::Unsent) => {}
                response => return response.map_err(failure),
            }
        }
        let dialing = async {
            match destination {
                Some(destination) if destination.is_https => {
                    self.gateway.connect_sandbox(destination, b"http/1.1", info).await
                }
                Some(destination) => self.gateway.dial_for(request, destination, info).await,
                None => self.gateway.connect_api().await,
            }
        };
        let dialed = tokio::select! {
            biased;
            dialed = Box::pin(dialing) => dialed?,
            () = client.disconnected() => return Err(Failure::ClientGone),
        };
        read_response_head(client, Upstream::new(dialed), &wire, request, pending()).await.map_err(failure)
    }

    /// Rewrites the request's headers in place for the upstream, then encodes the request.
    fn encode_request(
        &self,
        in_flight: &mut InFlight<'_>,
        destination: Option<&Destination>,
        is_pooled: bool,
    ) -> Vec<u8> {
        let InFlight { request, body, info, .. } = in_flight;
        for name in HOP_BY_HOP {
            request.fields.remove(name);
        }
        // A server in a sandbox may be a proxy with credentials of its own. The API is not.
        if destination.is_none() {
            request.fields.remove(Name::ProxyAuthorization);
        }
        if !is_pooled {
            let option = if request.is_web_socket_upgrade() { "Upgrade" } else { "close" };
            request.fields.append(Name::Connection, option);
        }
        match destination {
            Some(destination) => destination.rewrite_request(&mut request.fields, info),
            None => self.gateway.rewrite_api_request(&mut request.fields, info),
        }
        let target = match destination {
            Some(destination) => &destination.target,
            None => info.api_target.as_ref().unwrap_or(&request.target),
        };
        let mut wire =
            Vec::with_capacity(REQUEST_LINE_BYTES + target.len() + request.fields.bytes() + body.len());
        request.write(target, &mut wire);
        wire.extend_from_slice(body);
        wire
    }

    /// Resolves when the sandbox is no longer running. A request on a pooled connection would then hang until
    /// the sandbox starts, whereas dialing starts it. `timer` may still hold an earlier request's deadline.
    async fn until_sandbox_stops(
        &self,
        destination: Option<&Destination>,
        started: Instant,
        mut timer: Pin<&mut Sleep>,
    ) {
        let Some(destination) = destination else { return pending().await };
        let mut due = started + LIVENESS_CHECK_INTERVAL;
        loop {
            timer.as_mut().await;
            if timer.deadline() >= due {
                let facts = Box::pin(self.gateway.facts(destination.sandbox.sandbox_id())).await;
                if facts.is_ok_and(|facts| facts.phase != Phase::Running) {
                    return;
                }
                due = Instant::now() + LIVENESS_CHECK_INTERVAL;
            }
            timer.as_mut().reset(due);
        }
    }
}

/// Returns the request's pool key, or `None` if it needs a dedicated connection. Unlike the API, a sandbox
/// server may close a pooled connection at any time, so only retryable requests use one.
pub(super) fn pool_key(in_flight: &InFlight<'_>, destination: Option<&Destination>) -> Option<PoolKey> {
    let is_retryable =
        matches!(in_flight.request.method, Method::GET | Method::HEAD) && in_flight.body.is_empty();
    match destination {
        _ if in_flight.request.is_web_socket_upgrade() => None,
        Some(destination) => is_retryable.then(|| PoolKey::for_destination(destination)),
        None => Some(PoolKey::Api),
    }
}

/// Sends the request and reads the final response head, forwarding informational responses. `abandon`
/// resolves when a response can no longer arrive.
async fn read_response_head(
    client: &mut ClientStream,
    mut upstream: Upstream,
    wire: &[u8],
    request: &Request,
    abandon: impl Future<Output = ()>,
) -> Result<(Upstream, ResponseHead), NoResponse> {
    let mut abandon = pin!(abandon);
    let is_sent = tokio::select! {
        biased;
        // Continue after a write error: it also surfaces on read, and the upstream may respond without reading
        // the whole request.
        sent = upstream.send(wire) => sent.is_ok(),
        () = client.disconnected() => return Err(NoResponse::ClientGone),
    };
    let (mut received_any, mut scanner) = (false, HeadScanner::default());
    loop {
        let scanned = scanner.response(&mut upstream.buffer, &request.method);
        if let Some(response) = scanned.map_err(|Malformed| NoResponse::Malformed)? {
            upstream.buffer.advance(response.head_bytes);
            match response.head.status.as_u16() {
                101 if request.is_web_socket_upgrade() => return Ok((upstream, response)),
                101 => return Err(NoResponse::Malformed),
                // The client did not send `Expect: 100-continue`.
                100 => {}
                102..200 => {
                    let mut informational = Vec::new();
                    response.head.write(&mut informational);
                    client.send(&informational).await.map_err(|_| NoResponse::ClientGone)?;
                }
                _ => return Ok((upstream, response)),
            }
            continue;
        }
        let filled = tokio::select! {
            biased;
            filled = upstream.fill() => filled,
            () = client.disconnected() => return Err(NoResponse::ClientGone),
            () = &mut abandon, if !received_any => return Err(NoResponse::Empty),
        };
        if let Some(refused) = filled.as_ref().err().and_then(DialError::cause_of) {
            return Err(NoResponse::Refused(refused.clone()));
        }
        match filled {
            Ok(true) => received_any = true,
            Err(error) if Unresponsive::is_cause_of(&error) => return Err(NoResponse::Unresponsive),
            Ok(false) | Err(_) if received_any => return Err(NoResponse::Malformed),
            Err(error) if ConnectionLost::is_cause_of(&error) => return Err(NoResponse::NodeLost),
            Ok(false) | Err(_) if is_sent => return Err(NoResponse::Empty),
            Ok(false) | Err(_) => return Err(NoResponse::Unsent),
        }
    }
}
