//! Behaviour at the connection limit.

use std::time::Duration;

use atoll_edge::EdgeLimits;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::tls::{h2, send_h2, server};
use crate::world::*;

/// Returns limits with a queue timeout so long that no connection is rejected.
pub fn with_connection_limit(connections_max: usize) -> EdgeLimits {
    EdgeLimits { connections_max, queue_timeout: TIMEOUT, ..EdgeLimits::default() }
}

fn h2_request(target: &str) -> http::Request<()> {
    http::Request::builder().uri(format!("https://{}{target}", preview(3000, PUBLIC))).body(()).unwrap()
}

on_both_paths!(burst_above_limit_is_queued);
async fn burst_above_limit_is_queued(via: ProxyPath) {
    let world = World::with(via, None, with_connection_limit(4)).await;
    let request = format!("GET / HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", preview(3000, PUBLIC));

    let responses =
        futures_util::future::join_all((0..40).map(|_| raw(world.http, request.as_bytes()))).await;

    assert!(responses.iter().all(|response| response.starts_with("HTTP/1.1 200")), "{responses:?}");
}

on_both_paths!(idle_connection_is_evicted);
async fn idle_connection_is_evicted(via: ProxyPath) {
    let world = World::with(via, Some(server()), with_connection_limit(1)).await;
    let host = preview(3000, PUBLIC);

    let mut idle = world.client().await;
    assert_eq!(idle.send(get_from(&host, "/")).await.status, 200);
    let idle_h2 = h2(&world, &host).await;
    idle.closed().await;
    assert_eq!(send_h2(&idle_h2, h2_request("/")).await.0.status, 200);

    assert_eq!(world.send(get_from(&host, "/")).await.status, 200);
}

on_both_paths!(connection_with_incomplete_head_is_evicted);
async fn connection_with_incomplete_head_is_evicted(via: ProxyPath) {
    let world = World::with(via, None, with_connection_limit(1)).await;
    let host = preview(3000, PUBLIC);
    let mut slow = TcpStream::connect(world.http).await.unwrap();
    slow.write_all(format!("HEAD / HTTP/1.1\r\nHost: {host}\r\n\r\nGET / HT").as_bytes()).await.unwrap();
    slow.read_u8().await.unwrap();

    assert_eq!(world.send(get_from(&host, "/")).await.status, 200);

    assert!(timeout(TIMEOUT, slow.read_to_end(&mut Vec::new())).await.is_ok());
}

on_both_paths!(new_connection_gets_503_when_none_is_idle);
async fn new_connection_gets_503_when_none_is_idle(via: ProxyPath) {
    let limits = EdgeLimits { queue_timeout: Duration::from_millis(1_500), ..with_connection_limit(2) };
    let world = World::with(via, Some(server()), limits).await;
    let host = preview(3000, PUBLIC);
    let mut busy = world.client().await;
    let busy_h2 = h2(&world, &host).await;

    let new_clients = async {
        world.app.held.notified().await;
        // An HTTP/2 connection is not idle just because one of its requests has completed.
        let (held, _) = busy_h2.clone().send_request(h2_request("/held"), true).unwrap();
        world.app.held.notified().await;
        assert_eq!(send_h2(&busy_h2, h2_request("/")).await.0.status, 200);
        let (plain, (secure, _)) = tokio::join!(world.send(get_from(&host, "/")), async {
            send_h2(&h2(&world, &host).await, h2_request("/")).await
        });
        assert_eq!((plain.status, plain.header("retry-after")), (503, Some("1")));
        assert_eq!(
            (plain.header("connection"), &plain.json()["code"]),
            (Some("close"), &"OVERLOADED".into())
        );
        assert_eq!((secure.status.as_u16(), secure.headers.contains_key("retry-after")), (503, true));
        world.app.release.notify_waiters();
        held.await.unwrap()
    };
    let (first, second) = tokio::join!(busy.send(get_from(&host, "/held")), new_clients);

    assert_eq!((first.status, second.status().as_u16()), (200, 200));
}
