//! Tests that the stream limit adapts to the peer's usage.

use std::time::Duration;

use atoll_mesh::stream::write_header;
use futures_util::FutureExt;
use tokio::io::AsyncReadExt;
use tokio::time::sleep;

use crate::world::*;

/// Enough streams to shrink the initial limit to the minimum and use up the credit already granted.
const LOW_LOAD_STREAMS: usize = 1_200;
const LOW_LOAD_PAUSE: Duration = Duration::from_millis(3);

#[tokio::test]
async fn limit_shrinks_after_sequential_use() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let connection = a.raw(&b, b"atoll-bulk/1").await;
    drop(connection.open_uni().await.unwrap());
    for _ in 0..LOW_LOAD_STREAMS {
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        write_header(&mut send, &ECHO).await.unwrap();
        send.finish().unwrap();
        recv.read_to_end(0).await.unwrap();
        sleep(LOW_LOAD_PAUSE).await;
    }
    let opened: Vec<_> = std::iter::from_fn(|| connection.open_bi().now_or_never()?.ok()).collect();

    assert!((1..=32).contains(&opened.len()), "{}", opened.len());
}

#[tokio::test]
async fn limit_grows_for_burst_while_peer_holds_streams() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let open_and_read = async || {
        let mut stream = a.open(b.id, download(1, 1)).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 0);
        stream
    };
    let mut held = Vec::new();
    for _ in 0..300 {
        held.push(open_and_read().await);
    }
    for _ in 0..LOW_LOAD_STREAMS {
        open_and_read().await.read_to_end(&mut Vec::new()).await.unwrap();
        sleep(LOW_LOAD_PAUSE).await;
    }

    let burst = futures_util::future::join_all((0..1_000).map(|_| a.open(b.id, download(1, 1)))).await;

    assert_eq!(burst.iter().filter(|opened| opened.is_ok()).count(), 1_000);
}
