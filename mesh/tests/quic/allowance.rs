//! Tests that the stream limit adapts to the peer's usage.

use std::time::Duration;

use atoll_mesh::stream::write_header;
use futures_util::FutureExt;
use tokio::io::AsyncReadExt;
use tokio::time::sleep;

use crate::world::*;

/// Enough streams to shrink the initial limit to the minimum and use up the credit already granted.
const CALM_STREAMS: usize = 1_200;
const CALM_PAUSE: Duration = Duration::from_millis(3);

/// Returns how many streams a peer can open without blocking after a period of sequential use.
async fn left_after_a_calm(can_ask: bool) -> usize {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let connection = a.raw(&b, b"atoll-bulk/1").await;
    if can_ask {
        drop(connection.open_uni().await.unwrap());
    }
    for _ in 0..CALM_STREAMS {
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        write_header(&mut send, &ECHO).await.unwrap();
        send.finish().unwrap();
        recv.read_to_end(0).await.unwrap();
        sleep(CALM_PAUSE).await;
    }
    let opened: Vec<_> = std::iter::from_fn(|| connection.open_bi().now_or_never()?.ok()).collect();
    opened.len()
}

#[tokio::test]
async fn a_calm_peer_is_allowed_few_streams_unless_it_cannot_ask_for_more() {
    let (of_today, of_earlier_release) = tokio::join!(left_after_a_calm(true), left_after_a_calm(false));

    assert!((1..=32).contains(&of_today), "{of_today}");
    assert!(of_earlier_release > CALM_STREAMS, "{of_earlier_release}");
}

#[tokio::test]
async fn a_peer_gets_more_streams_after_a_calm_also_if_it_keeps_many_that_were_answered() {
    let world = World::new();
    let (a, b) = (world.node(), world.node());
    let answered = async || {
        let mut stream = a.open(b.id, download(1, 1)).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 0);
        stream
    };
    let mut kept = Vec::new();
    for _ in 0..300 {
        kept.push(answered().await);
    }
    for _ in 0..CALM_STREAMS {
        answered().await.read_to_end(&mut Vec::new()).await.unwrap();
        sleep(CALM_PAUSE).await;
    }

    let burst = futures_util::future::join_all((0..1_000).map(|_| a.open(b.id, download(1, 1)))).await;

    assert_eq!(burst.iter().filter(|opened| opened.is_ok()).count(), 1_000);
}
