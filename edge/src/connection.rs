//! A client's HTTP/1 connection, request by request: the simple ones are forwarded here, Pingora serves the others.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pingora::apps::HttpServerApp;
use pingora::protocols::Stream;
use pingora::protocols::http::ServerSession;
use pingora::proxy::HttpProxy;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::approach::Approach;
use crate::connection::client::{Client, Share};
use crate::connection::next::{HEAD_BYTES_MAX, Next, next};
use crate::cookie::Transport;
use crate::forward::{Forwarder, Raw};
use crate::head::may_be_whole;
use crate::head_clock::HeadClock;
use crate::proxy::EdgeProxy;

pub mod client;
mod next;

/// A client that has sent a request before it could see that we stop is still served.
const LAST_CALL: Duration = Duration::from_millis(100);
/// Only counts for connections that Pingora keeps. Ours have the `HeadClock`.
const PINGORA_KEEPALIVE_S: u64 = 60;

pub struct Connection {
    pub proxy: Arc<HttpProxy<EdgeProxy>>,
    pub forwarder: Arc<Forwarder>,
    pub clock: Arc<HeadClock>,
    pub from: SocketAddr,
    pub transport: Transport,
    pub stopping: watch::Receiver<bool>,
}

impl Connection {
    /// Returns when the connection is closed.
    pub async fn serve(self, stream: Stream) {
        let mut client = Client::new(stream);
        while let Some(request) = self.next(&mut client).await {
            let goes_on = match request {
                Next::Simple { request, head_bytes, body_bytes } => {
                    self.clock.received();
                    let raw = Raw { head: client.take(head_bytes), body: client.take(body_bytes) };
                    let doors = &self.forwarder.doors;
                    let approach = Approach::new(
                        Some(self.from.ip()),
                        self.transport,
                        &request.headers,
                        &doors.trusted_proxies,
                    );
                    let closes = *self.stopping.borrow();
                    let goes_on = self.forwarder.serve(&mut client, request, &raw, approach, closes).await;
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

    /// `None`: the client has gone, or we stop.
    async fn next(&self, client: &mut Client) -> Option<Next> {
        let mut stopping = self.stopping.clone();
        let last_call = async {
            // An error means that the edge is gone.
            let _ = stopping.wait_for(|stops| *stops).await;
            sleep(LAST_CALL).await;
        };
        tokio::pin!(last_call);
        client.rest();
        let mut seen = 0;
        loop {
            // Some clients end their last request with an empty line too many.
            let blank = client.unread().iter().take_while(|b| matches!(b, b'\r' | b'\n')).count();
            if blank > 0 {
                client.take(blank);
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
                () = &mut last_call => return None,
            }
        }
    }

    /// Returns the connection if there may be another request.
    async fn proxy(&self, mut client: Client, share: Share) -> Option<Client> {
        client.share(share);
        let mut session = ServerSession::new_http1(Box::new(client));
        session.set_keepalive((!*self.stopping.borrow()).then_some(PINGORA_KEEPALIVE_S));
        let (mut stream, mut settings) =
            self.proxy.process_new_http(session, &self.stopping).await?.consume();
        if share == Share::Everything {
            loop {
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
