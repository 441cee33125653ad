//! Accepts inbound connections. A member with a valid certificate gets a welcome message, and each of its
//! streams gets a task. A peer without a certificate may only join.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_certs::tls;
use parking_lot::Mutex;
use quinn::crypto::rustls::HandshakeData;
use rustls_pki_types::CertificateDer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, debug, debug_span, info, warn};

use super::dial::WELCOME;
use super::{LocalStream, Shared, close_non_member, close_removed, transfer};
use crate::join::{self, JoinHandler};
use crate::link::StreamHandler;
use crate::quic::backlog::Backlog;
use crate::quic::bytes::QuicStream;
use crate::quic::stream_limit::StreamLimit;
use crate::quic::{ALPN_BULK, ALPN_JOIN, ALPN_RAFT, ALPN_TRANSFER, CloseCode};
use crate::stream::{StreamClass, StreamError, read_header};

/// The maximum number of concurrent handshakes. Further attempts are refused.
const HANDSHAKES_MAX: usize = 256;
/// Above this many concurrent handshakes, peers must validate their address with a QUIC Retry.
const HANDSHAKE_RETRY_THRESHOLD: usize = 64;
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(5);
/// The time limit for reading a stream's header.
const HEADER_DEADLINE: Duration = Duration::from_secs(5);
/// The maximum number of connections per peer and class, beyond which the oldest is closed. A peer may
/// reconnect after a network failure before its old connection times out.
const CONNECTIONS_PER_PEER_MAX: usize = 4;
/// The maximum number of concurrent joins. Further nodes are asked to retry.
const MAX_CONCURRENT_JOINS: usize = 16;
/// How long shutdown waits for handlers.
const HANDLERS_STOP_DEADLINE: Duration = Duration::from_secs(2);

/// The registry of inbound peer connections.
#[derive(Default)]
pub(super) struct Accepted {
    connections: Mutex<Vec<(NodeId, StreamClass, quinn::Connection)>>,
}

impl Accepted {
    pub(super) fn close_unless(&self, admits: impl Fn(NodeId) -> bool) {
        for (peer, _, connection) in self.connections.lock().iter() {
            if !admits(*peer) {
                close_non_member(connection, *peer);
            }
        }
    }

    pub(super) fn live(&self) -> Vec<(NodeId, StreamClass, quinn::Connection)> {
        self.connections.lock().clone()
    }

    fn register(&self, peer: NodeId, class: StreamClass, connection: &quinn::Connection) {
        let mut connections = self.connections.lock();
        connections.push((peer, class, connection.clone()));
        let mut same_peer = connections.iter().filter(|(p, c, _)| *p == peer && *c == class);
        let expected = if matches!(class, StreamClass::Transfer(_)) { transfer::CONNECTIONS } else { 1 };
        if same_peer.clone().count() > CONNECTIONS_PER_PEER_MAX * usize::from(expected)
            && let Some((_, _, oldest)) = same_peer.next()
        {
            oldest.close(CloseCode::Superseded.into(), b"newer connections have taken its place");
        }
    }

    fn unregister(&self, connection: &quinn::Connection) {
        self.connections.lock().retain(|(_, _, c)| c.stable_id() != connection.stable_id());
    }
}

/// State shared by all inbound connections.
#[derive(Clone)]
struct Acceptor {
    shared: Arc<Shared>,
    handler: Arc<dyn StreamHandler>,
    joins: Arc<dyn JoinHandler>,
    handshakes: Arc<Semaphore>,
    joining: Arc<Semaphore>,
    /// Tracks all connection and stream tasks, which `cancel` stops.
    tasks: TaskTracker,
    cancel: CancellationToken,
}

pub(super) async fn serve(
    shared: &Arc<Shared>,
    mut local_streams: mpsc::Receiver<LocalStream>,
    handler: Arc<dyn StreamHandler>,
    joins: Arc<dyn JoinHandler>,
    cancel: CancellationToken,
) {
    let acceptor = Acceptor {
        shared: shared.clone(),
        handler,
        joins,
        handshakes: Arc::new(Semaphore::new(HANDSHAKES_MAX)),
        joining: Arc::new(Semaphore::new(MAX_CONCURRENT_JOINS)),
        tasks: TaskTracker::new(),
        cancel,
    };
    acceptor.spawn(super::unused::close_periodically(shared.clone()));
    let swept = shared.clone();
    acceptor.spawn(async move { swept.backlog.enforce_limit(swept.config.backlogged_streams_max).await });
    loop {
        tokio::select! {
            () = acceptor.cancel.cancelled() => break,
            incoming = shared.endpoint.accept() => match incoming {
                Some(incoming) => acceptor.accept_incoming(incoming),
                None => break,
            },
            Some(local) = local_streams.recv() => acceptor.accept_local(local),
        }
    }
    acceptor.cancel.cancel();
    acceptor.tasks.close();
    if timeout(HANDLERS_STOP_DEADLINE, acceptor.tasks.wait()).await.is_err() {
        warn!(left = acceptor.tasks.len(), "streams did not end in time");
    }
}

impl Acceptor {
    /// Spawns a tracked, cancellable task. All tasks in this module must be spawned this way.
    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let cancel = self.cancel.clone();
        self.tasks.spawn(async move {
            cancel.run_until_cancelled(future).await;
        });
    }

    fn accept_local(&self, local: LocalStream) {
        let (handler, node) = (self.handler.clone(), self.shared.local);
        self.spawn(async move {
            handler.handle(node, local.header, local.stream).await;
            drop(local.permit);
        });
    }

    fn accept_incoming(&self, incoming: quinn::Incoming) {
        let Ok(permit) = self.handshakes.clone().try_acquire_owned() else {
            debug!(from = %incoming.remote_address(), "too many handshakes: refused");
            incoming.refuse();
            return;
        };
        let in_progress = HANDSHAKES_MAX - self.handshakes.available_permits();
        if in_progress > HANDSHAKE_RETRY_THRESHOLD && incoming.may_retry() {
            // Fails only where `may_retry` is false.
            let _ = incoming.retry();
            return;
        }
        let from = incoming.remote_address();
        let acceptor = self.clone();
        self.spawn(
            async move { acceptor.handshake(incoming, permit).await }
                .instrument(debug_span!("accepted", %from)),
        );
    }

    async fn handshake(&self, incoming: quinn::Incoming, permit: OwnedSemaphorePermit) {
        let connecting = {
            // The connection's driver is spawned here, and belongs on the drivers' runtime.
            let _drivers = self.shared.drivers.enter();
            incoming.accept()
        };
        let connection = match connecting {
            Ok(connecting) => match timeout(HANDSHAKE_DEADLINE, connecting).await {
                Ok(Ok(connection)) => connection,
                Ok(Err(error)) => return debug!(%error, "handshake failed"),
                Err(_) => return debug!("handshake took too long"),
            },
            Err(error) => return debug!(%error, "handshake failed"),
        };
        drop(permit);
        match protocol(&connection).as_deref() {
            Some(ALPN_RAFT) => self.serve_peer(connection, StreamClass::Raft).await,
            Some(ALPN_BULK) => self.serve_peer(connection, StreamClass::Bulk).await,
            // Only the dialing side tells its transfer connections apart.
            Some(ALPN_TRANSFER) => self.serve_peer(connection, StreamClass::Transfer(0)).await,
            Some(ALPN_JOIN) => self.serve_join(connection).await,
            _ => connection.close(CloseCode::ProtocolError.into(), b"unknown protocol"),
        }
    }

    async fn serve_join(&self, connection: quinn::Connection) {
        match self.joining.try_acquire() {
            Ok(_permit) => join::serve(connection, &*self.joins).await,
            Err(_) => {
                connection
                    .close(CloseCode::Busy.into(), b"too many nodes are joining at this moment; try again");
            }
        }
    }

    async fn serve_peer(&self, connection: quinn::Connection, class: StreamClass) {
        let peer = match peer_of(&connection) {
            Ok(peer) => peer,
            Err(cause) => return connection.close(CloseCode::ProtocolError.into(), cause.as_bytes()),
        };
        // Register before checking membership, so that a concurrent `recheck` cannot miss the connection.
        self.shared.accepted.register(peer, class, &connection);
        let _guard = UnregisterGuard { accepted: &self.shared.accepted, connection: &connection };
        if !self.shared.members.admits(peer) {
            if self.shared.members.was_removed(peer) {
                return close_removed(&connection, peer);
            }
            return close_non_member(&connection, peer);
        }
        if let Err(error) = send_welcome(&connection).await {
            return debug!(%peer, %error, "peer disconnected before the welcome message");
        }
        info!(%peer, ?class, "peer connected");
        self.shared.dialer.reset_backoff(peer);
        self.shared.dialer.detect_restart(peer);
        let reason = self.serve_streams(&connection, peer, class).await;
        info!(%peer, ?class, %reason, "peer disconnected");
    }

    async fn serve_streams(
        &self,
        connection: &quinn::Connection,
        peer: NodeId,
        class: StreamClass,
    ) -> quinn::ConnectionError {
        let max = self.shared.config.streams_per_connection_max;
        let mut limit = StreamLimit::new(connection, max);
        // Limit handlers separately, because a handler can keep running after QUIC stops counting its stream.
        let handlers = Arc::new(Semaphore::new(max as usize));
        loop {
            let permit = tokio::select! {
                permit = handlers.clone().acquire_owned() => permit.expect("the semaphore is never closed"),
                reason = connection.closed() => return reason,
            };
            let (send, recv) = match limit.accept(max - handlers.available_permits() as u32).await {
                Ok(halves) => halves,
                Err(reason) => return reason,
            };
            let (handler, shared) = (self.handler.clone(), self.shared.clone());
            self.spawn(async move {
                let _permit = permit;
                serve_stream(QuicStream::new(send, recv), peer, class, &*handler, &shared.backlog).await;
            });
        }
    }
}

struct UnregisterGuard<'a> {
    accepted: &'a Accepted,
    connection: &'a quinn::Connection,
}

impl Drop for UnregisterGuard<'_> {
    fn drop(&mut self) {
        self.accepted.unregister(self.connection);
    }
}

/// Reads the header and runs the handler. A late, malformed or wrong-class header fails only this stream.
async fn serve_stream(
    mut stream: QuicStream,
    peer: NodeId,
    class: StreamClass,
    handler: &dyn StreamHandler,
    backlog: &Backlog,
) {
    let class = if matches!(class, StreamClass::Transfer(_)) { StreamClass::Bulk } else { class };
    match timeout(HEADER_DEADLINE, read_header(&mut stream)).await {
        Ok(Ok(header)) if header.class() == class => {
            stream.register(backlog, &header);
            handler.handle(peer, header, Box::new(stream)).await;
        }
        Ok(Ok(header)) => warn!(%peer, ?header, ?class, "stream on a connection of the other class: dropped"),
        // The peer cancelled the request before sending the header.
        Ok(Err(error @ (StreamError::Io(_) | StreamError::Ended))) => {
            debug!(%peer, %error, "stream closed before its header")
        }
        Ok(Err(error)) => warn!(%peer, %error, "stream with a malformed header: dropped"),
        Err(_) => debug!(%peer, "stream without a header: dropped"),
    }
}

async fn send_welcome(connection: &quinn::Connection) -> Result<(), String> {
    let mut stream = connection.open_uni().await.map_err(|e| e.to_string())?;
    stream.write_all(WELCOME).await.map_err(|e| e.to_string())?;
    stream.finish().map_err(|e| e.to_string())
}

fn protocol(connection: &quinn::Connection) -> Option<Vec<u8>> {
    connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

fn peer_of(connection: &quinn::Connection) -> Result<NodeId, String> {
    let chain = connection
        .peer_identity()
        .and_then(|identity| identity.downcast::<Vec<CertificateDer<'static>>>().ok())
        .ok_or("a node must show its certificate")?;
    tls::peer_node(&chain).map_err(|e| e.to_string())
}
