//! Reuse, retry and closing of upstream connections.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::world::*;

async fn connections_after(via: ProxyPath, methods: &[&str]) -> usize {
    for _ in 0..20 {
        let world = World::new(via).await;
        let mut client = world.client().await;
        let started = Instant::now();
        for method in methods {
            let response = client.send(get_from(&preview(3000, PUBLIC), "/").method(*method)).await;
            assert_eq!(response.status, 200);
        }
        // If the machine stalled, pooled connections may have timed out, so retry.
        if started.elapsed() < Duration::from_secs(1) {
            return world.app.connections.load(Ordering::SeqCst);
        }
    }
    panic!("a few requests take longer than a second each time");
}

on_both_paths!(non_retryable_requests_bypass_pool);
async fn non_retryable_requests_bypass_pool(via: ProxyPath) {
    let safe = connections_after(via, &["GET", "GET", "HEAD", "GET"]).await;
    let mixed = connections_after(via, &["GET", "POST", "DELETE", "GET"]).await;

    match via {
        ProxyPath::Fast => assert_eq!((safe, mixed), (1, 3)),
        ProxyPath::Pingora => assert_eq!((safe, mixed), (4, 4), "only the fast path pools connections"),
    }
}

/// Starts a server that responds to the first request on each connection. On the second, it closes the
/// connection or hangs like a paused sandbox.
async fn single_response_server(hangs_up: bool) -> std::net::SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut tcp, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                let mut head = [0; 4096];
                let _ = tcp.read(&mut head).await;
                let _ = tcp.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await;
                let _ = tcp.read(&mut head).await;
                if !hangs_up {
                    let _ = tcp.read(&mut head).await;
                }
            });
        }
    });
    address
}

on_both_paths!(request_is_retried_when_pooled_connection_closes);
async fn request_is_retried_when_pooled_connection_closes(via: ProxyPath) {
    let world = World::new(via).await;
    world.dial.set(PUBLIC, 3000, Ok(single_response_server(true).await));
    let mut client = world.client().await;

    for _ in 0..20 {
        let response = client.send(get_from(&preview(3000, PUBLIC), "/")).await;
        assert_eq!((response.status, &response.body[..]), (200, &b"ok"[..]));
    }
}

on_both_paths!(request_is_retried_when_sandbox_pauses);
async fn request_is_retried_when_sandbox_pauses(via: ProxyPath) {
    let world = World::new(via).await;
    world.dial.set(PUBLIC, 3000, Ok(single_response_server(false).await));
    let mut client = world.client().await;
    assert_eq!(client.send(get_from(&preview(3000, PUBLIC), "/")).await.status, 200);

    let pauses = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        world.directory.paused.store(true, Ordering::SeqCst);
    };
    let (response, ()) = tokio::join!(client.send(get_from(&preview(3000, PUBLIC), "/")), pauses);

    assert_eq!((response.status, &response.body[..]), (200, &b"ok"[..]));
}

on_both_paths!(pipelined_responses_keep_order_across_paths);
async fn pipelined_responses_keep_order_across_paths(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);
    let request = |method: &str, target: &str, more: &str| {
        format!("{method} {target} HTTP/1.1\r\nHost: {host}\r\n{more}\r\n")
    };
    let requests = [
        request("GET", "/1", ""),
        request("POST", "/2", "Content-Length: 3\r\n") + "abc",
        request("GET", "/3", ""),
        request("DELETE", "/4", ""),
        request("POST", "/5", "Transfer-Encoding: chunked\r\n") + "3\r\nabc\r\n0\r\n\r\n",
        request("GET", "/6", "Connection: close\r\n"),
    ];

    let responses = raw(world.http, requests.concat().as_bytes()).await;

    let targets: Vec<_> =
        responses.split(r#""target":""#).skip(1).map(|rest| rest.split('"').next().unwrap()).collect();
    assert_eq!(targets, ["/1", "/2", "/3", "/4", "/5", "/6"], "{responses}");
}

on_both_paths!(client_disconnect_closes_upstream);
async fn client_disconnect_closes_upstream(via: ProxyPath) {
    let world = World::new(via).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    world.dial.set(PUBLIC, 3000, Ok(listener.local_addr().unwrap()));
    let request = format!("GET / HTTP/1.1\r\nHost: {}\r\n\r\n", preview(3000, PUBLIC));
    let partial: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nx";

    for response in [&b""[..], partial] {
        let mut client = TcpStream::connect(world.http).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        let (mut server, _) = tokio::time::timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
        let mut head = [0; 4096];
        assert!(server.read(&mut head).await.unwrap() > 0);
        server.write_all(response).await.unwrap();
        if !response.is_empty() {
            client.read_exact(&mut [0; 20]).await.unwrap();
        }
        drop(client);

        let ended = tokio::time::timeout(TIMEOUT, server.read(&mut head))
            .await
            .expect("the upstream connection is closed");
        assert!(matches!(ended, Ok(0) | Err(_)));
    }
}

on_both_paths!(early_response_reaches_a_client_that_sends_its_whole_body_first);
async fn early_response_reaches_a_client_that_sends_its_whole_body_first(via: ProxyPath) {
    let world = World::new(via).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    world.dial.set(PUBLIC, 3000, Ok(listener.local_addr().unwrap()));
    tokio::spawn(async move {
        let (mut tcp, _) = listener.accept().await.unwrap();
        tcp.read_u8().await.unwrap();
        tcp.write_all(b"HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\n\r\nno").await.unwrap();
    });
    // Larger than the socket buffers.
    let (host, body) = (preview(3000, PUBLIC), "x".repeat(20 << 20));
    let request = format!("POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n{body}", body.len());

    let response = raw(world.http, request.as_bytes()).await;

    assert!(response.starts_with("HTTP/1.1 413") && response.ends_with("no"), "{response}");
}

on_both_paths!(truncated_response_is_an_error_for_client);
async fn truncated_response_is_an_error_for_client(via: ProxyPath) {
    let world = World::new(via).await;
    for bytes in [
        &b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nonly this"[..],
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n9\r\nonly this\r\n",
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        world.dial.set(PUBLIC, 3000, Ok(listener.local_addr().unwrap()));
        tokio::spawn(async move {
            let (mut tcp, _) = listener.accept().await.unwrap();
            let _ = tcp.read(&mut [0; 4096]).await;
            tcp.write_all(bytes).await.unwrap();
        });
        let request =
            get_from(&preview(3000, PUBLIC), "/").body(http_body_util::Full::new(Bytes::new())).unwrap();
        let tcp = hyper_util::rt::TokioIo::new(TcpStream::connect(world.http).await.unwrap());
        let (mut sender, connection) = hyper::client::conn::http1::handshake(tcp).await.unwrap();
        tokio::spawn(connection);

        let response = sender.send_request(request).await.unwrap();
        assert_eq!(response.status(), 200);
        let body = http_body_util::BodyExt::collect(response.into_body()).await;

        assert!(body.is_err(), "a truncated body must not look complete");
    }
}
