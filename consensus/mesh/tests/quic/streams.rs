//! Tests for streams between two nodes: ordering, half-close, backpressure and limits.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::RequestId;
use atoll_mesh::endpoint::MeshConfig;
use atoll_mesh::link::{Link, LinkError};
use atoll_mesh::stream::{GroupName, StreamClass, StreamHeader, read_message, write_message};
use atoll_wait::eventually;
use ring::digest::{Context, SHA256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::world::*;

#[tokio::test]
async fn handler_receives_peer_node_id() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());

    assert_eq!(a.ping(b.id, "hello").await, Ok((a.id, "hello".into())));
    assert_eq!(b.ping(a.id, "hello").await, Ok((b.id, "hello".into())));
}

#[tokio::test]
async fn a_node_reaches_itself_without_the_network() {
    let world = World::new();
    let a = world.node();

    assert_eq!(a.ping(a.id, "hello").await, Ok((a.id, "hello".into())));

    assert!(a.mesh.connections().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_thousand_streams_at_once_share_one_connection() {
    const STREAMS: usize = 2_000;
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let all_open = Arc::new(tokio::sync::Barrier::new(STREAMS));

    let mut tasks = JoinSet::new();
    for n in 0..STREAMS {
        let (mesh, peer, all_open) = (a.mesh.clone(), b.id, all_open.clone());
        tasks.spawn(async move {
            let mut stream =
                after_handshake(|| mesh.open(peer, ECHO, Duration::from_secs(20))).await.unwrap();
            all_open.wait().await;
            let text = format!("stream {n}");
            stream.write_all(text.as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
            let mut echo = String::new();
            stream.read_to_string(&mut echo).await.unwrap();
            assert_eq!(echo, text);
        });
    }
    tasks.join_all().await;

    assert_eq!(a.dialed(), [StreamClass::Bulk]);
    assert_eq!(b.mesh.connections().len(), 1);
}

#[tokio::test]
async fn raft_and_bulk_use_different_connections() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());

    a.ping(b.id, "raft").await.unwrap();
    a.open(b.id, ECHO).await.unwrap();

    let classes = a.dialed();
    assert_eq!(classes.len(), 2);
    assert_ne!(classes[0], classes[1]);
}

#[tokio::test]
async fn either_half_of_a_stream_may_end_first() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());

    // The local side closes first and still receives the echo.
    let mut stream = a.open(b.id, ECHO).await.unwrap();
    stream.write_all(b"question").await.unwrap();
    stream.shutdown().await.unwrap();
    stream.shutdown().await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "question");

    // The remote side closes first and still receives our writes.
    let mut stream = a.open(b.id, StreamHeader::Propose { group: GroupName::Cluster }).await.unwrap();
    text.clear();
    stream.read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "that is all");
    stream.write_all(b"not for me").await.unwrap();
    stream.shutdown().await.unwrap();
    eventually(TIMEOUT, "the handler reads to EOF", async || *b.handler.recorded.lock() == ["not for me"])
        .await;
}

#[tokio::test]
async fn dropped_stream_is_reset() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());

    for peer in [a.id, b.id] {
        let mut stream = a
            .open(peer, StreamHeader::Forward { request_id: RequestId::from_random([0; 16]), trace: None })
            .await
            .unwrap();

        let result = timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await.unwrap();

        assert_eq!(result.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sixty_four_mebibytes_arrive_intact() {
    const CHUNKS: u64 = 1024;
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let mut stream = a.open(b.id, DIGEST).await.unwrap();

    let mut sent = Context::new(&SHA256);
    for n in 0..CHUNKS {
        let chunk: Vec<u8> = (0..8192u64).flat_map(|i| (n << 20 | i).to_le_bytes()).collect();
        sent.update(&chunk);
        stream.write_all(&chunk).await.unwrap();
    }
    stream.shutdown().await.unwrap();

    let (bytes, digest): (u64, Vec<u8>) = read_message(&mut stream, 1000).await.unwrap();
    assert_eq!(bytes, 64 << 20);
    assert_eq!(digest, sent.finish().as_ref());
}

#[tokio::test]
async fn backpressure_affects_only_stalled_stream() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let mut stuck = a.open(b.id, never_reads()).await.unwrap();

    let mut written = 0usize;
    let chunk = [0; 64 * 1024];
    while let Ok(sent) = timeout(Duration::from_millis(300), stuck.write(&chunk)).await {
        written += sent.unwrap();
        assert!(written <= 8 * 1024 * 1024, "wrote {written} bytes to a stalled reader");
    }

    assert!(written >= 1024 * 1024);
    let mut other = a.open(b.id, ECHO).await.unwrap();
    other.write_all(b"through").await.unwrap();
    let mut echo = [0; 7];
    timeout(TIMEOUT, other.read_exact(&mut echo)).await.unwrap().unwrap();
}

#[tokio::test]
async fn open_blocks_at_stream_limit() {
    let world = World::new();
    let a = world.node();
    let b = world.node_at(world.identity(), "127.0.0.1:0".parse().unwrap(), |config| MeshConfig {
        streams_per_connection_max: 2,
        ..config
    });
    let first = a.open(b.id, ECHO).await.unwrap();
    let _second = a.open(b.id, ECHO).await.unwrap();

    let third = a.mesh.open(b.id, ECHO, Duration::from_millis(200)).await;
    assert_eq!(third.err(), Some(LinkError::TimedOut(b.id)));
    drop(first);

    a.open(b.id, ECHO).await.unwrap();
}

#[tokio::test]
async fn limit_grows_to_maximum_while_peer_holds_streams() {
    let world = World::new();
    let a = world.node();
    let b = world.node_at(world.identity(), "127.0.0.1:0".parse().unwrap(), |config| MeshConfig {
        streams_per_connection_max: 1_300,
        ..config
    });
    let mut held = Vec::new();

    for _ in 0..1_300 {
        let mut stream = a.open(b.id, download(1, 1)).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 0);
        held.push(stream);
    }

    let more = a.mesh.open(b.id, ECHO, Duration::from_millis(200)).await;
    assert_eq!(more.err(), Some(LinkError::TimedOut(b.id)));
}

#[tokio::test]
async fn stream_carries_many_messages() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let mut stream = a.open(b.id, ECHO).await.unwrap();

    for n in 0..100u32 {
        write_message(&mut stream, &n).await.unwrap();
        assert_eq!(read_message::<_, u32>(&mut stream, 100).await.unwrap(), n);
    }
}
