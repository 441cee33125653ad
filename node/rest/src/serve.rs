//! Serves the router on a Unix socket that only our own edge can reach. Connections and waiting times are bounded.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use atoll_ops::OP_TIMEOUT_MS;
use axum::Router;
use axum::response::Response;
use futures_util::future::BoxFuture;
use http::{HeaderValue, Request, header};
use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Connections that the edge may hold at once; more wait to be accepted.
const CONNECTIONS_MAX: usize = 16_384;
/// How long a connection may be idle, or take to send a request's head. Longer than the edge keeps idle connections, so
/// that the edge closes them first and never sends a request on a connection that is being closed.
const HEADER_TIMEOUT_MS: u64 = 75_000;
/// How long in-flight requests may run after `cancel`: the operation timeout plus a margin.
const DRAIN_TIMEOUT_MS: u64 = OP_TIMEOUT_MS + 2_000;
/// Pause after a failed accept, usually for lack of file descriptors, so that some can be closed.
const ACCEPT_BACKOFF_MS: u64 = 50;

/// Serves until `cancel`. Then nothing new is accepted, and requests in flight are finished within a deadline.
pub fn serve(listener: UnixListener, router: Router, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let connections = TaskTracker::new();
        let abandon = CancellationToken::new();
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Some((stream, permit)) = next_connection(&listener, &permits, &cancel).await {
            let (router, cancel, abandon) = (router.clone(), cancel.clone(), abandon.clone());
            connections.spawn(async move {
                tokio::select! {
                    () = serve_connection(stream, router, cancel) => {}
                    () = abandon.cancelled() => {}
                }
                drop(permit);
            });
        }
        drop(listener);
        connections.close();
        if tokio::time::timeout(Duration::from_millis(DRAIN_TIMEOUT_MS), connections.wait()).await.is_err() {
            tracing::warn!(connections = connections.len(), "requests in flight are abandoned");
            abandon.cancel();
            connections.wait().await;
        }
    })
}

async fn next_connection(
    listener: &UnixListener,
    permits: &Arc<Semaphore>,
    cancel: &CancellationToken,
) -> Option<(UnixStream, tokio::sync::OwnedSemaphorePermit)> {
    let accepted = async {
        let permit = permits.clone().acquire_owned().await.expect("the semaphore is never closed");
        loop {
            match listener.accept().await {
                Ok((stream, _)) => return (stream, permit),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(ACCEPT_BACKOFF_MS)).await;
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = cancel.cancelled() => None,
        accepted = accepted => Some(accepted),
    }
}

async fn serve_connection(stream: UnixStream, router: Router, cancel: CancellationToken) {
    let router = TowerToHyperService::new(router);
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_millis(HEADER_TIMEOUT_MS))
        .serve_connection(TokioIo::new(stream), service_fn(move |request| respond(&router, request)))
        .with_upgrades();
    let mut connection = std::pin::pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = cancel.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "connection ended early");
    }
}

/// Adds `Connection: close` if the handler has not read the whole request body. hyper may then close the connection,
/// and without the header, the edge could already have sent another client's request on it.
fn respond(
    router: &TowerToHyperService<Router>,
    request: Request<Incoming>,
) -> BoxFuture<'static, Result<Response, Infallible>> {
    let is_read = Arc::new(AtomicBool::new(request.body().is_end_stream()));
    let response = router.call(request.map(|body| TrackedBody { body, is_read: is_read.clone() }));
    Box::pin(async move {
        let mut response = response.await?;
        if !is_read.load(Ordering::Relaxed) {
            response.headers_mut().entry(header::CONNECTION).or_insert(HeaderValue::from_static("close"));
        }
        Ok(response)
    })
}

/// A request body that records whether it has been read to its end.
struct TrackedBody {
    body: Incoming,
    is_read: Arc<AtomicBool>,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if frame.is_none() || self.body.is_end_stream() {
            self.is_read.store(true, Ordering::Relaxed);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
