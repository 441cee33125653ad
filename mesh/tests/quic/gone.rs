//! Tests for peers that crash, restart, move or shut down.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use atoll_api::ids::NodeId;
use atoll_certs::identity::NodeIdentity;
use atoll_mesh::endpoint::MeshConfig;
use atoll_mesh::link::{Link, LinkError};
use atoll_mesh::stream::StreamClass;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::world::*;

/// A node on its own runtime, so that it can be killed abruptly, as with `kill -9`.
struct Mortal {
    runtime: Option<tokio::runtime::Runtime>,
    node: Option<Node>,
}

impl Mortal {
    fn born(world: &World, identity: NodeIdentity, listen: SocketAddr) -> Mortal {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let node = {
            let _inside = runtime.enter();
            world.node_at(identity, listen, |config| config)
        };
        Mortal { runtime: Some(runtime), node: Some(node) }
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

impl Drop for Mortal {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn impatient(config: MeshConfig) -> MeshConfig {
    MeshConfig {
        idle_timeout: Duration::from_millis(1000),
        keep_alive_interval: Duration::from_millis(200),
        ..config
    }
}

#[tokio::test]
async fn a_killed_peer_is_noticed_and_then_unreachable() {
    let world = World::new();
    let a = world.node_at(world.identity(), "127.0.0.1:0".parse().unwrap(), impatient);
    let mut b = Mortal::born(&world, world.identity(), "127.0.0.1:0".parse().unwrap());
    let peer = b.node().id;
    let mut stream = a.open(peer, ECHO).await.unwrap();
    stream.write_all(b"x").await.unwrap();
    stream.read_exact(&mut [0]).await.unwrap();

    b.kill();

    let end = timeout(SOON, stream.read(&mut [0])).await.expect("the idle timeout fires");
    assert!(end.is_err());
    assert!(
        matches!(a.ask(peer, "hello").await, Err(LinkError::Unreachable { .. })),
        "the call should fail before its deadline"
    );
}

#[tokio::test]
async fn a_peer_that_was_restarted_is_found_again_before_its_silence_is_noticed() {
    let world = World::new();
    // Make the idle timeout too long to detect the restart during this test.
    let patient = |config| MeshConfig { idle_timeout: 6 * SOON, ..config };
    let a = world.node_at(world.identity(), "127.0.0.1:0".parse().unwrap(), patient);
    let identity = world.identity();
    let mut b = Mortal::born(&world, identity.clone(), "127.0.0.1:0".parse().unwrap());
    let (peer, address) = (b.node().id, b.node().address);
    let mut stream = a.open(peer, ECHO).await.unwrap();
    stream.write_all(b"x").await.unwrap();
    stream.read_exact(&mut [0]).await.unwrap();
    b.kill();
    eventually("the port is free", || std::net::UdpSocket::bind(address).is_ok()).await;

    let _again = Mortal::born(&world, identity, address);

    // The restarted node responds to the next keep-alive with a stateless reset.
    let end = timeout(2 * SOON, stream.read(&mut [0])).await.expect("a stateless reset arrives");
    assert!(end.is_err());
    assert_eq!(a.ask(peer, "hello").await, Ok((a.id, "hello".into())));
}

#[tokio::test]
async fn nobody_at_an_address_fails_fast_and_is_found_when_it_appears() {
    let world = World::new();
    let a = world.node();
    let late = world.identity();
    let free = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    world.addresses.lock().unwrap().insert(late.node_id(), free.to_string());

    for _ in 0..3 {
        let failed = a.ask(late.node_id(), "hello").await;
        assert!(matches!(failed, Err(LinkError::Unreachable { .. })), "the call should fail before its deadline: {failed:?}");
    }

    let late = world.node_at(late, free, |config| config);
    let found = async {
        while a.ask(late.id, "hello").await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(SOON, found).await.expect("the peer is reachable once it starts");
}

#[tokio::test]
async fn a_deadline_shorter_than_the_handshake_does_not_hinder_the_connection() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());

    let first = a.mesh.open(b.id, ECHO, Duration::from_micros(1)).await;

    assert_eq!(first.err(), Some(LinkError::TimedOut(b.id)));
    eventually("the connection attempt completes", || a.dialed() == [StreamClass::Bulk]).await;
}

#[tokio::test]
async fn an_unknown_node_has_no_address() {
    let world = World::new();
    let a = world.node();

    assert_eq!(a.ask(NodeId(5), "hello").await, Err(LinkError::UnknownPeer(NodeId(5))));
}

#[tokio::test]
async fn a_node_that_stops_says_so() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let mut stream = a.open(b.id, ECHO).await.unwrap();
    stream.write_all(b"x").await.unwrap();
    stream.read_exact(&mut [0]).await.unwrap();

    b.cancel.cancel();

    timeout(SOON, b.serving).await.expect("the node stops").unwrap();
    let end = timeout(SOON / 2, stream.read(&mut [0])).await.expect("the stream fails before the idle timeout");
    assert!(end.is_err());
    assert!(matches!(b.mesh.open(a.id, ECHO, SOON).await, Err(LinkError::Unreachable { .. })));
    assert!(matches!(b.mesh.open(b.id, ECHO, SOON).await, Err(LinkError::Unreachable { .. })));
}

#[tokio::test]
async fn a_renewed_certificate_holds_for_new_connections() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let chain = world.ca.sign_node(&b.identity.key().csr(), b.id, SystemTime::now()).unwrap();
    let renewed = b.identity.key().clone().certify(&chain, SystemTime::now()).unwrap();

    b.mesh.renew(renewed.clone()).unwrap();

    let connection = a.raw(&b, b"atoll-bulk/1").await;
    let shown = connection.peer_identity().unwrap();
    let shown = shown.downcast::<Vec<rustls_pki_types::CertificateDer<'static>>>().unwrap();
    assert_eq!(shown[0], renewed.chain()[0]);
    assert_eq!(b.ask(a.id, "hello").await, Ok((b.id, "hello".into())));
}

#[tokio::test]
async fn a_peer_that_refused_us_is_dialed_again_as_soon_as_it_has_dialed_us() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    b.view.expelled.lock().unwrap().insert(a.id);
    // Long enough for the back-off to have grown: 50, 100, 200, 400, 800 ms.
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_millis(1000) {
        check_refused(a.ask(b.id, "hello").await, "not a member");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    b.view.expelled.lock().unwrap().clear();

    b.ask(a.id, "you are in").await.unwrap();

    assert_eq!(a.ask(b.id, "hello").await, Ok((a.id, "hello".into())));
}

#[tokio::test]
async fn an_address_that_becomes_known_is_used_at_once() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let address = world.addresses.lock().unwrap().remove(&b.id).unwrap();
    for _ in 0..10 {
        assert_eq!(a.ask(b.id, "hello").await, Err(LinkError::UnknownPeer(b.id)));
    }

    world.addresses.lock().unwrap().insert(b.id, address);

    assert_eq!(a.ask(b.id, "hello").await, Ok((a.id, "hello".into())));
}
