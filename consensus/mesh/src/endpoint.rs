//! A node's QUIC endpoint. It dials and accepts cluster members. Other peers may only request to join.
//!
//! Connections are driven on the runtime that calls [`MeshEndpoint::bind`], and handlers run on the runtime
//! that calls [`MeshEndpoint::serve`]. This can isolate Raft traffic from load caused by busy sandboxes.
//!
//! Outbound streams share one connection per peer and class, which is redialed when it fails. An inbound
//! connection gets a welcome message after its certificate and membership are checked. Each stream starts
//! with a header and is handled in its own task.

mod accept;
mod dial;
mod transfer;
pub(crate) mod unused;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::NodeId;
use atoll_certs::identity::NodeIdentity;
use atoll_certs::tls::{self, TlsError};
use parking_lot::{Mutex, RwLock};
use quinn::crypto::rustls::QuicServerConfig;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::accept::Accepted;
use self::dial::Dialer;
use self::transfer::TransferSockets;
use self::unused::Usage;
use crate::dial::ByteStream;
use crate::join::JoinHandler;
use crate::link::{Link, LinkError, StreamHandler};
use crate::memory;
use crate::quic::backlog::Backlog;
use crate::quic::bytes::QuicStream;
use crate::quic::stream_limit;
use crate::quic::transport::{self, Role};
use crate::quic::{ALPN_BULK, ALPN_JOIN, ALPN_RAFT, ALPN_TRANSFER, CloseCode, link_error};
use crate::stream::{StreamClass, StreamHeader, write_header};

/// The maximum number of loopback streams queued for [`MeshEndpoint::serve`].
const LOCAL_STREAMS_WAITING_MAX: usize = 64;
/// The buffer size of a loopback stream in each direction.
const LOCAL_STREAM_BYTES: usize = 256 * 1024;
/// How long shutdown waits for peers to be notified.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Clone)]
pub struct MeshConfig {
    /// The UDP address. Port 0 picks a free port; see [`MeshEndpoint::local_address`].
    pub listen: SocketAddr,
    /// A connection that receives nothing for this long is closed, and its streams fail. Default 5 s.
    pub idle_timeout: Duration,
    /// How often idle connections send a keep-alive. Must be well below `idle_timeout`. Default 1.6 s.
    pub keep_alive_interval: Duration,
    /// A connection without streams may be closed after this long, or much later if it is distant. Default 20 s.
    pub unused_timeout: Duration,
    /// A peer is distant if its round trips take at least this long. Default 20 ms.
    pub distant_round_trip: Duration,
    /// The maximum number of concurrent streams per connection. Further streams wait. Default 16,384.
    pub streams_per_connection_max: u32,
    /// The maximum number of sandbox streams with slow readers, each buffering up to 3 MiB. Further streams
    /// are aborted. Default 256.
    pub backlogged_streams_max: usize,
    /// Disable this for network cards and virtual machines where it fails with `EIO`. Default on.
    pub segmentation_offload: SegmentationOffload,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentationOffload {
    On,
    Off,
}

impl MeshConfig {
    pub fn listening_on(listen: SocketAddr) -> MeshConfig {
        MeshConfig {
            listen,
            idle_timeout: Duration::from_secs(5),
            keep_alive_interval: Duration::from_millis(1_600),
            unused_timeout: Duration::from_secs(20),
            distant_round_trip: Duration::from_millis(20),
            streams_per_connection_max: 16_384,
            backlogged_streams_max: 256,
            segmentation_offload: SegmentationOffload::On,
        }
    }
}

/// This node's current view of cluster membership. It is queried often, so implementations must respond from
/// memory and must not use the mesh.
pub trait Members: Send + Sync + 'static {
    /// `host:port` of the peer's mesh endpoint.
    fn address(&self, peer: NodeId) -> Option<String>;
    /// Returns whether `peer` may connect. Called for each new connection and on [`MeshEndpoint::recheck`].
    fn admits(&self, peer: NodeId) -> bool;
    /// Returns whether `peer`, which is not admitted, is known to have been removed. It then stops serving clients.
    fn was_removed(&self, peer: NodeId) -> bool;
}

/// A live connection, for status pages and tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerConnection {
    pub peer: NodeId,
    pub class: StreamClass,
    pub direction: Direction,
    pub address: SocketAddr,
    pub round_trip: Duration,
    /// The largest UDP payload that MTU discovery has confirmed in the direction of the peer.
    pub datagram_bytes: u16,
    /// The number of MTU probes sent. It stops growing when discovery is complete.
    pub mtu_probes: u64,
}

/// Which side initiated the connection. That side opens its streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Dialed,
    Accepted,
}

/// The endpoint could not be created. The operator must fix the cause.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("cannot listen on udp {listen}: {source}")]
    Socket { listen: SocketAddr, source: io::Error },
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// A cheap handle; clones are the same endpoint.
#[derive(Clone)]
pub struct MeshEndpoint {
    shared: Arc<Shared>,
}

pub(crate) struct Shared {
    config: MeshConfig,
    endpoint: quinn::Endpoint,
    local: NodeId,
    identity: RwLock<NodeIdentity>,
    members: Arc<dyn Members>,
    /// The runtime that drives connections.
    drivers: Handle,
    dialer: Dialer,
    usage: Usage,
    transfer_sockets: TransferSockets,
    accepted: Accepted,
    backlog: Backlog,
    /// Applies the per-connection stream limit to loopback streams.
    local_permits: Arc<Semaphore>,
    local_streams: mpsc::Sender<LocalStream>,
    local_streams_inbox: Mutex<Option<mpsc::Receiver<LocalStream>>>,
}

struct LocalStream {
    header: StreamHeader,
    stream: ByteStream,
    /// Released when the handler returns.
    permit: OwnedSemaphorePermit,
}

impl MeshEndpoint {
    /// Binds the endpoint. Connections are driven on the calling runtime.
    pub fn bind(
        config: MeshConfig,
        identity: NodeIdentity,
        members: Arc<dyn Members>,
    ) -> Result<MeshEndpoint, BindError> {
        assert!(
            config.keep_alive_interval * 2 < config.idle_timeout,
            "a lost keep-alive must not kill a connection"
        );
        let socket_error = |source| BindError::Socket { listen: config.listen, source };
        let socket = transport::socket(config.listen).map_err(socket_error)?;
        let endpoint = quinn::Endpoint::new(
            transport::endpoint_config(&identity),
            Some(server_config(&config, &identity)?),
            socket,
            Arc::new(quinn::TokioRuntime),
        )
        .map_err(socket_error)?;
        let (local_streams, inbox) = mpsc::channel(LOCAL_STREAMS_WAITING_MAX);
        let shared = Shared {
            endpoint,
            local: identity.node_id(),
            identity: RwLock::new(identity),
            members,
            drivers: Handle::current(),
            dialer: Dialer::default(),
            usage: Usage::default(),
            transfer_sockets: TransferSockets::default(),
            accepted: Accepted::default(),
            backlog: Backlog::default(),
            local_permits: Arc::new(Semaphore::new(config.streams_per_connection_max as usize)),
            local_streams,
            local_streams_inbox: Mutex::new(Some(inbox)),
            config,
        };
        Ok(MeshEndpoint { shared: Arc::new(shared) })
    }

    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.shared.endpoint.local_addr()
    }

    /// Serves peer streams, loopback streams and join requests until cancelled, then closes all connections.
    /// Must be called only once.
    pub async fn serve(
        &self,
        handler: Arc<dyn StreamHandler>,
        joins: Arc<dyn JoinHandler>,
        cancel: CancellationToken,
    ) {
        let inbox = self.shared.local_streams_inbox.lock().take();
        let inbox = inbox.expect("an endpoint is served once");
        accept::serve(&self.shared, inbox, handler, joins, cancel).await;
        self.close().await;
    }

    /// Closes all connections and briefly waits for peers to be notified. Opening a stream fails afterwards.
    pub async fn close(&self) {
        self.shared.dialer.stop();
        self.shared.transfer_sockets.close();
        self.shared.endpoint.close(CloseCode::Stopping.into(), b"the node is stopping");
        let _ = timeout(CLOSE_TIMEOUT, self.shared.endpoint.wait_idle()).await;
    }

    /// Applies a membership change: closes connections to removed nodes and resets the dial backoff for the
    /// rest.
    pub fn recheck(&self) {
        let admits = |peer| self.shared.members.admits(peer);
        self.shared.accepted.close_unless(admits);
        self.shared.dialer.recheck(admits);
    }

    /// Returns the live connections, outbound first.
    pub fn connections(&self) -> Vec<PeerConnection> {
        let connection = |direction| {
            move |(peer, class, c): (NodeId, StreamClass, quinn::Connection)| {
                let path = c.stats().path;
                PeerConnection {
                    peer,
                    class,
                    direction,
                    address: c.remote_address(),
                    round_trip: path.rtt,
                    datagram_bytes: path.current_mtu,
                    mtu_probes: path.sent_plpmtud_probes,
                }
            }
        };
        let dialed = self.shared.dialer.live().into_iter().map(connection(Direction::Dialed));
        dialed.chain(self.shared.accepted.live().into_iter().map(connection(Direction::Accepted))).collect()
    }

    pub fn certificate_expires_at(&self) -> std::time::SystemTime {
        self.shared.identity.read().expires_at()
    }

    /// Installs a renewed certificate for the same key. It applies to new connections.
    pub fn renew(&self, identity: NodeIdentity) -> Result<(), TlsError> {
        assert_eq!(
            identity.node_id(),
            self.shared.local,
            "a node keeps its key when it renews its certificate"
        );
        self.shared.endpoint.set_server_config(Some(server_config(&self.shared.config, &identity)?));
        *self.shared.identity.write() = identity;
        Ok(())
    }
}

#[async_trait]
impl Link for MeshEndpoint {
    fn local_node(&self) -> NodeId {
        self.shared.local
    }

    async fn open(
        &self,
        peer: NodeId,
        header: StreamHeader,
        deadline: Duration,
    ) -> Result<ByteStream, LinkError> {
        let opened = async {
            if peer == self.shared.local {
                self.open_local(header).await
            } else {
                self.open_remote(peer, header).await
            }
        };
        timeout(deadline, opened).await.unwrap_or(Err(LinkError::TimedOut(peer)))
    }

    async fn open_transfer(
        &self,
        peer: NodeId,
        header: StreamHeader,
        deadline: Duration,
    ) -> Result<ByteStream, LinkError> {
        let started = tokio::time::Instant::now();
        if peer != self.shared.local
            && let Ok(Ok(stream)) =
                timeout(deadline.min(transfer::WAIT_MAX), transfer::open(&self.shared, peer, &header)).await
        {
            return Ok(stream);
        }
        self.open(peer, header, deadline.saturating_sub(started.elapsed())).await
    }

    fn is_distant(&self, peer: NodeId) -> bool {
        Dialer::is_distant(&self.shared, peer)
    }
}

impl MeshEndpoint {
    async fn open_local(&self, header: StreamHeader) -> Result<ByteStream, LinkError> {
        let permit = self.shared.local_permits.clone().acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        let (local_end, stream) = memory::pair(LOCAL_STREAM_BYTES);
        self.shared.local_streams.send(LocalStream { header, stream, permit }).await.map_err(|_| {
            LinkError::Unreachable { peer: self.shared.local, cause: "this node is stopping".into() }
        })?;
        Ok(local_end)
    }

    async fn open_remote(&self, peer: NodeId, header: StreamHeader) -> Result<ByteStream, LinkError> {
        let usage = self.shared.usage.acquire(peer, header.class());
        let connection = Dialer::connection(&self.shared, peer, header.class()).await?;
        let stream = match open_on(&connection, peer, &header, &self.shared.backlog).await {
            // The connection closed since its last use, but the peer may be back. Retry once on a new
            // connection.
            Err(_) if connection.close_reason().is_some() => {
                let connection = Dialer::connection(&self.shared, peer, header.class()).await?;
                open_on(&connection, peer, &header, &self.shared.backlog).await
            }
            opened => opened,
        }?;
        Ok(Box::new(stream.with_usage(usage)))
    }
}

async fn open_on(
    connection: &quinn::Connection,
    peer: NodeId,
    header: &StreamHeader,
    backlog: &Backlog,
) -> Result<QuicStream, LinkError> {
    let (send, recv) = stream_limit::open(connection).await.map_err(|e| link_error(peer, &e))?;
    let mut stream = QuicStream::new(send, recv);
    write_header(&mut stream, header).await.map_err(|e| match connection.close_reason() {
        Some(closed) => link_error(peer, &closed),
        None => LinkError::Broken { peer, cause: e.to_string() },
    })?;
    stream.register(backlog, header);
    Ok(stream)
}

fn server_config(config: &MeshConfig, identity: &NodeIdentity) -> Result<quinn::ServerConfig, TlsError> {
    let tls = tls::mesh_server_config(identity, &[ALPN_RAFT, ALPN_BULK, ALPN_TRANSFER, ALPN_JOIN])?;
    let crypto = QuicServerConfig::try_from(tls).map_err(|e| TlsError::Certificate(e.to_string()))?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    server.transport_config(transport::transport(config, Role::Accepting));
    Ok(server)
}

/// The reason with which a connection to or from a non-member is refused.
fn not_a_member(node: NodeId) -> String {
    format!("node {node} is not a member of this cluster")
}

/// Closes a connection because `node`, its remote end, is not a member.
fn close_non_member(connection: &quinn::Connection, node: NodeId) {
    info!(node_id = %node, "closed the connection of a node that is not a member");
    connection.close(CloseCode::NotAMember.into(), not_a_member(node).as_bytes());
}

/// Closes a new inbound connection, and tells `node` that it was removed.
fn close_removed(connection: &quinn::Connection, node: NodeId) {
    info!(node_id = %node, "closed the connection of a node that was removed");
    connection.close(CloseCode::Removed.into(), not_a_member(node).as_bytes());
}

fn warn_unusable_identity(error: &TlsError) {
    warn!(%error, "this node's own certificate cannot be used");
}
