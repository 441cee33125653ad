//! Forwards simple requests, which most are: without a body, to a preview, by HTTP/1.1. The same rules as for Pingora's callbacks in `proxy` apply; what
//! it saves is time. Such a request may be sent twice, so it uses connections that are kept open.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{RequestId, SandboxId};
use atoll_api::sandbox::Phase;
use bytes::BufMut;
use http::{Method, header};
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
use crate::visit::{Ending, Visit};

mod body;
mod kept;
mod response;

/// How soon to look why a connection that was kept brings no answer.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// One per thread, because each keeps its own connections.
pub struct Forwarder {
    pub doors: Arc<Doors>,
    kept: Kept,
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

    /// Serves one request, of which `head` is the beginning. Returns whether the client's connection can serve another one.
    /// `closes`: whether this is its last in any case.
    pub async fn serve(
        &self,
        client: &mut Client,
        mut request: Box<RequestHeader>,
        head: &[u8],
        approach: Approach,
        closes: bool,
    ) -> bool {
        let mut visit = Visit::new();
        visit.begin(&self.doors, &request, approach);
        let closes = closes || asks_to_close(&request);
        let mut sent = Sent::default();
        let exchanged = self.exchange(client, &mut request, head, closes, &mut visit, &mut sent).await;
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
        head: &[u8],
        closes: bool,
        visit: &mut Visit,
        sent: &mut Sent,
    ) -> Result<(), Failure> {
        let mut to = match self.doors.receive(request, Some(head), visit).await? {
            Received::Sandbox(to) => to,
            Received::Answered(answer) => {
                return self.answer(client, request, answer, closes, visit, sent).await;
            }
            // Only what goes to a preview comes here.
            Received::Api => return Err(Refusal::Internal.into()),
        };
        let wire = on_the_wire(request, &to, visit).ok_or(Refusal::Internal)?;
        let key = Key::of(&to);

        let kept = if to.is_running { self.kept.take(&key) } else { None };
        let again = match kept {
            None => None,
            Some(upstream) => match first_answer(
                client,
                upstream,
                &wire,
                &request.method,
                self.until_it_rests(to.sandbox.sandbox_id()),
            )
            .await
            {
                Ok(answered) => Some(answered),
                // The program closed the connection while the request was on its way.
                Err(Unanswered::Silence) => None,
                Err(Unanswered::Broken) => return Err(Refusal::BrokenAnswer.into()),
                Err(Unanswered::ClientGone) => return Err(Failure::ClientGone),
            },
        };
        let (upstream, response) = match again {
            Some(answered) => answered,
            None => {
                let dialed = tokio::select! {
                    biased;
                    dialed = self.doors.dial(&to, visit) => dialed?,
                    () = client.gone() => return Err(Failure::ClientGone),
                };
                first_answer(client, Upstream::new(dialed), &wire, &request.method, pending()).await.map_err(
                    |unanswered| match unanswered {
                        Unanswered::ClientGone => Failure::ClientGone,
                        Unanswered::Silence | Unanswered::Broken => Refusal::BrokenAnswer.into(),
                    },
                )?
            }
        };
        if let Some(upstream) = pass_on(client, upstream, response, &mut to, closes, visit, sent).await? {
            self.kept.keep(key, upstream);
        }
        Ok(())
    }

    /// Returns when a sandbox no longer runs. What was sent to it waits there until somebody starts it, which dialing does.
    async fn until_it_rests(&self, sandbox_id: SandboxId) {
        loop {
            sleep(LOOK_EVERY).await;
            if self.doors.facts(sandbox_id).await.is_ok_and(|facts| facts.phase != Phase::Running) {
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

/// From here on the request is the program's.
fn on_the_wire(request: &mut RequestHeader, to: &Destination, visit: &Visit) -> Option<bytes::BytesMut> {
    request.remove_header(&header::CONNECTION);
    request.remove_header(&header::CONTENT_LENGTH);
    to.address(request, visit).ok()?;
    http_req_header_to_wire(request)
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
    request: &[u8],
    method: &Method,
    in_vain: impl Future<Output = ()>,
) -> Result<(Upstream, Response), Unanswered> {
    let mut in_vain = pin!(in_vain);
    tokio::select! {
        biased;
        // An error shows when reading, too, and there may be an answer although not all was taken.
        _ = upstream.send(request) => {}
        () = client.gone() => return Err(Unanswered::ClientGone),
    }
    let (mut has_spoken, mut seen) = (false, 0);
    loop {
        let blank = upstream.read.iter().take_while(|b| matches!(b, b'\r' | b'\n')).count();
        let _ = upstream.read.split_to(blank);
        let read = &upstream.read;
        if (read.len() > HEAD_BYTES_MAX || (!read.is_empty() && may_be_whole(read, seen)))
            && let Some(response) =
                Response::parse(&upstream.read, method).map_err(|Broken| Unanswered::Broken)?
        {
            let _ = upstream.read.split_to(response.head_bytes);
            seen = 0;
            match response.header.status.as_u16() {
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
    to: &mut Destination,
    closes: bool,
    visit: &Visit,
    sent: &mut Sent,
) -> Result<Option<Upstream>, Failure> {
    let Response { mut header, length, stays_open, .. } = response;
    dress(&mut header, length, to, closes, visit).map_err(|error| {
        debug!(request_id = %visit.request_id, %error, "cannot pass on the answer's head");
        Refusal::BrokenAnswer
    })?;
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

fn dress(
    header: &mut ResponseHeader,
    length: Length,
    to: &mut Destination,
    closes: bool,
    visit: &Visit,
) -> pingora::Result<()> {
    header.insert_header(RequestId::HEADER, visit.request_id.as_str())?;
    to.dress(header, visit)?;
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
