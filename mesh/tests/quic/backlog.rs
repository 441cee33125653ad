//! Tests for sandbox streams with stalled readers.

use std::time::Duration;

use atoll_mesh::dial::ByteStream;
use atoll_mesh::endpoint::MeshConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::world::*;

/// Larger than a stream's receive window.
const LARGE: u64 = 3 << 20;
const SMALL: u64 = 50_000;
const PATIENCE: Duration = Duration::from_secs(60);

fn bearing(world: &World, streams_behind_max: usize) -> Node {
    world.node_at(world.identity(), "127.0.0.1:0".parse().unwrap(), |config| MeshConfig {
        streams_behind_max,
        ..config
    })
}

/// Returns whether the stream delivers all `bytes`. A truncated stream must end with an error.
async fn is_whole(stream: &mut ByteStream, bytes: u64) -> bool {
    let mut read = Vec::new();
    let is_whole = stream.read_to_end(&mut read).await.is_ok();
    assert!(!is_whole || read == pattern(bytes), "{} bytes, and no error", read.len());
    is_whole
}

#[tokio::test]
async fn the_sandbox_with_most_unread_downloads_loses_some_and_its_neighbours_none() {
    let world = World::new();
    let (a, b) = (bearing(&world, 4), world.node());
    let mut neighbour = a.open(b.id, download(1, LARGE)).await.unwrap();
    let (mut small, mut large) = (Vec::new(), Vec::new());
    for _ in 0..8 {
        small.push(a.open(b.id, download(2, SMALL)).await.unwrap());
        large.push(a.open(b.id, download(3, LARGE)).await.unwrap());
    }

    let cut = async {
        while b.handler.told.lock().unwrap().len() < 5 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, cut).await.expect("five streams are aborted");

    assert!(is_whole(&mut neighbour, LARGE).await);
    for stream in &mut small {
        assert!(is_whole(stream, SMALL).await);
    }
    let mut whole = 0;
    for stream in &mut large {
        whole += usize::from(is_whole(stream, LARGE).await);
    }
    assert_eq!(whole, 3);
}

#[tokio::test]
async fn uploads_that_nobody_reads_are_cut_as_well() {
    let world = World::new();
    let (a, b) = (world.node(), bearing(&world, 2));
    let upload = async || a.open(b.id, never_reads()).await.unwrap().write_all(&pattern(LARGE)).await;

    let first = tokio::select! {
        ended = upload() => ended,
        ended = upload() => ended,
        ended = upload() => ended,
        () = sleep(PATIENCE) => panic!("no stream was aborted"),
    };

    assert_eq!(first.unwrap_err().kind(), std::io::ErrorKind::BrokenPipe);
}
