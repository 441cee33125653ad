//! Accepts connections and serves HTTP on those that begin with the sandbox's secret. The form of this
//! preamble determines the connection's [`Role`].
//!
//! Any process in the sandbox can connect to the port. A connection without a valid preamble is closed
//! without a response. Such connections cannot lock out the node: when [`HANDSHAKES_MAX`] of them are
//! pending, the oldest is closed.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::daemon::PREAMBLE_BYTES;
use axum::body::Body;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::net::RecvFlags;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tower_service::Service;

use super::connections::{ActivityGuard, ConnectionTable, TrackedBody};
use super::identity::Routers;
use super::linger::Lingering;
use super::secret::{Role, Secret};

const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(5);
const HANDSHAKES_MAX: usize = 64;
/// Also the keep-alive idle timeout. It is longer than that of the node's connection pools.
const HEADER_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum buffer size for headers and body chunks.
const READ_BUFFER_BYTES_MAX: usize = 64 * 1024;
/// Delay after `accept` fails, typically for lack of file descriptors or memory.
const ACCEPT_BACK_OFF: Duration = Duration::from_millis(50);

/// Serves connections until cancelled. `relayed` are those that arrive through the [relay](super::relay).
pub async fn serve(
    listener: TcpListener,
    mut relayed: mpsc::Receiver<TcpStream>,
    secret: Arc<Secret>,
    routers: Arc<Routers>,
) -> Infallible {
    let mut handshakes: JoinSet<Option<(TcpStream, Role)>> = JoinSet::new();
    let mut oldest_first: VecDeque<AbortHandle> = VecDeque::new();
    let mut connections: JoinSet<()> = JoinSet::new();
    let mut table = ConnectionTable::default();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                // Exempt connections that have sent a preamble from eviction. In a burst, their tasks may not
                // have run yet.
                Ok((stream, _)) if has_sent_preamble(&stream) => drop(handshakes.spawn(authenticate(stream, secret.clone()))),
                Ok((stream, _)) => {
                    oldest_first.retain(|handshakes| !handshakes.is_finished());
                    if oldest_first.len() >= HANDSHAKES_MAX && let Some(oldest) = oldest_first.pop_front() {
                        oldest.abort();
                    }
                    oldest_first.push_back(handshakes.spawn(authenticate(stream, secret.clone())));
                }
                Err(error) => {
                    tracing::warn!(%error, "accept");
                    tokio::time::sleep(ACCEPT_BACK_OFF).await;
                }
            },
            // These come from the node, so they are exempt from eviction.
            Some(stream) = relayed.recv() => drop(handshakes.spawn(authenticate(stream, secret.clone()))),
            Some(authenticated) = handshakes.join_next() => {
                match authenticated {
                    // The owner is exempt from the connection limit.
                    Ok(Some((stream, Role::Owner))) => {
                        connections.spawn(serve_connection(stream, Role::Owner, routers.clone(), ActivityGuard::default()));
                    }
                    Ok(Some((stream, role))) if table.reserve() => {
                        let activity = ActivityGuard::default();
                        let connection = serve_connection(stream, role, routers.clone(), activity.clone());
                        table.add(connections.spawn(connection), activity);
                    }
                    Ok(Some(_)) => tracing::debug!("connection rejected: the limit is reached and none is idle"),
                    Ok(None) | Err(_) => {}
                }
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Returns whether enough bytes for a preamble have arrived. Peeks directly, because Tokio has no readiness
/// information for a new connection yet.
fn has_sent_preamble(stream: &TcpStream) -> bool {
    let peeked = rustix::net::recv(stream, &mut [0; PREAMBLE_BYTES], RecvFlags::PEEK | RecvFlags::DONTWAIT);
    peeked.is_ok_and(|(bytes, _)| bytes == PREAMBLE_BYTES)
}

async fn authenticate(mut stream: TcpStream, secret: Arc<Secret>) -> Option<(TcpStream, Role)> {
    let mut received = [0; PREAMBLE_BYTES];
    let read = tokio::time::timeout(PREAMBLE_TIMEOUT, stream.read_exact(&mut received)).await;
    let role = if matches!(read, Ok(Ok(_))) { secret.role(&received) } else { None };
    if role.is_none() {
        tracing::debug!("connection without the preamble closed");
    }
    Some((stream, role?))
}

async fn serve_connection(stream: TcpStream, role: Role, routers: Arc<Routers>, activity: ActivityGuard) {
    // Responses are small and latency-sensitive. Failure only affects latency.
    let _ = stream.set_nodelay(true);
    let service = hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
        let _activity = activity.clone();
        let response = routers.router(role).call(request.map(Body::new));
        async move { Ok::<_, Infallible>(response.await?.map(|body| TrackedBody { body, _activity })) }
    });
    let result = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(READ_BUFFER_BYTES_MAX)
        .serve_connection(TokioIo::new(Lingering::new(stream)), service)
        .with_upgrades()
        .await;
    if let Err(error) = result {
        tracing::debug!(%error, "connection ended");
    }
}
