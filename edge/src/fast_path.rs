//! Forwards simple requests, which most are: to a preview or the API, by HTTP/1.1, with no body or one that has come with the head. The same rules
//! as for Pingora's callbacks in `proxy` apply; what it saves is time, and memory. Requests that may be sent twice use connections that are kept open.

use std::pin::Pin;
use std::sync::Arc;

use http::{Method, StatusCode};
use pingora::protocols::http::date::get_cached_date;
use tokio::time::Sleep;

use crate::fast_path::framing::body::Body;
use crate::fast_path::framing::response::{Answered, Broken, Length};
use crate::fast_path::pool::{Kept, Upstream};
use crate::listener::client_stream::Client;
use crate::local_reply::Answer;
use crate::message::fields::Name;
use crate::message::{Request, Response};
use crate::pingora_path::Doors;
use crate::policy::client_info::Approach;
use crate::policy::resolve::Received;
use crate::refusal::Refusal;
use crate::telemetry::request_info::{Ending, Visit};

pub mod connection;
mod exchange;
mod framing;
mod pool;
mod web_socket;

/// Of an answer's first line, and of the frame around its first chunk.
const STATUS_LINE_BYTES: usize = 64;

/// One per thread, because each keeps its own connections.
pub struct Forwarder {
    pub doors: Arc<Doors>,
    kept: Kept,
}

/// A request, and what has become of it so far.
pub struct Asked<'a> {
    client: &'a mut Client,
    request: Request,
    body: Vec<u8>,
    /// Whether it is the last one of its connection.
    closes: bool,
    /// Its connection's.
    alarm: Pin<&'a mut Sleep>,
    visit: Visit,
    sent: Sent,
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
    pub fn new(doors: Arc<Doors>, threads: usize) -> Forwarder {
        Forwarder { doors, kept: Kept::new(threads) }
    }

    pub async fn tidy(&self) {
        self.kept.tidy().await;
    }

    /// Serves one request. Returns whether the client's connection can serve another one.
    pub async fn serve(&self, asked: &mut Asked<'_>, approach: Approach) -> bool {
        asked.visit.begin(&self.doors, &asked.request, approach);
        let (is_whole, error) = match self.exchange(asked).await {
            Ok(()) => (true, None),
            Err(Failure::Refused(refusal)) => {
                asked.closes |= refusal.closes();
                let answer = self.doors.refusal(&asked.request, &asked.visit, &refusal);
                (asked.answer(answer).await.is_ok(), Some("refused"))
            }
            Err(Failure::ClientGone) => (false, Some("the client has gone")),
            Err(Failure::CutShort) => (false, Some("the program ended before its answer did")),
        };
        asked.visit.end(
            &self.doors,
            &Ending {
                request: &asked.request,
                status: asked.sent.status,
                sent_bytes: asked.sent.body_bytes,
                error: error.as_ref().map(|error| error as _),
            },
        );
        is_whole && !asked.closes
    }

    async fn exchange(&self, asked: &mut Asked<'_>) -> Result<(), Failure> {
        // `None`: to the API.
        let mut to = match self.doors.receive(&asked.request, None, &mut asked.visit).await? {
            Received::Sandbox(to) => Some(to),
            Received::Api => None,
            Received::Answered(answer) => return asked.answer(answer).await,
        };
        let key = exchange::key_of(asked, to.as_ref());
        let (mut upstream, mut answered) = self.ask(asked, to.as_ref(), key).await?;
        let head = &mut answered.head;
        head.fields.set(Name::RequestId, asked.visit.request_id.as_str());
        match &mut to {
            Some(to) => to.dress(head, &asked.visit),
            None => self.doors.dress_api(&mut head.fields, &asked.request.method, &asked.visit),
        }
        if head.status == StatusCode::SWITCHING_PROTOCOLS {
            return web_socket::carry(asked.client, upstream, answered.head, &mut asked.sent).await;
        }
        asked.pass_on(&mut upstream, &mut answered).await?;
        if let Some(key) = key.filter(|_| answered.stays_open) {
            self.kept.keep(key, upstream);
        }
        Ok(())
    }
}

impl<'a> Asked<'a> {
    /// `is_last`: whether the connection ends with it, whatever it says.
    pub fn new(
        client: &'a mut Client,
        request: Request,
        body: Vec<u8>,
        is_last: bool,
        alarm: Pin<&'a mut Sleep>,
    ) -> Asked<'a> {
        // Whoever asks for a WebSocket may have sent its first bytes, which are no request.
        let closes = is_last || request.fields.says(Name::Connection, "close") || request.opens_web_socket();
        Asked { client, request, body, closes, alarm, visit: Visit::new(), sent: Sent::default() }
    }

    /// Says something of our own.
    async fn answer(&mut self, answer: Answer) -> Result<(), Failure> {
        let mut out = self.on_the_wire(&mut answer.head(&self.visit.request_id), answer.body.len());
        if self.request.method != Method::HEAD {
            out.extend_from_slice(&answer.body);
        }
        self.sent = Sent { status: answer.status, body_bytes: answer.body.len() };
        self.client.send(&out).await.map_err(|_| Failure::ClientGone)
    }

    async fn pass_on(&mut self, upstream: &mut Upstream, answered: &mut Answered) -> Result<(), Failure> {
        let Answered { head, length, .. } = answered;
        if matches!(length, Length::Chunked | Length::UntilClose) {
            head.fields.append(Name::TransferEncoding, "chunked");
        }
        let mut body = Body::new(*length);
        let uncopied = body.uncopied(&mut upstream.read);
        let mut out = self.on_the_wire(head, upstream.read.len());
        let head_bytes = out.len();
        body.advance(&mut upstream.read, &mut out).map_err(|Broken| Failure::from(Refusal::BrokenAnswer))?;
        self.sent =
            Sent { status: head.status.as_u16(), body_bytes: out.len() - head_bytes + uncopied.len() };
        self.client.send_both(&out, &uncopied).await.map_err(|_| Failure::ClientGone)?;
        // So that its memory takes the next piece.
        drop(uncopied);

        while body != Body::Done {
            let filled = tokio::select! {
                biased;
                filled = upstream.fill() => filled,
                () = self.client.gone() => return Err(Failure::ClientGone),
            };
            out.clear();
            let uncopied = body.uncopied(&mut upstream.read);
            match filled {
                Ok(true) => body.advance(&mut upstream.read, &mut out),
                Ok(false) => body.close(&mut out),
                Err(_) => Err(Broken),
            }
            .map_err(|Broken| Failure::CutShort)?;
            self.sent.body_bytes += out.len() + uncopied.len();
            self.client.send_both(&out, &uncopied).await.map_err(|_| Failure::ClientGone)?;
        }
        Ok(())
    }

    /// The head of its answer, with room for so much of the body.
    fn on_the_wire(&self, head: &mut Response, body_bytes: usize) -> Vec<u8> {
        if !head.fields.has(Name::Date) {
            head.fields.append(Name::Date, get_cached_date());
        }
        if self.closes {
            head.fields.set(Name::Connection, "close");
        }
        let mut out = Vec::with_capacity(STATUS_LINE_BYTES + head.fields.bytes() + body_bytes);
        head.write(&mut out);
        out
    }
}
