//! A client's HTTP/1 connection, request by request: the simple ones are forwarded here, Pingora serves the others.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use pingora::apps::HttpServerApp;
use pingora::protocols::Stream;
use pingora::protocols::http::ServerSession;
use pingora::proxy::HttpProxy;
use tokio::sync::watch;
use tokio::task::unconstrained;
use tokio::time::sleep;

use crate::fast_path::framing::request::{HEAD_BYTES_MAX, Next, next};
use crate::fast_path::{Asked, Forwarder};
use crate::listener::client_stream::{Client, Share};
use crate::listener::head_timer::HeadClock;
use crate::message::validation::may_be_whole;
use crate::pingora_path::EdgeProxy;
use crate::policy::client_info::Peer;

/// A client that has sent a request before it could see that we stop is still served.
const LAST_CALL: Duration = Duration::from_millis(100);
/// Only counts for connections that Pingora keeps. Ours have the `HeadClock`.
const PINGORA_KEEPALIVE_S: u64 = 60;

pub struct Connection {
    pub proxy: Arc<HttpProxy<EdgeProxy>>,
    pub forwarder: Arc<Forwarder>,
    pub clock: Arc<HeadClock>,
    pub peer: Peer,
    /// Changes once, to `true`, and has not been marked as seen.
    pub stopping: watch::Receiver<bool>,
}

impl Connection {
    /// Returns when the connection is closed.
    pub async fn serve(self, stream: Stream) {
        let mut client = Client::new(stream);
        // Both serve all of its requests: setting one up for each would take locks and timers.
        let (mut last_call, mut alarm) = (pin!(self.last_call()), pin!(sleep(Duration::ZERO)));
        while let Some(request) = self.next(&mut client, last_call.as_mut()).await {
            let goes_on = match request {
                Next::Simple { request, head_bytes, body_bytes } => {
                    self.clock.received();
                    let body = client.unread()[head_bytes..][..body_bytes].to_vec();
                    client.skip(head_bytes + body_bytes);
                    let approach = self.peer.approach(&request.fields);
                    let mut asked = Asked::new(&mut client, request, body, self.stops(), alarm.as_mut());
                    let goes_on = self.forwarder.serve(&mut asked, approach).await;
                    self.clock.answered();
                    goes_on
                }
                Next::Other(share) => match Box::pin(self.proxy(client, share)).await {
                    Some(returned) => {
                        client = returned;
                        true
                    }
                    None => return,
                },
            };
            if !goes_on {
                break;
            }
        }
        client.close().await;
    }

    /// Unlike a look at the value, this writes to nothing that threads share.
    fn stops(&self) -> bool {
        // An error means that the edge is gone.
        self.stopping.has_changed().unwrap_or(true)
    }

    /// Returns a little after we have begun to stop. Must be polled by one task only.
    async fn last_call(&self) {
        let mut stopping = self.stopping.clone();
        let mut stopped = pin!(unconstrained(stopping.changed()));
        let mut will_wake = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut will_wake, true) && !self.stops() {
                return Poll::Pending;
            }
            stopped.as_mut().poll(cx).map(drop)
        })
        .await;
        sleep(LAST_CALL).await;
    }

    /// `None`: the client has gone, or we stop.
    async fn next(
        &self,
        client: &mut Client,
        mut last_call: Pin<&mut impl Future<Output = ()>>,
    ) -> Option<Next> {
        client.rest();
        let mut seen = 0;
        loop {
            // Some clients end their last request with an empty line too many.
            let blank = client.unread().iter().take_while(|b| matches!(b, b'\r' | b'\n')).count();
            if blank > 0 {
                client.skip(blank);
            }
            let unread = client.unread();
            if !unread.is_empty()
                && (unread.len() >= HEAD_BYTES_MAX || may_be_whole(unread, seen))
                && let Some(request) = next(unread, &self.forwarder.doors.preview_domain)
            {
                return Some(request);
            }
            seen = unread.len();
            tokio::select! {
                biased;
                filled = client.fill() => match filled {
                    Ok(true) => {}
                    Ok(false) | Err(_) => return None,
                },
                () = last_call.as_mut() => return None,
            }
        }
    }

    /// Returns the connection if there may be another request.
    async fn proxy(&self, mut client: Client, share: Share) -> Option<Client> {
        client.share(share);
        if share == Share::Everything {
            client.limit_heads(self.clock.clone());
            self.clock.expect_head();
        }
        let mut session = ServerSession::new_http1(Box::new(client));
        session.set_keepalive((!self.stops()).then_some(PINGORA_KEEPALIVE_S));
        let (mut stream, mut settings) =
            self.proxy.process_new_http(session, &self.stopping).await?.consume();
        if share == Share::Everything {
            loop {
                self.clock.expect_head();
                let mut session = ServerSession::new_http1(stream);
                if let Some(settings) = settings {
                    settings.apply_to_session(&mut session);
                }
                (stream, settings) = self.proxy.process_new_http(session, &self.stopping).await?.consume();
            }
        }
        let client = stream.into_any().downcast::<Client>().ok()?;
        client.is_shared_out().then_some(*client)
    }
}
