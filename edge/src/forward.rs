//! Forwards simple requests, which most are: to a preview or the API, by HTTP/1.1, with no body or one that has come with the head. The same rules
//! as for Pingora's callbacks in `proxy` apply; what it saves is time, and memory. Requests that may be sent twice use connections that are kept open.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::RequestId;
use atoll_api::sandbox::Phase;
use bytes::{BufMut, BytesMut};
use http::{Method, StatusCode, header};
use pingora::http::{RequestHeader, ResponseHeader};
use pingora::protocols::http::date::get_cached_date;
use pingora::protocols::http::v1::client::http_req_header_to_wire;
use tokio::time::sleep;
use tracing::debug;

use crate::answer::Answer;
use crate::approach::Approach;
use crate::connection::client::Client;
use crate::destination::Destination;
use crate::forward::body::Body;
use crate::forward::kept::{Kept, Key, Upstream};
use crate::forward::response::{Broken, HEAD_BYTES_MAX, Length, Response};
use crate::head::may_be_whole;
use crate::proxy::Doors;
use crate::receive::Received;
use crate::refusal::Refusal;
use crate::upstream::{Exchange, exchange};
use crate::visit::{Ending, Visit};

mod body;
mod kept;
mod response;
mod web_socket;

/// How soon to look why a connection that was kept brings no answer.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// One per thread, because each keeps its own connections.
pub struct Forwarder {
    pub doors: Arc<Doors>,
    kept: Kept,
}

/// A request as it came.
pub struct Raw {
    pub head: BytesMut,
    pub body: BytesMut,
}

/// What the client was sent.
#[derive(Default)]
struct Sent {
    /// 0: nothing.
    status: u16,
    body_bytes: usize,
}

/// Why the client has no whole answer.
enum Failure {
    /// Nothing of an answer was sent yet.
    Refused(Refusal),
    ClientGone,
    /// The program ended before its answer did. All we can do is to end, too.
    CutShort,
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        Failure::Refused(refusal)
    }
}

impl Forwarder {
    pub fn new(doors: Arc<Doors>) -> Forwarder {
        Forwarder { doors, kept: Kept::default() }
    }

    pub async fn tidy(&self) {
        self.kept.tidy().await;
    }

    /// Serves one request. Returns whether the client's connection can serve another one.
    /// `closes`: whether this is its last in any case.
    pub async fn serve(
        &self,
        client: &mut Client,
        mut request: Box<RequestHeader>,
        raw: &Raw,
        approach: Approach,
        closes: bool,
    ) -> bool {
        let mut visit = Visit::new();
        visit.begin(&self.doors, &request, approach);
        // Whoever asks for a WebSocket may have sent its first bytes, which are no request.
        let closes = closes || asks_to_close(&request) || exchange(&request) == Exchange::Upgrade;
        let mut sent = Sent::default();
        let exchanged = self.exchange(client, &mut request, raw, closes, &mut visit, &mut sent).await;
        let (goes_on, error) = match exchanged {
            Ok(()) => (!closes, None),
            Err(Failure::Refused(refusal)) => {
                let closes = closes || refusal.closes();
                let answer = self.doors.refusal(&request, &visit, &refusal);
                let told = self.answer(client, &request, answer, closes, &visit, &mut sent).await;
                (told.is_ok() && !closes, Some("refused"))
            }
            Err(Failure::ClientGone) => (false, Some("the client has gone")),
            Err(Failure::CutShort) => (false, Some("the program ended before its answer did")),
        };
        visit.end(
            &self.doors,
            &Ending {
                request: &request,
                status: sent.status,
                sent_bytes: sent.body_bytes,
                error: error.as_ref().map(|error| error as _),
            },
        );
        goes_on
    }

    async fn exchange(
        &self,
        client: &mut Client,
        request: &mut RequestHeader,
        raw: &Raw,
        closes: bool,
        visit: &mut Visit,
        sent: &mut Sent,
    ) -> Result<(), Failure> {
        // `None`: to the API.
        let mut to = match self.doors.receive(request, Some(&raw.head), visit).await? {
            Received::Sandbox(to) => Some(to),
            Received::Api => None,
            Received::Answered(answer) => {
                return self.answer(client, request, answer, closes, visit, sent).await;
            }
        };
        let key = key_of(request, to.as_ref(), &raw.body);
        let (upstream, mut response) = self.ask(client, request, &raw.body, to.as_ref(), key, visit).await?;
        let header = &mut response.header;
        let dressed =
            header.insert_header(RequestId::HEADER, visit.request_id.as_str()).and_then(|()| match &mut to {
                Some(to) => to.dress(header, visit),
                None => self.doors.dress_api(header, &request.method, visit),
            });
        dressed.map_err(|error| {
            debug!(request_id = %visit.request_id, %error, "cannot pass on the answer's head");
            Refusal::BrokenAnswer
        })?;
        if response.header.status == StatusCode::SWITCHING_PROTOCOLS {
            return web_socket::carry(client, upstream, response.header, sent).await;
        }
        if let Some((upstream, key)) = pass_on(client, upstream, response, closes, sent).await?.zip(key) {
            self.kept.keep(key, upstream);
        }
        Ok(())
    }

    /// On a connection that was kept under this key, or on a new one. Returns the head of the answer.
    async fn ask(
        &self,
        client: &mut Client,
        request: &mut RequestHeader,
        body: &[u8],
        to: Option<&Destination>,
        key: Option<Key>,
        visit: &Visit,
    ) -> Result<(Upstream, Response), Failure> {
        let wire = self.on_the_wire(request, body, to, key, visit).ok_or(Refusal::Internal)?;
        let failure = |unanswered| match (unanswered, to) {
            (Unanswered::ClientGone, _) => Failure::ClientGone,
            (Unanswered::Silence | Unanswered::Broken, Some(_)) => Refusal::BrokenAnswer.into(),
            (Unanswered::Silence | Unanswered::Broken, None) => Refusal::ApiBroken.into(),
        };
        let kept = key.filter(|_| to.is_none_or(|to| to.is_running)).and_then(|key| self.kept.take(&key));
        if let Some(upstream) = kept {
            match first_answer(client, upstream, &wire, request, self.until_it_rests(to)).await {
                // The connection was closed while the request was on its way.
                Err(Unanswered::Silence) if request.method.is_idempotent() => {}
                answered => return answered.map_err(failure),
            }
        }
        let dialing = async {
            match to {
                Some(to) => self.doors.dial(to, visit).await,
                None => self.doors.connect_api().await,
            }
        };
        let dialed = tokio::select! {
            biased;
            dialed = Box::pin(dialing) => dialed?,
            () = client.gone() => return Err(Failure::ClientGone),
        };
        first_answer(client, Upstream::new(dialed), &wire, request, pending()).await.map_err(failure)
    }

    /// From here on the request is its receiver's.
    fn on_the_wire(
        &self,
        request: &mut RequestHeader,
        body: &[u8],
        to: Option<&Destination>,
        key: Option<Key>,
        visit: &Visit,
    ) -> Option<BytesMut> {
        request.remove_header(&header::CONNECTION);
        if key.is_none() {
            let option = if exchange(request) == Exchange::Upgrade { "Upgrade" } else { "close" };
            request.insert_header(header::CONNECTION, option).ok()?;
        }
        match to {
            Some(to) => to.address(request, visit).ok()?,
            None => self.doors.address_api(request, visit).ok()?,
        }
        let mut wire = http_req_header_to_wire(request)?;
        wire.extend_from_slice(body);
        Some(wire)
    }

    /// Returns when a sandbox no longer runs. What was sent to it waits there until somebody starts it, which dialing does.
    async fn until_it_rests(&self, to: Option<&Destination>) {
        let Some(to) = to else { return pending().await };
        loop {
            sleep(LOOK_EVERY).await;
            if self
                .doors
                .facts(to.sandbox.sandbox_id())
                .await
                .is_ok_and(|facts| facts.phase != Phase::Running)
            {
                return;
            }
        }
    }

    /// Says something of our own.
    async fn answer(
        &self,
        client: &mut Client,
        request: &RequestHeader,
        answer: Answer,
        closes: bool,
        visit: &Visit,
        sent: &mut Sent,
    ) -> Result<(), Failure> {
        let mut header = answer.header(&visit.request_id).map_err(|_| Failure::CutShort)?;
        finish(&mut header, closes).map_err(|_| Failure::CutShort)?;
        let mut bytes = Vec::with_capacity(512 + answer.body.len());
        write_head(&header, &mut bytes);
        if request.method != Method::HEAD {
            bytes.extend_from_slice(&answer.body);
        }
        sent.status = answer.status;
        sent.body_bytes = answer.body.len();
        client.send(&bytes).await.map_err(|_| Failure::ClientGone)
    }
}

fn asks_to_close(request: &RequestHeader) -> bool {
    request
        .headers
        .get(header::CONNECTION)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"))
}

/// Under which its connection is kept. `None`: it has one of its own, as a program may close a kept one at any time. The API does not.
fn key_of(request: &RequestHeader, to: Option<&Destination>, body: &[u8]) -> Option<Key> {
    match to {
        _ if exchange(request) == Exchange::Upgrade => None,
        Some(to) => {
            (matches!(request.method, Method::GET | Method::HEAD) && body.is_empty()).then(|| Key::of(to))
        }
        None => Some(Key::Api),
    }
}

/// Why a program gave no answer.
enum Unanswered {
    /// Not a single byte came.
    Silence,
    Broken,
    ClientGone,
}

/// Sends the request and waits for the head of the answer. Passes on what is said before that.
/// `in_vain`: returns when nothing more can come.
async fn first_answer(
    client: &mut Client,
    mut upstream: Upstream,
    wire: &[u8],
    request: &RequestHeader,
    in_vain: impl Future<Output = ()>,
) -> Result<(Upstream, Response), Unanswered> {
    let mut in_vain = pin!(in_vain);
    tokio::select! {
        biased;
        // An error shows when reading, too, and there may be an answer although not all was taken.
        _ = upstream.send(wire) => {}
        () = client.gone() => return Err(Unanswered::ClientGone),
    }
    let (mut has_spoken, mut seen) = (false, 0);
    loop {
        let blank = upstream.read.iter().take_while(|b| matches!(b, b'\r' | b'\n')).count();
        let _ = upstream.read.split_to(blank);
        let read = &upstream.read;
        if (read.len() > HEAD_BYTES_MAX || (!read.is_empty() && may_be_whole(read, seen)))
            && let Some(response) =
                Response::parse(&upstream.read, &request.method).map_err(|Broken| Unanswered::Broken)?
        {
            let _ = upstream.read.split_to(response.head_bytes);
            seen = 0;
            match response.header.status.as_u16() {
                101 if exchange(request) == Exchange::Upgrade => return Ok((upstream, response)),
                101 => return Err(Unanswered::Broken),
                // Nobody has asked whether to go on.
                100 => {}
                102..200 => {
                    let mut early = Vec::new();
                    write_head(&response.header, &mut early);
                    client.send(&early).await.map_err(|_| Unanswered::ClientGone)?;
                }
                _ => return Ok((upstream, response)),
            }
            continue;
        }
        seen = upstream.read.len();
        let filled = tokio::select! {
            biased;
            filled = upstream.fill() => filled,
            () = client.gone() => return Err(Unanswered::ClientGone),
            () = &mut in_vain, if !has_spoken => return Err(Unanswered::Silence),
        };
        match filled {
            Ok(true) => has_spoken = true,
            Ok(false) | Err(_) if has_spoken => return Err(Unanswered::Broken),
            Ok(false) | Err(_) => return Err(Unanswered::Silence),
        }
    }
}

/// Returns the connection to the program if it can be used again.
async fn pass_on(
    client: &mut Client,
    mut upstream: Upstream,
    response: Response,
    closes: bool,
    sent: &mut Sent,
) -> Result<Option<Upstream>, Failure> {
    let Response { mut header, length, stays_open, .. } = response;
    frame(&mut header, length, closes).map_err(|_| Refusal::Internal)?;
    let mut body = Body::new(length);
    let mut out = Vec::with_capacity(1024 + upstream.read.len());
    write_head(&header, &mut out);
    let head_bytes = out.len();
    body.advance(&mut upstream.read, &mut out).map_err(|Broken| Failure::from(Refusal::BrokenAnswer))?;
    sent.status = header.status.as_u16();
    sent.body_bytes = out.len() - head_bytes;
    client.send(&out).await.map_err(|_| Failure::ClientGone)?;

    while body != Body::Done {
        let filled = tokio::select! {
            biased;
            filled = upstream.fill() => filled,
            () = client.gone() => return Err(Failure::ClientGone),
        };
        out.clear();
        match filled {
            Ok(true) => body.advance(&mut upstream.read, &mut out),
            Ok(false) => body.close(&mut out),
            Err(_) => Err(Broken),
        }
        .map_err(|Broken| Failure::CutShort)?;
        sent.body_bytes += out.len();
        client.send(&out).await.map_err(|_| Failure::ClientGone)?;
    }
    Ok(stays_open.then_some(upstream))
}

fn frame(header: &mut ResponseHeader, length: Length, closes: bool) -> pingora::Result<()> {
    if matches!(length, Length::Chunked | Length::UntilClose) {
        header.insert_header(header::TRANSFER_ENCODING, "chunked")?;
    }
    finish(header, closes)
}

fn finish(header: &mut ResponseHeader, closes: bool) -> pingora::Result<()> {
    if !header.headers.contains_key(header::DATE) {
        header.insert_header(header::DATE, get_cached_date())?;
    }
    if closes {
        header.insert_header(header::CONNECTION, "close")?;
    }
    Ok(())
}

fn write_head(header: &ResponseHeader, to: &mut Vec<u8>) {
    to.extend_from_slice(b"HTTP/1.1 ");
    to.extend_from_slice(header.status.as_str().as_bytes());
    to.push(b' ');
    to.extend_from_slice(header.get_reason_phrase().unwrap_or_default().as_bytes());
    to.extend_from_slice(b"\r\n");
    header.header_to_h1_wire(to);
    to.put_slice(b"\r\n");
}
