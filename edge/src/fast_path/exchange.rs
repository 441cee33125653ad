//! Sends a simple request to its program or to the API, and waits for the head of the answer.

use std::future::pending;
use std::pin::{Pin, pin};
use std::time::Duration;

use atoll_api::sandbox::Phase;
use bytes::Buf;
use http::Method;
use tokio::time::{Instant, Sleep};

use super::framing::response::{Answered, Broken, HEAD_BYTES_MAX};
use super::pool::{Key, Upstream};
use super::{Asked, Failure, Forwarder};
use crate::listener::client_stream::Client;
use crate::message::Request;
use crate::message::fields::Name;
use crate::message::validation::may_be_whole;
use crate::policy::destination::Destination;
use crate::refusal::Refusal;

/// How soon to look why a connection that was kept brings no answer.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Of a request's first line, without its target.
const REQUEST_LINE_BYTES: usize = 32;

/// Why a program gave no answer.
enum Unanswered {
    /// Not a single byte came.
    Silence,
    Broken,
    ClientGone,
}

impl Forwarder {
    /// On a connection that was kept under this key, or on a new one. `to`: `None` is the API.
    pub(super) async fn ask(
        &self,
        asked: &mut Asked<'_>,
        to: Option<&Destination>,
        key: Option<Key>,
    ) -> Result<(Upstream, Answered), Failure> {
        let wire = self.on_the_wire(asked, to, key.is_some());
        let Asked { client, request, visit, alarm, .. } = asked;
        let failure = |unanswered| match (unanswered, to) {
            (Unanswered::ClientGone, _) => Failure::ClientGone,
            (Unanswered::Silence | Unanswered::Broken, Some(_)) => Refusal::BrokenAnswer.into(),
            (Unanswered::Silence | Unanswered::Broken, None) => Refusal::ApiBroken.into(),
        };
        let kept = key.filter(|_| to.is_none_or(|to| to.is_running)).and_then(|key| self.kept.take(&key));
        if let Some(upstream) = kept {
            let rests = self.until_it_rests(to, visit.started.into(), alarm.as_mut());
            match first_answer(client, upstream, &wire, request, rests).await {
                // The connection was closed while the request was on its way.
                Err(Unanswered::Silence) if request.method.is_idempotent() => {}
                answered => return answered.map_err(failure),
            }
        }
        let dialing = async {
            match to {
                Some(to) => self.doors.dial(&to.sandbox, to.idle_timer, visit).await,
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

    /// From here on the request's fields are its receiver's.
    fn on_the_wire(&self, asked: &mut Asked<'_>, to: Option<&Destination>, is_kept: bool) -> Vec<u8> {
        let Asked { request, body, visit, .. } = asked;
        request.fields.remove(Name::Connection);
        if !is_kept {
            let option = if request.opens_web_socket() { "Upgrade" } else { "close" };
            request.fields.append(Name::Connection, option);
        }
        match to {
            Some(to) => to.address(&mut request.fields, visit),
            None => self.doors.address_api(&mut request.fields, visit),
        }
        let target = to.map_or(&request.target, |to| &to.target);
        let mut wire =
            Vec::with_capacity(REQUEST_LINE_BYTES + target.len() + request.fields.bytes() + body.len());
        request.write(target, &mut wire);
        wire.extend_from_slice(body);
        wire
    }

    /// Returns when a sandbox no longer runs. What was sent to it waits there until somebody starts it, which dialing does.
    /// `alarm` may still be set for an earlier request.
    async fn until_it_rests(&self, to: Option<&Destination>, asked: Instant, mut alarm: Pin<&mut Sleep>) {
        let Some(to) = to else { return pending().await };
        let mut due = asked + LOOK_EVERY;
        loop {
            alarm.as_mut().await;
            if alarm.deadline() >= due {
                let facts = Box::pin(self.doors.facts(to.sandbox.sandbox_id())).await;
                if facts.is_ok_and(|facts| facts.phase != Phase::Running) {
                    return;
                }
                due = Instant::now() + LOOK_EVERY;
            }
            alarm.as_mut().reset(due);
        }
    }
}

/// Under which its connection is kept. `None`: it has one of its own, as a program may close a kept one at any time. The API does not.
pub(super) fn key_of(asked: &Asked<'_>, to: Option<&Destination>) -> Option<Key> {
    let may_be_repeated = matches!(asked.request.method, Method::GET | Method::HEAD) && asked.body.is_empty();
    match to {
        _ if asked.request.opens_web_socket() => None,
        Some(to) => may_be_repeated.then(|| Key::of(to)),
        None => Some(Key::Api),
    }
}

/// Passes on what is said before the answer. `in_vain`: returns when nothing more can come.
async fn first_answer(
    client: &mut Client,
    mut upstream: Upstream,
    wire: &[u8],
    request: &Request,
    in_vain: impl Future<Output = ()>,
) -> Result<(Upstream, Answered), Unanswered> {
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
        upstream.read.advance(blank);
        let read = &upstream.read;
        if (read.len() > HEAD_BYTES_MAX || (!read.is_empty() && may_be_whole(read, seen)))
            && let Some(answered) =
                Answered::parse(read, &request.method).map_err(|Broken| Unanswered::Broken)?
        {
            upstream.read.advance(answered.head_bytes);
            seen = 0;
            match answered.head.status.as_u16() {
                101 if request.opens_web_socket() => return Ok((upstream, answered)),
                101 => return Err(Unanswered::Broken),
                // Nobody has asked whether to go on.
                100 => {}
                102..200 => {
                    let mut early = Vec::new();
                    answered.head.write(&mut early);
                    client.send(&early).await.map_err(|_| Unanswered::ClientGone)?;
                }
                _ => return Ok((upstream, answered)),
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
