//! Streaming in both directions, backpressure and WebSockets.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use http_body_util::BodyExt;
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::world::*;

const MIB: usize = 1024 * 1024;

async fn web_socket(world: &World, host: &str, path: &str) -> WebSocketStream<TcpStream> {
    let mut request = format!("ws://{host}{path}").into_client_request().unwrap();
    request.headers_mut().insert("authorization", bearer(&key_of(1)).parse().unwrap());
    let tcp = TcpStream::connect(world.http).await.unwrap();
    tcp.set_nodelay(true).unwrap();
    let upgraded = tokio::time::timeout(TIMEOUT, tokio_tungstenite::client_async(request, tcp)).await;
    upgraded.expect("a response to the upgrade").expect("the upgrade succeeds").0
}

async fn echo(socket: &mut WebSocketStream<TcpStream>, message: Message) {
    socket.send(message.clone()).await.unwrap();
    let response = tokio::time::timeout(TIMEOUT, socket.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(response, message);
}

on_both_paths!(server_sent_events_are_not_buffered);
async fn server_sent_events_are_not_buffered(via: ProxyPath) {
    let world = World::new(via).await;
    let mut client = world.client().await;

    let mut response = client.open(get_from(&preview(3000, PUBLIC), "/sse"), Bytes::new()).await;
    let first = tokio::time::timeout(TIMEOUT, response.body_mut().frame()).await.unwrap().unwrap().unwrap();
    world.app.release.notify_one();
    let second = tokio::time::timeout(TIMEOUT, response.body_mut().frame()).await.unwrap().unwrap().unwrap();

    assert_eq!(first.into_data().unwrap(), "data: first\n\n");
    assert_eq!(second.into_data().unwrap(), "data: second\n\n");
}

on_both_paths!(anonymous_stream_closes_when_the_sandbox_becomes_private);
async fn anonymous_stream_closes_when_the_sandbox_becomes_private(via: ProxyPath) {
    let world = World::new(via).await;
    let (host, mut client) = (preview(3000, PUBLIC), world.client().await);
    let mut with_key = web_socket(&world, &host, "/ws").await;
    let mut response = client.open(get_from(&host, "/sse"), Bytes::new()).await;
    tokio::time::timeout(TIMEOUT, response.body_mut().frame()).await.unwrap().unwrap().unwrap();

    world.directory.all_private.store(true, std::sync::atomic::Ordering::SeqCst);

    let next = tokio::time::timeout(TIMEOUT, response.body_mut().frame()).await.expect("the stream closes");
    assert!(matches!(next, Some(Err(_))), "{next:?}");
    echo(&mut with_key, Message::text("still open")).await;
}

on_both_paths!(large_bodies_pass_both_ways_unchanged);
async fn large_bodies_pass_both_ways_unchanged(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);
    let body: Bytes = (0..253).collect::<Vec<u8>>().repeat(64 * MIB / 253 + 1).into();
    let digest = Sha256::digest(&body);

    let uploaded =
        world.client().await.send_body(get_from(&host, "/upload").method("POST"), body.clone()).await;
    let downloaded = world.send(get_from(&host, &format!("/download/{}", 64 * MIB))).await;

    assert_eq!(uploaded.body, format!("{} {}", body.len(), hex::encode(digest)));
    assert_eq!(downloaded.body.len(), 64 * MIB);
    assert!(downloaded.body.chunks(64 * 1024).enumerate().all(|(i, chunk)| chunk[0] == (i % 251) as u8));
}

on_both_paths!(slow_client_applies_backpressure);
async fn slow_client_applies_backpressure(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);
    let mut client = world.client().await;

    let unread = client.open(get_from(&host, "/flood"), Bytes::new()).await;
    // This takes long enough for an edge without backpressure to buffer far more than the limit below.
    let mut other = world.client().await;
    for _ in 0..300 {
        assert_eq!(other.send(get_from(&host, "/")).await.status, 200);
    }

    let bytes = world.app.flooded_bytes.load(Ordering::SeqCst);
    assert!(bytes < 64 * MIB, "{bytes} bytes were read from the upstream");
    drop(unread);
}

on_both_paths!(chunked_upload_is_forwarded);
async fn chunked_upload_is_forwarded(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);
    let mut tcp = TcpStream::connect(world.http).await.unwrap();

    let head = format!(
        "POST /upload HTTP/1.1\r\nHost: {host}\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
    );
    tcp.write_all(head.as_bytes()).await.unwrap();
    for _ in 0..100 {
        tcp.write_all(b"3\r\nabc\r\n").await.unwrap();
    }
    tcp.write_all(b"0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    tokio::time::timeout(TIMEOUT, tcp.read_to_string(&mut response)).await.unwrap().unwrap();

    assert!(response.starts_with("HTTP/1.1 200") && response.contains("300 "), "{response}");
}

on_both_paths!(expect_100_continue_is_supported);
async fn expect_100_continue_is_supported(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);
    let mut tcp = TcpStream::connect(world.http).await.unwrap();
    let head = format!(
        "POST /upload HTTP/1.1\r\nHost: {host}\r\nContent-Length: 3\r\nExpect: 100-continue\r\nConnection: close\r\n\r\n"
    );

    tcp.write_all(head.as_bytes()).await.unwrap();
    let mut first = [0; 12];
    tokio::time::timeout(TIMEOUT, tcp.read_exact(&mut first)).await.unwrap().unwrap();
    tcp.write_all(b"abc").await.unwrap();
    let mut rest = String::new();
    tokio::time::timeout(TIMEOUT, tcp.read_to_string(&mut rest)).await.unwrap().unwrap();

    assert_eq!(&first, b"HTTP/1.1 100");
    assert!(rest.contains("HTTP/1.1 200"), "{rest}");
}

on_both_paths!(web_sockets_work_for_previews_and_toolbox);
async fn web_sockets_work_for_previews_and_toolbox(via: ProxyPath) {
    let world = World::new(via).await;
    let toolbox = format!("/toolbox/{}/ws", sandbox_id(PRIVATE));
    for (host, path) in [(preview(3000, PRIVATE), "/ws"), ("localhost".to_owned(), toolbox.as_str())] {
        let mut socket = web_socket(&world, &host, path).await;

        echo(&mut socket, Message::text("hello")).await;
        echo(&mut socket, Message::binary(vec![7; 300_000])).await;
        socket.send(Message::text("authorization?")).await.unwrap();
        assert_eq!(socket.next().await.unwrap().unwrap(), Message::text("false"), "{host}");
    }
}

on_both_paths!(early_frame_is_forwarded_and_eof_closes_tunnel);
async fn early_frame_is_forwarded_and_eof_closes_tunnel(via: ProxyPath) {
    let world = World::new(via).await;
    let mut tcp = TcpStream::connect(world.http).await.unwrap();
    let head = upgrade_request(&preview(3000, PUBLIC), "/ws");
    let (masked, echoed) = (b"\x81\x82\0\0\0\0hi", b"\r\n\r\n\x81\x02hi");

    tcp.write_all(&[head.as_bytes(), masked].concat()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(echoed) {
        assert!(tokio::time::timeout(TIMEOUT, tcp.read_buf(&mut response)).await.unwrap().unwrap() > 0);
    }
    tcp.shutdown().await.unwrap();

    assert!(response.starts_with(b"HTTP/1.1 101"));
    let access = &world.access_log.wait_for(1).await[0];
    assert_eq!((access.status, access.sent_bytes), (Some(101), 4));
}

on_both_paths!(data_after_declined_upgrade_is_not_a_request);
async fn data_after_declined_upgrade_is_not_a_request(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);
    let both = upgrade_request(&host, "/first") + &format!("GET /second HTTP/1.1\r\nHost: {host}\r\n\r\n");

    let response = raw(world.http, both.as_bytes()).await;

    assert!(response.starts_with("HTTP/1.1 200") && response.contains("/first"), "{response}");
    assert!(!response.contains("/second"), "{response}");
}

fn upgrade_request(host: &str, path: &str) -> String {
    format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
}

on_both_paths!(rapid_upgrades_keep_their_tunnels);
/// Regression test for cloudflare/pingora#946: an immediate 101 response occasionally lost its tunnel.
async fn rapid_upgrades_keep_their_tunnels(via: ProxyPath) {
    const UPGRADES: usize = 2_000;
    const CONCURRENCY: usize = 20;
    let world = std::sync::Arc::new(World::new(via).await);
    let mut workers = JoinSet::new();
    for worker in 0..CONCURRENCY {
        let world = world.clone();
        // Toolbox upgrades take the Pingora path.
        let (host, path) = match worker % 2 {
            0 => (preview(3000, PUBLIC), "/ws".to_owned()),
            _ => ("localhost".to_owned(), format!("/toolbox/{}/ws", sandbox_id(PRIVATE))),
        };
        workers.spawn(async move {
            for n in 0..UPGRADES / CONCURRENCY {
                let mut socket = web_socket(&world, &host, &path).await;
                echo(&mut socket, Message::text(n.to_string())).await;
            }
        });
    }

    let all = tokio::time::timeout(Duration::from_secs(60), workers.join_all()).await;

    assert!(all.is_ok(), "2,000 upgrades within a minute");
}

on_both_paths!(concurrent_requests_succeed);
async fn concurrent_requests_succeed(via: ProxyPath) {
    let world = std::sync::Arc::new(World::new(via).await);
    let mut requests = JoinSet::new();
    for n in 0..200u8 {
        let world = world.clone();
        requests.spawn(async move {
            let target = format!("/{n}");
            let response = world.send(get_from(&preview(3000, 2 + n % 10), &target)).await;
            assert_eq!((response.status, response.json()["target"].as_str()), (200, Some(target.as_str())));
        });
    }

    requests.join_all().await;
}

on_both_paths!(connection_is_reusable_after_head_request);
async fn connection_is_reusable_after_head_request(via: ProxyPath) {
    let world = World::new(via).await;
    let mut client = world.client().await;

    let head = client.send(get_from(&preview(3000, PUBLIC), "/").method("HEAD")).await;
    let next = client.send(get_from(&preview(3000, PUBLIC), "/next")).await;

    assert_eq!((head.status, head.body.len()), (200, 0));
    assert_eq!(next.json()["target"], "/next");
}
