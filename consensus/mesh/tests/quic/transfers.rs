//! Tests for the connections that carry transfers.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_certs::tls;
use atoll_mesh::endpoint::MeshConfig;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamClass, read_header};
use atoll_wait::eventually;
use quinn::crypto::rustls::QuicServerConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::world::*;

#[tokio::test]
async fn transfers_to_a_distant_peer_have_their_own_connections_and_ports() {
    let world = World::new();
    let tune = |config| MeshConfig { distant_round_trip: Duration::ZERO, ..config };
    let (a, b) = (world.node_at(world.identity(), "0.0.0.0:0".parse().unwrap(), tune), world.node());
    a.open(b.id, ECHO).await.unwrap();
    assert!(a.mesh.is_distant(b.id));

    a.mesh.open_transfer(b.id, ECHO, TIMEOUT).await.unwrap();

    eventually(TIMEOUT, "all connections are up", async || a.dialed().len() == 5).await;
    let ports: HashSet<u16> = b.mesh.connections().iter().map(|c| c.address.port()).collect();
    assert_eq!(ports.len(), 5);
    let mut stream = a.mesh.open_transfer(b.id, ECHO, TIMEOUT).await.unwrap();
    stream.write_u8(7).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn a_transfer_uses_the_shared_connection_if_its_own_is_refused() {
    let world = World::new();
    let (a, peer) = (world.node(), world.identity());
    let tls = tls::mesh_server_config(&peer, &[b"atoll-bulk/1".as_slice()]).unwrap();
    let config = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls).unwrap()));
    let endpoint = quinn::Endpoint::server(config, "127.0.0.1:0".parse().unwrap()).unwrap();
    world.addresses.lock().insert(peer.node_id(), endpoint.local_addr().unwrap().to_string());
    let serve = async {
        loop {
            let Ok(connection) = endpoint.accept().await.unwrap().await else { continue };
            connection.open_uni().await.unwrap().write_all(&[1]).await.unwrap();
            break connection;
        }
    };
    let open =
        async { after_handshake(|| a.mesh.open_transfer(peer.node_id(), ECHO, TIMEOUT)).await.unwrap() };

    let (connection, _stream) = tokio::join!(serve, open);

    let (_send, mut received) = connection.accept_bi().await.unwrap();
    assert_eq!(read_header(&mut received).await.unwrap(), ECHO);
    assert_eq!(a.dialed(), [StreamClass::Bulk]);
}
