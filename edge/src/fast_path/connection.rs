//! The request loop of an HTTP/1 client connection. It dispatches each request to the fast path or to
//! Pingora.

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

use crate::fast_path::framing::request::Dispatch;
use crate::fast_path::framing::{HeadScanner, ReadLimit};
use crate::fast_path::{Forwarder, InFlight};
use crate::gateway::ProxyPath;
use crate::listener::client_stream::ClientStream;
use crate::listener::head_timer::HeadTimer;
use crate::pingora_path::EdgeProxy;
use crate::policy::client_info::Peer;

/// Grace period for requests that a client sent before it could notice the shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(100);
/// Applies only to connections that Pingora takes over. The others use the `HeadTimer`.
const PINGORA_KEEPALIVE_S: u64 = 60;

pub struct Connection {
    pub proxy: Arc<HttpProxy<EdgeProxy>>,
    pub forwarder: Arc<Forwarder>,
    pub timer: Arc<HeadTimer>,
    pub peer: Peer,
    /// Changes once, to `true`, and has not been marked as seen.
    pub stopping: watch::Receiver<bool>,
}

impl Connection {
    /// Serves requests until the connection closes.
    pub async fn serve(self, stream: Stream) {
        let mut client = ClientStream::new(stream);
        // All requests share these futures, because creating them per request would take locks and register
        // timers.
        let (mut shutdown_grace, mut request_timer) =
            (pin!(self.shutdown_grace()), pin!(sleep(Duration::ZERO)));
        while let Some(request) = self.next_request(&mut client, shutdown_grace.as_mut()).await {
            let keep_alive = match request {
                Dispatch::FastPath { request, head_bytes, body_bytes } => {
                    self.timer.received();
                    let body = client.unread()[head_bytes..][..body_bytes].to_vec();
                    client.consume(head_bytes + body_bytes);
                    let client_info = self.peer.client_info(&request.fields);
                    let mut in_flight =
                        InFlight::new(&mut client, request, body, self.is_stopping(), request_timer.as_mut());
                    let keep_alive = self.forwarder.serve(&mut in_flight, client_info).await;
                    self.timer.responded();
                    keep_alive
                }
                Dispatch::Pingora(limit) => match Box::pin(self.proxy(client, limit)).await {
                    Some(returned) => {
                        client = returned;
                        true
                    }
                    None => return,
                },
            };
            if !keep_alive {
                break;
            }
        }
        client.close().await;
    }

    /// Returns whether shutdown has begun. Unlike `borrow`, `has_changed` does not write to shared memory.
    fn is_stopping(&self) -> bool {
        // An error means that the edge is gone.
        self.stopping.has_changed().unwrap_or(true)
    }

    /// Resolves `SHUTDOWN_GRACE` after shutdown begins. Must be polled by one task only.
    async fn shutdown_grace(&self) {
        let mut stopping = self.stopping.clone();
        let mut stopped = pin!(unconstrained(stopping.changed()));
        let mut waker_registered = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut waker_registered, true) && !self.is_stopping() {
                return Poll::Pending;
            }
            stopped.as_mut().poll(cx).map(drop)
        })
        .await;
        sleep(SHUTDOWN_GRACE).await;
    }

    /// Waits for the next request. Returns `None` on client disconnect or shutdown.
    async fn next_request(
        &self,
        client: &mut ClientStream,
        mut shutdown_grace: Pin<&mut impl Future<Output = ()>>,
    ) -> Option<Dispatch> {
        client.release_buffer();
        let (gateway, mut scanner) = (&self.forwarder.gateway, HeadScanner::default());
        loop {
            if gateway.preferred_path == ProxyPath::Pingora && !client.unread().is_empty() {
                return Some(Dispatch::Pingora(ReadLimit::Unlimited));
            }
            if let Some(request) = scanner.request(client.unread_mut(), &gateway.preview_domains.primary()) {
                return Some(request);
            }
            tokio::select! {
                biased;
                filled = client.fill() => match filled {
                    Ok(true) => {}
                    Ok(false) | Err(_) => return None,
                },
                () = shutdown_grace.as_mut() => return None,
            }
        }
    }

    /// Passes the request to Pingora. Returns the connection if it can be reused.
    async fn proxy(&self, mut client: ClientStream, limit: ReadLimit) -> Option<ClientStream> {
        client.set_read_limit(limit);
        if limit == ReadLimit::Unlimited {
            client.limit_heads(self.timer.clone());
            self.timer.expect_head();
        }
        let mut session = ServerSession::new_http1(Box::new(client));
        session.set_keepalive((!self.is_stopping()).then_some(PINGORA_KEEPALIVE_S));
        let (mut stream, mut settings) =
            self.proxy.process_new_http(session, &self.stopping).await?.consume();
        if limit == ReadLimit::Unlimited {
            loop {
                self.timer.expect_head();
                let mut session = ServerSession::new_http1(stream);
                if let Some(settings) = settings {
                    settings.apply_to_session(&mut session);
                }
                (stream, settings) = self.proxy.process_new_http(session, &self.stopping).await?.consume();
            }
        }
        let client = stream.into_any().downcast::<ClientStream>().ok()?;
        client.is_limit_reached().then_some(*client)
    }
}
