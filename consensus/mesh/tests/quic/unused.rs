//! Tests for closing connections that carry no streams.

use std::time::Duration;

use atoll_mesh::dial::ByteStream;
use atoll_mesh::endpoint::MeshConfig;
use atoll_mesh::stream::StreamClass;
use atoll_wait::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::world::*;

const UNUSED_TIMEOUT: Duration = Duration::from_millis(100);

async fn echo(stream: &mut ByteStream) {
    stream.write_u8(7).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 7);
}

#[tokio::test]
async fn unused_connections_are_closed_and_redialed_but_silent_streams_survive() {
    let world = World::new();
    let tune =
        |config| MeshConfig { unused_timeout: UNUSED_TIMEOUT, distant_round_trip: Duration::MAX, ..config };
    let node = world.node_at(world.identity(), "127.0.0.1:0".parse().unwrap(), tune);
    let peers: Vec<Node> = (0..7).map(|_| world.node()).collect();
    let mut streams = Vec::new();
    for peer in &peers {
        streams.push(node.open(peer.id, ECHO).await.unwrap());
    }

    streams.truncate(5);
    let closed = async {
        while node.dialed().len() > 5 {
            sleep(UNUSED_TIMEOUT).await;
        }
    };
    timeout(TIMEOUT, closed).await.unwrap();

    streams.push(node.open(peers[6].id, ECHO).await.unwrap());
    for stream in &mut streams {
        echo(stream).await;
    }
}

#[tokio::test]
async fn an_unused_raft_connection_is_closed_and_redialed() {
    let world = World::new();
    let tune =
        |config| MeshConfig { unused_timeout: UNUSED_TIMEOUT, distant_round_trip: Duration::MAX, ..config };
    let node = world.node_at(world.identity(), "127.0.0.1:0".parse().unwrap(), tune);
    let peer = world.node();
    node.ping(peer.id, "first").await.unwrap();

    eventually(TIMEOUT, "only the bulk connection remains", async || node.dialed() == [StreamClass::Bulk])
        .await;

    node.ping(peer.id, "second").await.unwrap();
}
