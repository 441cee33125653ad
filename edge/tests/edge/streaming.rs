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

on_both_paths!(an_event_arrives_while_the_answer_is_open);
async fn an_event_arrives_while_the_answer_is_open(via: ProxyPath) {
    let world = World::new(via).await;
    let mut client = world.client().await;

    let mut response = client.open(get_from(&preview(3000, PUBLIC), "/sse"), Bytes::new()).await;
    let first = tokio::time::timeout(TIMEOUT, response.body_mut().frame()).await.unwrap().unwrap().unwrap();
    world.app.release.notify_one();
    let second = tokio::time::timeout(TIMEOUT, response.body_mut().frame()).await.unwrap().unwrap().unwrap();

    assert_eq!(first.into_data().unwrap(), "data: first\n\n");
    assert_eq!(second.into_data().unwrap(), "data: second\n\n");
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

on_both_paths!(a_client_that_does_not_read_stops_the_program_that_sends);
async fn a_client_that_does_not_read_stops_the_program_that_sends(via: ProxyPath) {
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

on_both_paths!(a_chunked_upload_arrives_whole);
async fn a_chunked_upload_arrives_whole(via: ProxyPath) {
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

on_both_paths!(a_client_that_waits_for_100_continue_gets_it);
async fn a_client_that_waits_for_100_continue_gets_it(via: ProxyPath) {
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

on_both_paths!(web_sockets_pass_on_previews_and_the_toolbox);
async fn web_sockets_pass_on_previews_and_the_toolbox(via: ProxyPath) {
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

on_both_paths!(a_frame_that_comes_with_the_upgrade_arrives_and_the_clients_end_closes_the_socket);
async fn a_frame_that_comes_with_the_upgrade_arrives_and_the_clients_end_closes_the_socket(via: ProxyPath) {
    let world = World::new(via).await;
    let mut tcp = TcpStream::connect(world.http).await.unwrap();
    let head = upgrade_of(&preview(3000, PUBLIC), "/ws");
    let (masked, echoed) = (b"\x81\x82\0\0\0\0hi", b"\r\n\r\n\x81\x02hi");

    tcp.write_all(&[head.as_bytes(), masked].concat()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(echoed) {
        assert!(tokio::time::timeout(TIMEOUT, tcp.read_buf(&mut response)).await.unwrap().unwrap() > 0);
    }
    tcp.shutdown().await.unwrap();

    assert!(response.starts_with(b"HTTP/1.1 101"));
    let access = &world.accesses.all(1).await[0];
    assert_eq!((access.status, access.sent_bytes), (Some(101), 4));
}

on_both_paths!(what_follows_an_upgrade_that_was_not_accepted_is_no_request);
async fn what_follows_an_upgrade_that_was_not_accepted_is_no_request(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);
    let both = upgrade_of(&host, "/first") + &format!("GET /second HTTP/1.1\r\nHost: {host}\r\n\r\n");

    let response = raw(world.http, both.as_bytes()).await;

    assert!(response.starts_with("HTTP/1.1 200") && response.contains("/first"), "{response}");
    assert!(!response.contains("/second"), "{response}");
}

fn upgrade_of(host: &str, path: &str) -> String {
    format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
}

on_both_paths!(two_thousand_upgrades_all_hold);
/// Regression test for cloudflare/pingora#946: an immediate 101 response occasionally lost its tunnel.
async fn two_thousand_upgrades_all_hold(via: ProxyPath) {
    const UPGRADES: usize = 2_000;
    const AT_ONCE: usize = 20;
    let world = std::sync::Arc::new(World::new(via).await);
    let mut workers = JoinSet::new();
    for worker in 0..AT_ONCE {
        let world = world.clone();
        // Toolbox upgrades take the Pingora path.
        let (host, path) = match worker % 2 {
            0 => (preview(3000, PUBLIC), "/ws".to_owned()),
            _ => ("localhost".to_owned(), format!("/toolbox/{}/ws", sandbox_id(PRIVATE))),
        };
        workers.spawn(async move {
            for n in 0..UPGRADES / AT_ONCE {
                let mut socket = web_socket(&world, &host, &path).await;
                echo(&mut socket, Message::text(n.to_string())).await;
            }
        });
    }

    let all = tokio::time::timeout(Duration::from_secs(60), workers.join_all()).await;

    assert!(all.is_ok(), "2,000 upgrades within a minute");
}

on_both_paths!(two_hundred_requests_at_once_all_succeed);
async fn two_hundred_requests_at_once_all_succeed(via: ProxyPath) {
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

on_both_paths!(a_head_request_has_no_body_and_the_connection_goes_on);
async fn a_head_request_has_no_body_and_the_connection_goes_on(via: ProxyPath) {
    let world = World::new(via).await;
    let mut client = world.client().await;

    let head = client.send(get_from(&preview(3000, PUBLIC), "/").method("HEAD")).await;
    let next = client.send(get_from(&preview(3000, PUBLIC), "/next")).await;

    assert_eq!((head.status, head.body.len()), (200, 0));
    assert_eq!(next.json()["target"], "/next");
}
