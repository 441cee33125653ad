//! The test harness: mesh nodes on loopback and their stream handlers.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use atoll_api::access::Target;
use atoll_api::ids::{Generation, NodeId, RegionOrdinal, RequestId, SandboxId};
use atoll_api::sandbox::Resources;
use atoll_certs::ca::{ClusterCa, NODE_SERVER_NAME};
use atoll_certs::identity::{NodeIdentity, NodeKey};
use atoll_certs::join_token::JoinToken;
use atoll_certs::seal::ClusterSecret;
use atoll_certs::tls;
use atoll_mesh::dial::{ByteStream, IdleTimer};
use atoll_mesh::endpoint::{Direction, Members, MeshConfig, MeshEndpoint};
use atoll_mesh::join::{
    JoinHandler, JoinPeer, JoinRefusal, JoinRequest, JoinResponse, MemberAddress, NodeAddresses, NodeCapacity,
};
use atoll_mesh::link::{Link, LinkError, StreamHandler};
use atoll_mesh::stream::{GroupName, StreamClass, StreamHeader, call, read_message, respond};
use parking_lot::Mutex;
use quinn::crypto::rustls::QuicClientConfig;
use ring::digest::{Context, SHA256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

pub const TIMEOUT: Duration = Duration::from_secs(5);

/// One node's view of peer addresses and membership.
#[derive(Clone, Default)]
pub struct View {
    pub addresses: Arc<Mutex<HashMap<NodeId, String>>>,
    pub removed: Arc<Mutex<HashSet<NodeId>>>,
    /// Nodes whose join this node has not learned of yet.
    pub unknown: Arc<Mutex<HashSet<NodeId>>>,
}

impl Members for View {
    fn address(&self, peer: NodeId) -> Option<String> {
        self.addresses.lock().get(&peer).cloned()
    }

    fn admits(&self, peer: NodeId) -> bool {
        !self.was_removed(peer) && !self.unknown.lock().contains(&peer)
    }

    fn was_removed(&self, peer: NodeId) -> bool {
        self.removed.lock().contains(&peer)
    }
}

pub struct World {
    pub ca: Arc<ClusterCa>,
    pub addresses: Arc<Mutex<HashMap<NodeId, String>>>,
}

impl World {
    pub fn new() -> World {
        let ca = ClusterCa::generate(Uuid::from_u128(7), SystemTime::now());
        World { ca: Arc::new(ca), addresses: Arc::default() }
    }

    /// Another cluster that knows the same addresses.
    pub fn foreign(&self) -> World {
        World { addresses: self.addresses.clone(), ..World::new() }
    }

    pub fn identity(&self) -> NodeIdentity {
        identity(&self.ca)
    }

    pub fn node(&self) -> Node {
        self.node_at(self.identity(), "127.0.0.1:0".parse().unwrap(), |config| config)
    }

    pub fn node_at(
        &self,
        identity: NodeIdentity,
        listen: SocketAddr,
        tune: impl Fn(MeshConfig) -> MeshConfig,
    ) -> Node {
        let view = View { addresses: self.addresses.clone(), ..View::default() };
        let config = tune(MeshConfig::listening_on(listen));
        let mesh = MeshEndpoint::bind(config, identity.clone(), Arc::new(view.clone())).unwrap();
        let address = mesh.local_address().unwrap();
        self.addresses.lock().insert(identity.node_id(), address.to_string());
        let cancel = CancellationToken::new();
        let handler = Arc::new(Handler::default());
        let serving = tokio::spawn({
            let (mesh, handler, cancel) = (mesh.clone(), handler.clone(), cancel.clone());
            let joins = Arc::new(Joins { ca: self.ca.clone() });
            async move { mesh.serve(handler, joins, cancel).await }
        });
        Node { id: identity.node_id(), identity, mesh, address, view, handler, cancel, serving }
    }
}

pub fn identity(ca: &ClusterCa) -> NodeIdentity {
    let key = NodeKey::generate();
    let chain = ca.sign_node(&key.csr(), key.node_id(), SystemTime::now()).unwrap();
    key.certify(&chain, SystemTime::now()).unwrap()
}

pub struct Node {
    pub id: NodeId,
    pub identity: NodeIdentity,
    pub mesh: MeshEndpoint,
    pub address: SocketAddr,
    pub view: View,
    pub handler: Arc<Handler>,
    pub cancel: CancellationToken,
    pub serving: tokio::task::JoinHandle<()>,
}

impl Node {
    pub async fn open(&self, peer: NodeId, header: StreamHeader) -> Result<ByteStream, LinkError> {
        after_handshake(|| self.mesh.open(peer, header.clone(), TIMEOUT)).await
    }

    pub async fn ping(&self, peer: NodeId, message: &str) -> Result<(NodeId, String), LinkError> {
        after_handshake(|| self.ping_fail_fast(peer, message)).await
    }

    /// Pings without waiting for a handshake that outlasts the dialer's fail-fast timeout.
    pub async fn ping_fail_fast(&self, peer: NodeId, message: &str) -> Result<(NodeId, String), LinkError> {
        call(&self.mesh, peer, StreamHeader::Heartbeat, message, TIMEOUT).await
    }

    pub fn remove_member(&self, peer: NodeId) {
        self.view.removed.lock().insert(peer);
        self.mesh.recheck();
    }

    pub fn lag_behind_join_of(&self, peer: NodeId) {
        self.view.unknown.lock().insert(peer);
    }

    pub fn dialed(&self) -> Vec<StreamClass> {
        let dialed = self.mesh.connections().into_iter().filter(|c| c.direction == Direction::Dialed);
        dialed.map(|c| c.class).collect()
    }

    /// Opens a bare QUIC connection with valid TLS, for sending malformed data.
    pub async fn raw(&self, peer: &Node, alpn: &[u8]) -> quinn::Connection {
        let tls = tls::mesh_client_config(&self.identity, peer.id, alpn).unwrap();
        raw(tls, peer.address).await
    }
}

/// Returns the result of `request` once its connection attempt has succeeded or failed. On a busy machine, a
/// handshake can outlast the dialer's fail-fast timeout. The attempt continues, and the request is not sent.
pub async fn after_handshake<T, F>(request: impl Fn() -> F) -> Result<T, LinkError>
where
    F: Future<Output = Result<T, LinkError>>,
{
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match request().await {
            Err(LinkError::Unreachable { cause, .. }) if cause == "no response yet" => {}
            result => return result,
        }
        assert!(Instant::now() < deadline, "timed out waiting for the handshake");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub async fn raw(tls: rustls::ClientConfig, address: SocketAddr) -> quinn::Connection {
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    endpoint.connect_with(config, address, NODE_SERVER_NAME).unwrap().await.unwrap()
}

pub const ECHO: StreamHeader = StreamHeader::Locate;
pub const DIGEST: StreamHeader = StreamHeader::RaftSnapshot { group: GroupName::Cluster };

/// A test handler whose behaviour is selected by the stream header.
#[derive(Default)]
pub struct Handler {
    /// Records the data read from half-closed `Propose` streams, and failed downloads.
    pub recorded: Mutex<Vec<String>>,
}

#[async_trait]
impl StreamHandler for Handler {
    async fn handle(&self, peer: NodeId, header: StreamHeader, mut stream: ByteStream) {
        match header {
            StreamHeader::Heartbeat => {
                let Ok(message) = read_message::<_, String>(&mut stream, 1000).await else { return };
                let _ = respond(&mut stream, &(peer, message)).await;
            }
            StreamHeader::Locate => {
                let (mut read, mut write) = tokio::io::split(stream);
                if tokio::io::copy(&mut read, &mut write).await.is_ok() {
                    let _ = write.shutdown().await;
                }
            }
            StreamHeader::Propose { .. } => {
                stream.write_all(b"that is all").await.unwrap();
                stream.shutdown().await.unwrap();
                let mut text = String::new();
                stream.read_to_string(&mut text).await.unwrap();
                self.recorded.lock().push(text);
            }
            // Writes, and drops the stream without finishing it.
            StreamHeader::Forward { .. } => {
                let _ = stream.write_all(b"half an ans").await;
            }
            StreamHeader::RaftSnapshot { .. } => {
                let (mut bytes, mut digest, mut chunk) = (0u64, Context::new(&SHA256), vec![0; 64 * 1024]);
                loop {
                    match stream.read(&mut chunk).await.unwrap() {
                        0 => break,
                        n => {
                            bytes += n as u64;
                            digest.update(&chunk[..n]);
                        }
                    }
                }
                respond(&mut stream, &(bytes, digest.finish().as_ref())).await.unwrap();
            }
            StreamHeader::Tunnel { generation: Generation(bytes), target, .. }
                if target != Target::Daemon =>
            {
                if stream.write_all(&pattern(bytes)).await.is_err() {
                    self.recorded.lock().push("cut".to_owned());
                }
                let _ = stream.shutdown().await;
            }
            // Never reads.
            StreamHeader::Tunnel { .. } => std::future::pending().await,
            _ => {}
        }
    }
}

pub fn pattern(bytes: u64) -> Vec<u8> {
    let mut all = (0..251).collect::<Vec<u8>>().repeat(bytes as usize / 251 + 1);
    all.truncate(bytes as usize);
    all
}

/// Returns a header that makes the handler send `bytes` of [`pattern`].
pub fn download(sandbox: u8, bytes: u64) -> StreamHeader {
    tunnel(sandbox, Generation(bytes), Target::port(80))
}

pub fn never_reads() -> StreamHeader {
    tunnel(1, Generation(1), Target::Daemon)
}

fn tunnel(sandbox: u8, generation: Generation, target: Target) -> StreamHeader {
    StreamHeader::Tunnel {
        sandbox_id: SandboxId::new(RegionOrdinal::new(0).unwrap(), [sandbox; 14]),
        generation,
        target,
        request_id: RequestId::from_random([0; 16]),
        idle_timer: IdleTimer::Reset,
        trace: None,
    }
}

/// Accepts a node only if its name is "welcome".
pub struct Joins {
    pub ca: Arc<ClusterCa>,
}

#[async_trait]
impl JoinHandler for Joins {
    async fn join(&self, request: JoinRequest) -> Result<JoinResponse, JoinRefusal> {
        if request.name != "welcome" {
            return Err(JoinRefusal::TokenUsedUp);
        }
        if request.probes_members {
            // The test chooses the member's address.
            let member = MemberAddress { name: "member".into(), mesh: request.addresses.mesh };
            return Err(JoinRefusal::ProbeFirst(vec![member]));
        }
        let node_id = atoll_certs::ca::node_id_of_request(&request.csr_der).unwrap();
        Ok(JoinResponse {
            bootstraps_region: false,
            denies_private_networks: false,
            settings: String::new(),
            node_chain_pem: self.ca.sign_node(&request.csr_der, node_id, SystemTime::now()).unwrap(),
            ca_pem: self.ca.certificate().to_pem(),
            cluster_secret: ClusterSecret::from_bytes([7; 32]),
            cluster_id: Uuid::from_u128(7),
            peers: vec![JoinPeer { node_id: NodeId(1), mesh: "127.0.0.1:1".into() }],
        })
    }
}

pub fn join_request(key: &NodeKey, token: &JoinToken, name: &str) -> JoinRequest {
    JoinRequest {
        token_secret: token.secret().clone(),
        csr_der: key.csr(),
        name: name.into(),
        region: "eu".parse().unwrap(),
        zone: String::new(),
        addresses: NodeAddresses {
            mesh: "127.0.0.1:1".into(),
            public_mesh: None,
            http: "127.0.0.1:2".into(),
            https: None,
            ssh: "127.0.0.1:3".into(),
        },
        capacity: NodeCapacity {
            total: Resources { cpu: 2, memory_gib: 4, disk_gib: 10 },
            sandboxes_max: 100,
        },
        command_version: 1,
        restores: None,
        restored_ordinal: None,
        dial_back: None,
        settings: None,
        probes_members: false,
        software_version: "test".into(),
    }
}

pub fn assert_refused<T>(result: Result<T, LinkError>, expected: &str) {
    match result {
        Err(LinkError::Refused { cause, .. }) if cause.contains(expected) => {}
        Err(other) => panic!("{other:?} should be a refusal with {expected:?}"),
        Ok(_) => panic!("should be refused with {expected:?}"),
    }
}
