//! Malformed, ambiguous and slow requests are rejected, and the edge keeps serving other clients.

use std::time::Duration;

use atoll_edge::EdgeLimits;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::connection_limit::with_connection_limit;
use crate::world::*;

fn status(response: &str) -> &str {
    response.split(' ').nth(1).unwrap_or("no response")
}

on_both_paths!(ambiguous_heads_are_rejected);
async fn ambiguous_heads_are_rejected(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);
    let long = "a".repeat(300);
    let cases = [
        ("no host", "GET / HTTP/1.1\r\n\r\n".to_owned(), "400"),
        ("no host in 1.0", "GET / HTTP/1.0\r\n\r\n".to_owned(), "400"),
        ("two hosts", format!("GET / HTTP/1.1\r\nHost: {host}\r\nHost: {host}\r\n\r\n"), "400"),
        ("long host", format!("GET / HTTP/1.1\r\nHost: {long}\r\n\r\n"), "400"),
        ("host with path", format!("GET / HTTP/1.1\r\nHost: {host}/x\r\n\r\n"), "400"),
        ("host with user", format!("GET / HTTP/1.1\r\nHost: a@{host}\r\n\r\n"), "400"),
        ("host with space", format!("GET / HTTP/1.1\r\nHost: a {host}\r\n\r\n"), "400"),
        ("empty host", "GET / HTTP/1.1\r\nHost:\r\n\r\n".to_owned(), "400"),
        ("latin-1 host", "GET / HTTP/1.1\r\nHost: h\u{e9}\r\n\r\n".to_owned(), "400"),
        ("other authority", format!("GET http://evil/ HTTP/1.1\r\nHost: {host}\r\n\r\n"), "400"),
        ("asterisk", format!("OPTIONS * HTTP/1.1\r\nHost: {host}\r\n\r\n"), "400"),
        (
            "both lengths",
            format!(
                "POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
            ),
            "400",
        ),
        (
            "both lengths, the other way round",
            format!(
                "POST / HTTP/1.1\r\nHost: {host}\r\ntransfer-encoding: chunked\r\ncontent-length: 4\r\n\r\n0\r\n\r\n"
            ),
            "400",
        ),
        (
            "two lengths",
            format!("POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: 1\r\nContent-Length: 1\r\n\r\nx"),
            "400",
        ),
        ("signed length", format!("POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: +1\r\n\r\nx"), "400"),
        (
            "odd coding",
            format!("POST / HTTP/1.1\r\nHost: {host}\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n"),
            "400",
        ),
        ("space before colon", format!("GET / HTTP/1.1\r\nHost : {host}\r\n\r\n"), "400"),
        ("folded", format!("GET / HTTP/1.1\r\nHost: {host}\r\nX: a\r\n b\r\n\r\n"), "400"),
        ("connect", "CONNECT a:80 HTTP/1.1\r\nHost: a:80\r\n\r\n".to_owned(), "405"),
        ("trace", format!("TRACE / HTTP/1.1\r\nHost: {host}\r\n\r\n"), "405"),
        ("long target", format!("GET /{} HTTP/1.1\r\nHost: {host}\r\n\r\n", "a".repeat(20_000)), "414"),
        ("many headers", format!("GET / HTTP/1.1\r\nHost: {host}\r\n{}\r\n", "X: y\r\n".repeat(200)), "431"),
        (
            "absurdly many headers",
            format!("GET / HTTP/1.1\r\nHost: {host}\r\n{}\r\n", "X: y\r\n".repeat(400)),
            "400",
        ),
        ("big header", format!("GET / HTTP/1.1\r\nHost: {host}\r\nX: {}\r\n\r\n", "y".repeat(70_000)), "431"),
        ("not http", "hello\r\n\r\n".to_owned(), "400"),
    ];
    for (case, request, expected) in cases {
        // Add `Connection: close`, because the edge keeps the connection open after some of these errors.
        let request = request.replacen("\r\n\r\n", "\r\nConnection: close\r\n\r\n", 1);

        let response = raw(world.http, request.as_bytes()).await;

        assert_eq!(status(&response), expected, "{case}: {response}");
    }
    assert!(world.dial.dialed.lock().is_empty(), "a rejected request reached a sandbox");
    assert_eq!(world.send(get_from(&host, "/")).await.status, 200);
}

on_both_paths!(an_absolute_target_is_forwarded_as_a_path);
async fn an_absolute_target_is_forwarded_as_a_path(via: ProxyPath) {
    let world = World::new(via).await;
    for host in [preview(3000, PUBLIC), "localhost".to_owned()] {
        let request = format!("GET http://{host}/a?b HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");

        let response = raw(world.http, request.as_bytes()).await;

        assert_eq!(status(&response), "200", "{response}");
        assert!(response.contains(r#""target":"/a?b""#), "{response}");
    }
}

on_both_paths!(connection_header_cannot_strip_edge_headers);
async fn connection_header_cannot_strip_edge_headers(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);
    let naming = |name: &str| format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close, {name}\r\n\r\n");

    let protected = raw(world.http, naming("x-forwarded-for").as_bytes()).await;
    let other = raw(world.http, naming("x-request-id").as_bytes()).await;

    assert_eq!(status(&protected), "400", "{protected}");
    assert!(other.contains(r#""x-request-id":""#), "{other}");
}

on_both_paths!(pipelined_request_is_authorized_separately);
async fn pipelined_request_is_authorized_separately(via: ProxyPath) {
    let world = World::new(via).await;
    let (public, private) = (preview(3000, PUBLIC), preview(3000, PRIVATE));
    let request = format!(
        "GET /one HTTP/1.1\r\nHost: {public}\r\n\r\nGET /two HTTP/1.1\r\nHost: {private}\r\nConnection: close\r\n\r\n"
    );

    let responses = raw(world.http, request.as_bytes()).await;

    assert!(responses.starts_with("HTTP/1.1 200"), "{responses}");
    assert!(responses.contains("HTTP/1.1 401") && !responses.contains(r#""target":"/two""#), "{responses}");
}

on_both_paths!(only_websocket_upgrades_reach_a_sandbox);
async fn only_websocket_upgrades_reach_a_sandbox(via: ProxyPath) {
    let world = World::new(via).await;

    let response = world
        .send(
            get_from(&preview(3000, PUBLIC), "/")
                .header("upgrade", "atoll-channel")
                .header("connection", "Upgrade"),
        )
        .await;

    assert_eq!((response.status, response.upstream_header("upgrade")), (200, None));
}

on_both_paths!(invalid_upstream_response_returns_502);
async fn invalid_upstream_response_returns_502(via: ProxyPath) {
    let world = World::new(via).await;
    for bytes in
        ["", "nonsense\r\n\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nx"]
    {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        world.dial.set(PUBLIC, 3000, Ok(listener.local_addr().unwrap()));
        tokio::spawn(async move {
            let (mut tcp, _) = listener.accept().await.unwrap();
            let mut head = [0; 4096];
            let _ = tcp.read(&mut head).await;
            let _ = tcp.write_all(bytes.as_bytes()).await;
        });

        let response = world.send(get_from(&preview(3000, PUBLIC), "/")).await;

        assert_eq!(
            (response.status, response.json()["code"].as_str()),
            (502, Some("BAD_GATEWAY")),
            "{bytes}"
        );
    }
}

on_both_paths!(rejected_upload_receives_response);
async fn rejected_upload_receives_response(via: ProxyPath) {
    let world = World::new(via).await;
    let mut tcp = TcpStream::connect(world.http).await.unwrap();
    let host = preview(3000, PRIVATE);
    let body = vec![b'x'; 4 * 1024 * 1024];

    tcp.write_all(
        format!("POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n", body.len()).as_bytes(),
    )
    .await
    .unwrap();
    tcp.write_all(&body).await.unwrap();
    let mut response = Vec::new();
    tokio::time::timeout(TIMEOUT, tcp.read_to_end(&mut response)).await.unwrap().unwrap();

    assert_eq!(status(&String::from_utf8_lossy(&response)), "401");
}

/// Trickles header bytes and asserts that the edge closes the connection.
async fn assert_slow_head_is_closed(tcp: &mut (impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin)) {
    let closed = async {
        loop {
            tokio::select! {
                read = tcp.read_u8() => return assert!(read.is_err(), "unexpected response"),
                () = tokio::time::sleep(HEAD_TIMEOUT / 10) => {}
            }
            if tcp.write_all(b"x").await.is_err() {
                return;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, closed).await.expect("the connection is closed");
}

on_both_paths!(unterminated_head_returns_431);
async fn unterminated_head_returns_431(via: ProxyPath) {
    let world =
        World::with(via, None, EdgeLimits { head_timeout: 2 * TIMEOUT, ..EdgeLimits::default() }).await;
    let host = preview(3000, PUBLIC);
    let endless = format!("GET / HTTP/1.1\r\nHost: {host}\r\nX: {}", "y".repeat(200_000));
    // This request hands the connection to Pingora. Its body must not count toward the head limit.
    let chunked = format!(
        "POST /upload HTTP/1.1\r\nHost: {host}\r\nTransfer-Encoding: chunked\r\n\r\n40000\r\n{}\r\n0\r\n\r\n",
        "x".repeat(0x40000)
    );

    for before in ["", &chunked] {
        let mut tcp = TcpStream::connect(world.http).await.unwrap();
        let mut responses = Vec::new();
        if !before.is_empty() {
            tcp.write_all(before.as_bytes()).await.unwrap();
            assert_eq!(tcp.read(&mut [0; 9]).await.unwrap(), 9);
            assert_eq!(tcp.read_u8().await.unwrap(), b'2');
        }
        let _ = tcp.write_all(endless.as_bytes()).await;
        // The edge closes with unread data, which causes a reset.
        let _ = tokio::time::timeout(TIMEOUT, tcp.read_to_end(&mut responses))
            .await
            .expect("the connection is closed");

        let responses = String::from_utf8_lossy(&responses);
        assert!(responses.contains("HTTP/1.1 431"), "{responses}");
    }
}

/// For heads that are meant to time out. A slow machine cannot make such a test fail.
const HEAD_TIMEOUT: Duration = Duration::from_millis(500);

on_both_paths!(head_timeout_is_not_reset_by_each_byte);
async fn head_timeout_is_not_reset_by_each_byte(via: ProxyPath) {
    let limits = EdgeLimits { head_timeout: HEAD_TIMEOUT, ..EdgeLimits::default() };
    let world = World::with(via, None, limits).await;
    let mut tcp = TcpStream::connect(world.http).await.unwrap();
    tcp.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nX: ").await.unwrap();

    assert_slow_head_is_closed(&mut tcp).await;
}

on_both_paths!(endless_empty_lines_hit_head_timeout);
async fn endless_empty_lines_hit_head_timeout(via: ProxyPath) {
    let world =
        World::with(via, None, EdgeLimits { head_timeout: HEAD_TIMEOUT, ..EdgeLimits::default() }).await;
    let mut tcp = TcpStream::connect(world.http).await.unwrap();
    let lines = "\r\n".repeat(1 << 20);

    let closed = async { while tcp.write_all(lines.as_bytes()).await.is_ok() {} };

    tokio::time::timeout(TIMEOUT, closed).await.expect("the connection is closed");
}

on_both_paths!(keep_alive_connection_hits_idle_timeout);
async fn keep_alive_connection_hits_idle_timeout(via: ProxyPath) {
    let limits = EdgeLimits { idle_timeout: HEAD_TIMEOUT, ..EdgeLimits::default() };
    let world = World::with(via, None, limits).await;
    let host = preview(3000, PUBLIC);
    let mut silent = world.client().await;
    let mut slow = TcpStream::connect(world.http).await.unwrap();

    assert_eq!(silent.send(get_from(&host, "/")).await.status, 200);
    silent.closed().await;
    let request = format!("HEAD / HTTP/1.1\r\nHost: {host}\r\n\r\n");
    slow.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.push(tokio::time::timeout(TIMEOUT, slow.read_u8()).await.unwrap().unwrap());
    }
    slow.write_all(b"GET / HTTP/1.1\r\nX: ").await.unwrap();
    assert_slow_head_is_closed(&mut slow).await;
}

on_both_paths!(head_timeout_does_not_apply_during_request);
async fn head_timeout_does_not_apply_during_request(via: ProxyPath) {
    // This head must arrive in time, also on a busy machine.
    let limits =
        EdgeLimits { head_timeout: 4 * HEAD_TIMEOUT, idle_timeout: HEAD_TIMEOUT, ..EdgeLimits::default() };
    let world = World::with(via, None, limits).await;
    let mut client = world.client().await;

    let (app, host) = (world.app.clone(), preview(3000, PUBLIC));
    let responded = tokio::spawn(async move { client.send(get_from(&host, "/held")).await.status });
    app.held.notified().await;
    // When a later connection has timed out, both timeouts have passed for the request, too. The margin is
    // for the other worker thread.
    assert_eq!(raw(world.http, b"").await, "");
    tokio::time::sleep(HEAD_TIMEOUT).await;
    app.release.notify_one();

    assert_eq!(responded.await.unwrap(), 200);
}

on_both_paths!(one_sandbox_cannot_exhaust_capacity);
async fn one_sandbox_cannot_exhaust_capacity(via: ProxyPath) {
    let world = World::with(via, None, with_connection_limit(12)).await;
    let mut held = Vec::new();

    for number in 0..30 {
        let mut client = world.client().await;
        let method = if number < 20 { "GET" } else { "POST" };
        let response =
            client.open(get_from(&preview(3000, PUBLIC), "/sse").method(method), Default::default()).await;
        let expected = if number < 8 { (200, false) } else { (503, true) };
        assert_eq!(
            (response.status().as_u16(), response.headers().contains_key("retry-after")),
            expected,
            "{number}"
        );
        held.push((client, response));
    }

    assert_eq!(world.send(get_from(&preview(3000, 3), "/")).await.status, 200);
}

fn partial_upload() -> String {
    format!("POST /upload HTTP/1.1\r\nHost: {}\r\nContent-Length: 10\r\n\r\nhalf", preview(3000, PUBLIC))
}

on_both_paths!(stalled_request_body_returns_408);
async fn stalled_request_body_returns_408(via: ProxyPath) {
    let world = World::with(
        via,
        None,
        EdgeLimits { body_timeout: Duration::from_millis(200), ..EdgeLimits::default() },
    )
    .await;

    let response = raw(world.http, partial_upload().as_bytes()).await;

    assert!(response.starts_with("HTTP/1.1 408"), "{response}");
}

on_both_paths!(half_closed_connection_releases_permit);
async fn half_closed_connection_releases_permit(via: ProxyPath) {
    let world = World::with(via, None, with_connection_limit(1)).await;
    let endless = format!("GET /sse HTTP/1.1\r\nHost: {}\r\n\r\n", preview(3000, PUBLIC));

    for sent in ["", "GET / HT", &partial_upload(), &endless] {
        let mut tcp = tokio::net::TcpStream::connect(world.http).await.unwrap();
        tcp.write_all(sent.as_bytes()).await.unwrap();
        tcp.shutdown().await.unwrap();

        assert!(tokio::time::timeout(TIMEOUT, tcp.read_to_end(&mut Vec::new())).await.is_ok(), "{sent:?}");
        assert_eq!(world.send(get_from(&preview(3000, PUBLIC), "/")).await.status, 200);
    }
}

on_both_paths!(client_that_stops_reading_releases_permit);
async fn client_that_stops_reading_releases_permit(via: ProxyPath) {
    let limits = EdgeLimits { send_timeout: Duration::from_secs(1), ..with_connection_limit(1) };
    let world = World::with(via, None, limits).await;
    let host = preview(3000, PUBLIC);

    // HTTP/1.0 takes the Pingora path.
    for version in ["1.1", "1.0"] {
        let mut stalled = TcpStream::connect(world.http).await.unwrap();
        stalled
            .write_all(format!("GET /flood HTTP/{version}\r\nHost: {host}\r\n\r\n").as_bytes())
            .await
            .unwrap();
        let mut line = [0; 12];
        stalled.read_exact(&mut line).await.unwrap();
        assert!(line.ends_with(b"200"));

        assert_eq!(world.send(get_from(&host, "/")).await.status, 200);
    }
}
