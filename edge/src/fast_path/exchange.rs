//! Sends a request upstream and reads the response head. Retries on a new connection if a pooled connection
//! turns out to be closed.

use std::future::pending;
use std::pin::{Pin, pin};
use std::time::Duration;

use atoll_api::sandbox::Phase;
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
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Buffer space reserved for the request line, excluding the target.
const REQUEST_LINE_BYTES: usize = 32;
/// Request fields that Pingora removes, too. Requests with other hop-by-hop fields do not take the fast path.
const HOP_BY_HOP: [Name; 4] = [Name::Connection, Name::Http2Settings, Name::ProxyAuthenticate, Name::Trailer];

/// The reason why no response head was received.
enum NoResponse {
    /// No bytes were received.
    Silence,
    Malformed,
    ClientGone,
}

impl Forwarder {
    /// Sends the request on a connection pooled under `key`, or on a new connection. A `destination` of
    /// `None` means the API.
    pub(super) async fn send_request(
        &self,
        in_flight: &mut InFlight<'_>,
        to: Option<&Destination>,
        key: Option<PoolKey>,
    ) -> Result<(Upstream, ResponseHead), Failure> {
        let wire = self.encode_request(in_flight, to, key.is_some());
        let InFlight { client, request, info, alarm, .. } = in_flight;
        let failure = |reason| match (reason, to) {
            (NoResponse::ClientGone, _) => Failure::ClientGone,
            (NoResponse::Silence | NoResponse::Malformed, Some(_)) => Refusal::InvalidResponse.into(),
            (NoResponse::Silence | NoResponse::Malformed, None) => Refusal::ApiBroken.into(),
        };
        let kept = key.filter(|_| to.is_none_or(|to| to.is_running)).and_then(|key| self.pool.take(&key));
        if let Some(upstream) = kept {
            let rests = self.until_sandbox_stops(to, info.started.into(), alarm.as_mut());
            match read_response_head(client, upstream, &wire, request, rests).await {
                // The pooled connection closed while the request was in flight, so retry.
                Err(NoResponse::Silence) if request.method.is_idempotent() => {}
                response => return response.map_err(failure),
            }
        }
        let dialing = async {
            match to {
                Some(to) => self.gateway.dial(&to.sandbox, to.idle_timer, info).await,
                None => self.gateway.connect_api().await,
            }
        };
        let dialed = tokio::select! {
            biased;
            dialed = Box::pin(dialing) => dialed?,
            () = client.gone() => return Err(Failure::ClientGone),
        };
        read_response_head(client, Upstream::new(dialed), &wire, request, pending()).await.map_err(failure)
    }

    /// Rewrites the request's headers in place for the upstream, then encodes the request.
    fn encode_request(
        &self,
        in_flight: &mut InFlight<'_>,
        to: Option<&Destination>,
        is_kept: bool,
    ) -> Vec<u8> {
        let InFlight { request, body, info, .. } = in_flight;
        for name in HOP_BY_HOP {
            request.fields.remove(name);
        }
        // A server in a sandbox may be a proxy with credentials of its own. The API is not.
        if to.is_none() {
            request.fields.remove(Name::ProxyAuthorization);
        }
        if !is_kept {
            let option = if request.opens_web_socket() { "Upgrade" } else { "close" };
            request.fields.append(Name::Connection, option);
        }
        match to {
            Some(to) => to.rewrite_request(&mut request.fields, info),
            None => self.gateway.rewrite_api_request(&mut request.fields, info),
        }
        let target = to.map_or(&request.target, |to| &to.target);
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
        to: Option<&Destination>,
        started: Instant,
        mut alarm: Pin<&mut Sleep>,
    ) {
        let Some(to) = to else { return pending().await };
        let mut due = started + LOOK_EVERY;
        loop {
            alarm.as_mut().await;
            if alarm.deadline() >= due {
                let facts = Box::pin(self.gateway.facts(to.sandbox.sandbox_id())).await;
                if facts.is_ok_and(|facts| facts.phase != Phase::Running) {
                    return;
                }
                due = Instant::now() + LOOK_EVERY;
            }
            alarm.as_mut().reset(due);
        }
    }
}

/// Returns the request's pool key, or `None` if it needs a dedicated connection. Unlike the API, a sandbox
/// server may close a pooled connection at any time, so only retryable requests use one.
pub(super) fn key_of(in_flight: &InFlight<'_>, to: Option<&Destination>) -> Option<PoolKey> {
    let may_be_repeated =
        matches!(in_flight.request.method, Method::GET | Method::HEAD) && in_flight.body.is_empty();
    match to {
        _ if in_flight.request.opens_web_socket() => None,
        Some(to) => may_be_repeated.then(|| PoolKey::of(to)),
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
    tokio::select! {
        biased;
        // Ignore write errors: they also surface on read, and the upstream may respond without reading the
        // whole request.
        _ = upstream.send(wire) => {}
        () = client.gone() => return Err(NoResponse::ClientGone),
    }
    let (mut has_spoken, mut scanner) = (false, HeadScanner::default());
    loop {
        let scanned = scanner.response(&mut upstream.read, &request.method);
        if let Some(response) = scanned.map_err(|Malformed| NoResponse::Malformed)? {
            upstream.read.advance(response.head_bytes);
            match response.head.status.as_u16() {
                101 if request.opens_web_socket() => return Ok((upstream, response)),
                101 => return Err(NoResponse::Malformed),
                // The client did not send `Expect: 100-continue`.
                100 => {}
                102..200 => {
                    let mut early = Vec::new();
                    response.head.write(&mut early);
                    client.send(&early).await.map_err(|_| NoResponse::ClientGone)?;
                }
                _ => return Ok((upstream, response)),
            }
            continue;
        }
        let filled = tokio::select! {
            biased;
            filled = upstream.fill() => filled,
            () = client.gone() => return Err(NoResponse::ClientGone),
            () = &mut abandon, if !has_spoken => return Err(NoResponse::Silence),
        };
        match filled {
            Ok(true) => has_spoken = true,
            Ok(false) | Err(_) if has_spoken => return Err(NoResponse::Malformed),
            Ok(false) | Err(_) => return Err(NoResponse::Silence),
        }
    }
}
