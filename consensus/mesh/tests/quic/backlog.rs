//! Tests for sandbox streams with stalled readers.

use std::time::Duration;

use atoll_mesh::dial::ByteStream;
use atoll_mesh::endpoint::MeshConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::world::*;

/// Larger than a stream's receive window.
const LARGE: u64 = 4 << 20;
const SMALL: u64 = 50_000;
const ABORT_TIMEOUT: Duration = Duration::from_secs(60);

fn node_with_backlog_limit(world: &World, backlogged_streams_max: usize) -> Node {
    world.node_at(world.identity(), "127.0.0.1:0".parse().unwrap(), |config| MeshConfig {
        backlogged_streams_max,
        ..config
    })
}

/// Returns whether the stream delivers all `bytes`. A truncated stream must end with an error.
async fn is_complete(stream: &mut ByteStream, bytes: u64) -> bool {
    let mut read = Vec::new();
    let is_complete = stream.read_to_end(&mut read).await.is_ok();
    assert!(!is_complete || read == pattern(bytes), "{} bytes, and no error", read.len());
    is_complete
}

#[tokio::test]
async fn only_most_backlogged_sandbox_loses_streams() {
    let world = World::new();
    let (a, b) = (node_with_backlog_limit(&world, 4), world.node());
    let mut neighbour = a.open(b.id, download(1, LARGE)).await.unwrap();
    let (mut small, mut large) = (Vec::new(), Vec::new());
    for _ in 0..8 {
        small.push(a.open(b.id, download(2, SMALL)).await.unwrap());
        large.push(a.open(b.id, download(3, LARGE)).await.unwrap());
    }

    let aborted = async {
        while b.handler.recorded.lock().len() < 5 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(ABORT_TIMEOUT, aborted).await.expect("five streams are aborted");

    assert!(is_complete(&mut neighbour, LARGE).await);
    for stream in &mut small {
        assert!(is_complete(stream, SMALL).await);
    }
    let mut complete = 0;
    for stream in &mut large {
        complete += usize::from(is_complete(stream, LARGE).await);
    }
    assert_eq!(complete, 3);
}

#[tokio::test]
async fn unread_uploads_are_aborted() {
    let world = World::new();
    let (a, b) = (world.node(), node_with_backlog_limit(&world, 2));
    let upload = async || a.open(b.id, never_reads()).await.unwrap().write_all(&pattern(LARGE)).await;

    let first = tokio::select! {
        ended = upload() => ended,
        ended = upload() => ended,
        ended = upload() => ended,
        () = sleep(ABORT_TIMEOUT) => panic!("no stream was aborted"),
    };

    assert_eq!(first.unwrap_err().kind(), std::io::ErrorKind::BrokenPipe);
}
