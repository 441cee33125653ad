//! Tests for peers that crash, restart, move or shut down.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use atoll_api::ids::NodeId;
use atoll_certs::identity::NodeIdentity;
use atoll_mesh::endpoint::MeshConfig;
use atoll_mesh::link::{Link, LinkError};
use atoll_mesh::stream::StreamClass;
use atoll_wait::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::world::*;

/// A node on its own runtime, so that it can be killed abruptly, as with `kill -9`.
struct KillableNode {
    runtime: Option<tokio::runtime::Runtime>,
    node: Option<Node>,
}

impl KillableNode {
    fn start(world: &World, identity: NodeIdentity, listen: SocketAddr) -> KillableNode {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let node = {
            let _guard = runtime.enter();
            world.node_at(identity, listen, |config| config)
        };
        KillableNode { runtime: Some(runtime), node: Some(node) }
    }

    fn node(&self) -> &Node {
        self.node.as_ref().unwrap()
    }

    /// Shuts down the runtime first, so that the node cannot notify its peers.
    fn kill(&mut self) {
        self.runtime.take().unwrap().shutdown_background();
        self.node.take();
    }
}

impl Drop for KillableNode {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn short_idle_timeout(config: MeshConfig) -> MeshConfig {
    MeshConfig {
        idle_timeout: Duration::from_millis(1000),
        keep_alive_interval: Duration::from_millis(200),
        ..config
    }
}

#[tokio::test]
async fn killed_peer_times_out_and_becomes_unreachable() {
    let world = World::new();
    let a = world.node_at(world.identity(), "127.0.0.1:0".parse().unwrap(), short_idle_timeout);
    let mut b = KillableNode::start(&world, world.identity(), "127.0.0.1:0".parse().unwrap());
    let peer = b.node().id;
    let mut stream = a.open(peer, ECHO).await.unwrap();
    stream.write_all(b"x").await.unwrap();
    stream.read_exact(&mut [0]).await.unwrap();

    b.kill();

    let end = timeout(TIMEOUT, stream.read(&mut [0])).await.expect("the idle timeout fires");
    assert!(end.is_err());
    assert!(
        matches!(a.ping_fail_fast(peer, "hello").await, Err(LinkError::Unreachable { .. })),
        "the call should fail before its deadline"
    );
}

#[tokio::test]
async fn restarted_peer_is_detected_by_stateless_reset() {
    let world = World::new();
    // Make the idle timeout too long to detect the restart during this test.
    let long_idle_timeout = |config| MeshConfig { idle_timeout: 6 * TIMEOUT, ..config };
    let a = world.node_at(world.identity(), "127.0.0.1:0".parse().unwrap(), long_idle_timeout);
    let identity = world.identity();
    let mut b = KillableNode::start(&world, identity.clone(), "127.0.0.1:0".parse().unwrap());
    let (peer, address) = (b.node().id, b.node().address);
    let mut stream = a.open(peer, ECHO).await.unwrap();
    stream.write_all(b"x").await.unwrap();
    stream.read_exact(&mut [0]).await.unwrap();
    b.kill();
    eventually(TIMEOUT, "the port is free", async || std::net::UdpSocket::bind(address).is_ok()).await;

    let _restarted = KillableNode::start(&world, identity, address);

    // The restarted node responds to the next keep-alive with a stateless reset.
    let end = timeout(2 * TIMEOUT, stream.read(&mut [0])).await.expect("a stateless reset arrives");
    assert!(end.is_err());
    assert_eq!(a.ping(peer, "hello").await, Ok((a.id, "hello".into())));
}

#[tokio::test]
async fn absent_peer_fails_fast_and_connects_once_up() {
    let world = World::new();
    let a = world.node();
    let late = world.identity();
    let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    world.addresses.lock().insert(late.node_id(), free.to_string());

    for _ in 0..3 {
        let failed = a.ping_fail_fast(late.node_id(), "hello").await;
        assert!(
            matches!(failed, Err(LinkError::Unreachable { .. })),
            "the call should fail before its deadline: {failed:?}"
        );
    }

    let late = world.node_at(late, free, |config| config);
    let found = async {
        while a.ping_fail_fast(late.id, "hello").await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, found).await.expect("the peer is reachable once it starts");
}

#[tokio::test]
async fn connection_attempt_outlives_caller_deadline() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());

    let first = a.mesh.open(b.id, ECHO, Duration::from_micros(1)).await;

    assert_eq!(first.err(), Some(LinkError::TimedOut(b.id)));
    eventually(TIMEOUT, "the connection attempt completes", async || a.dialed() == [StreamClass::Bulk]).await;
}

#[tokio::test]
async fn an_unknown_node_has_no_address() {
    let world = World::new();
    let a = world.node();

    assert_eq!(a.ping(NodeId(5), "hello").await, Err(LinkError::UnknownPeer(NodeId(5))));
}

#[tokio::test]
async fn shutdown_notifies_peers() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let mut stream = a.open(b.id, ECHO).await.unwrap();
    stream.write_all(b"x").await.unwrap();
    stream.read_exact(&mut [0]).await.unwrap();

    b.cancel.cancel();

    timeout(TIMEOUT, b.serving).await.expect("the node stops").unwrap();
    let end =
        timeout(TIMEOUT / 2, stream.read(&mut [0])).await.expect("the stream fails before the idle timeout");
    assert!(end.is_err());
    assert!(matches!(b.mesh.open(a.id, ECHO, TIMEOUT).await, Err(LinkError::Unreachable { .. })));
    assert!(matches!(b.mesh.open(b.id, ECHO, TIMEOUT).await, Err(LinkError::Unreachable { .. })));
}

#[tokio::test]
async fn renewed_certificate_applies_to_new_connections() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let chain = world.ca.sign_node(&b.identity.key().csr(), b.id, SystemTime::now()).unwrap();
    let renewed = b.identity.key().clone().certify(&chain, SystemTime::now()).unwrap();

    b.mesh.renew(renewed.clone()).unwrap();

    let connection = a.raw(&b, b"atoll-bulk/1").await;
    let presented = connection.peer_identity().unwrap();
    let presented = presented.downcast::<Vec<rustls_pki_types::CertificateDer<'static>>>().unwrap();
    assert_eq!(presented[0], renewed.chain()[0]);
    assert_eq!(b.ping(a.id, "hello").await, Ok((b.id, "hello".into())));
}

#[tokio::test]
async fn inbound_connection_resets_backoff() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    b.view.removed.lock().insert(a.id);
    // Long enough for the back-off to have grown: 50, 100, 200, 400, 800 ms.
    let started = Instant::now();
    while started.elapsed() < Duration::from_millis(1000) {
        assert_refused(a.ping(b.id, "hello").await, "not a member");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    b.view.removed.lock().clear();

    b.ping(a.id, "you are in").await.unwrap();

    assert_eq!(a.ping(b.id, "hello").await, Ok((a.id, "hello".into())));
}

#[tokio::test]
async fn unknown_address_causes_no_backoff() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let address = world.addresses.lock().remove(&b.id).unwrap();
    for _ in 0..10 {
        assert_eq!(a.ping(b.id, "hello").await, Err(LinkError::UnknownPeer(b.id)));
    }

    world.addresses.lock().insert(b.id, address);

    assert_eq!(a.ping(b.id, "hello").await, Ok((a.id, "hello".into())));
}

#[tokio::test]
async fn restarted_peer_that_connects_is_detected_without_a_keep_alive() {
    let world = World::new();
    let tune = |config| MeshConfig { idle_timeout: 6 * TIMEOUT, keep_alive_interval: 2 * TIMEOUT, ..config };
    let a = world.node_at(world.identity(), "127.0.0.1:0".parse().unwrap(), tune);
    let identity = world.identity();
    let mut b = KillableNode::start(&world, identity.clone(), "127.0.0.1:0".parse().unwrap());
    let (peer, address) = (b.node().id, b.node().address);
    let mut stream = a.open(peer, ECHO).await.unwrap();
    // Let MTU discovery and ACKs finish, because any packet would reveal the restart.
    tokio::time::sleep(Duration::from_millis(300)).await;
    b.kill();
    eventually(TIMEOUT, "the port is free", async || std::net::UdpSocket::bind(address).is_ok()).await;

    let restarted = world.node_at(identity, address, |config| config);
    restarted.ping(a.id, "hello").await.unwrap();

    let end = timeout(TIMEOUT, stream.read(&mut [0])).await.expect("the connection ends");
    assert!(end.unwrap_err().to_string().contains("reset"));
}
