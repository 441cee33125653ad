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

fn by_h2(target: &str) -> http::Request<()> {
    http::Request::builder().uri(format!("https://{}{target}", preview(3000, PUBLIC))).body(()).unwrap()
}

on_both_paths!(a_burst_above_the_limit_waits_its_turn);
async fn a_burst_above_the_limit_waits_its_turn(via: ProxyPath) {
    let world = World::with(via, None, with_connection_limit(4)).await;
    let request = format!("GET / HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", preview(3000, PUBLIC));

    let responses =
        futures_util::future::join_all((0..40).map(|_| raw(world.http, request.as_bytes()))).await;

    assert!(responses.iter().all(|response| response.starts_with("HTTP/1.1 200")), "{responses:?}");
}

on_both_paths!(an_idle_connection_is_closed_for_a_newcomer);
async fn an_idle_connection_is_closed_for_a_newcomer(via: ProxyPath) {
    let world = World::with(via, Some(server()), with_connection_limit(1)).await;
    let host = preview(3000, PUBLIC);

    let mut kept = world.client().await;
    assert_eq!(kept.send(get_from(&host, "/")).await.status, 200);
    let idle_h2 = h2(&world, &host).await;
    kept.closed().await;
    assert_eq!(send_h2(&idle_h2, by_h2("/")).await.0.status, 200);

    assert_eq!(world.send(get_from(&host, "/")).await.status, 200);
}

on_both_paths!(so_is_one_whose_head_never_ends);
async fn so_is_one_whose_head_never_ends(via: ProxyPath) {
    let world = World::with(via, None, with_connection_limit(1)).await;
    let host = preview(3000, PUBLIC);
    let mut slow = TcpStream::connect(world.http).await.unwrap();
    slow.write_all(format!("HEAD / HTTP/1.1\r\nHost: {host}\r\n\r\nGET / HT").as_bytes()).await.unwrap();
    slow.read_u8().await.unwrap();

    assert_eq!(world.send(get_from(&host, "/")).await.status, 200);

    assert!(timeout(TIMEOUT, slow.read_to_end(&mut Vec::new())).await.is_ok());
}

on_both_paths!(without_an_idle_one_the_newcomer_is_told_to_try_again_and_nothing_is_cut);
async fn without_an_idle_one_the_newcomer_is_told_to_try_again_and_nothing_is_cut(via: ProxyPath) {
    let limits = EdgeLimits { queue_timeout: Duration::from_millis(1_500), ..with_connection_limit(2) };
    let world = World::with(via, Some(server()), limits).await;
    let host = preview(3000, PUBLIC);
    let mut busy = world.client().await;
    let busy_h2 = h2(&world, &host).await;

    let newcomers = async {
        world.app.held.notified().await;
        // An HTTP/2 connection is not idle just because one of its requests has completed.
        let (held, _) = busy_h2.clone().send_request(by_h2("/held"), true).unwrap();
        world.app.held.notified().await;
        assert_eq!(send_h2(&busy_h2, by_h2("/")).await.0.status, 200);
        let (plain, (secure, _)) = tokio::join!(world.send(get_from(&host, "/")), async {
            send_h2(&h2(&world, &host).await, by_h2("/")).await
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
    let (first, second) = tokio::join!(busy.send(get_from(&host, "/held")), newcomers);

    assert_eq!((first.status, second.status().as_u16()), (200, 200));
}
