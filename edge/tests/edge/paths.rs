//! Tests which path serves each request, and that clients and upstreams cannot tell the paths apart.

use bytes::Bytes;
use http_body_util::BodyExt;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::world::*;

on_both_paths!(each_request_takes_the_expected_path);
async fn each_request_takes_the_expected_path(via: ProxyPath) {
    let world = World::new(via).await;
    let (public, private) = (preview(3000, PUBLIC), preview(3000, PRIVATE));
    let toolbox = format!("GET /toolbox/{}/version", sandbox_id(PRIVATE));
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    let counts = || [ProxyPath::Fast, ProxyPath::Pingora].map(|path| world.traffic.started_on(path));
    let mut expected = [0, 0];

    for (line, host, rest, path) in [
        ("GET /", &*public, "\r\n", via),
        ("GET /", &*private, "\r\n", via),
        ("POST /upload", &*public, "Content-Length: 2\r\n\r\nhi", via),
        ("GET /ws", &*public, upgrade, via),
        ("GET /api/health", "localhost", "\r\n", via),
        ("GET /dashboard", "localhost", "\r\n", ProxyPath::Pingora),
        (&toolbox, "localhost", "\r\n", ProxyPath::Pingora),
        ("OPTIONS /", &*public, "\r\n", ProxyPath::Pingora),
        ("POST /upload", &*public, "Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n", ProxyPath::Pingora),
    ] {
        let request = format!("{line} HTTP/1.1\r\nHost: {host}\r\n{rest}");
        let mut tcp = TcpStream::connect(world.http).await.unwrap();
        tcp.write_all(request.as_bytes()).await.unwrap();
        timeout(TIMEOUT, tcp.read_u8()).await.unwrap().unwrap();

        expected[usize::from(path == ProxyPath::Pingora)] += 1;
        assert_eq!(counts(), expected, "{request}");
    }
}

/// Runs `observe` for each case on both paths, and fails with every case for which the results differ.
async fn assert_same_on_both_paths(
    cases: &[&'static str],
    observe: impl AsyncFn(&World, &'static str) -> String,
) {
    let (fast, pingora) = (World::new(ProxyPath::Fast).await, World::new(ProxyPath::Pingora).await);
    let mut differences = Vec::new();
    for case in cases {
        let (on_fast, on_pingora) = (observe(&fast, case).await, observe(&pingora, case).await);
        if on_fast != on_pingora {
            differences.push(format!("{case:?}\n  fast path: {on_fast}\n  Pingora:   {on_pingora}"));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    assert_eq!(
        fast.traffic.started_on(ProxyPath::Fast),
        cases.len() as u64,
        "some requests did not take the fast path"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upstreams_see_the_same_request_on_both_paths() {
    let cases = [
        "GET /a%2Fb//c/../d?x=%zz+&y HTTP/1.1\r\n\r\n",
        "GET /{a}|b^c\\d?{e} HTTP/1.1\r\n\r\n",
        "GET / HTTP/1.1\r\nX-Twice: 1\r\nx-twice: 2\r\nX-Empty:\r\nX-Padded: \t a \t\r\n\r\n",
        "GET / HTTP/1.1\r\nX-Text: \u{e9}\r\nCookie: a=1\r\nCookie: b=2\r\n\r\n",
        "GET / HTTP/1.1\r\nProxy-Authorization: Basic eA==\r\n\r\n",
        "GET / HTTP/1.1\r\nProxy-Authenticate: Basic\r\nTrailer: x\r\nHTTP2-Settings: AA\r\n\r\n",
        "GET / HTTP/1.1\nX-Bare-Line-Feed: 1\n\n",
        "GET / HTTP/1.1\r\nContent-Length: 2\r\n\r\nhi",
        "POST / HTTP/1.1\r\n\r\n",
        "PUT / HTTP/1.1\r\nContent-Length: 0\r\n\r\n",
        "PATCH / HTTP/1.1\r\nContent-Length: 002\r\n\r\nhi",
        "DELETE /api/x HTTP/1.1\r\n\r\n",
        "GET /api/x HTTP/1.1\r\nHost: node\r\nProxy-Authorization: Basic eA==\r\n\r\n",
    ];
    assert_same_on_both_paths(&cases, async |world, case| {
        let host = if case.contains("Host:") { "" } else { &format!("Host: {}\r\n", preview(3000, PUBLIC)) };
        let added = format!("\n{host}Connection: close\r\nX-Request-Id: id\r\n");
        let response = raw(world.http, case.replacen('\n', &added, 1).as_bytes()).await;
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let Ok(mut seen) = serde_json::from_str::<Value>(body) else { return head[..12].to_owned() };
        // Only the fast path keeps its upstream connections open.
        seen["headers"].as_object_mut().map(|headers| headers.remove("connection"));
        seen.to_string()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_see_the_same_response_on_both_paths() {
    // One known difference is not listed: Pingora reads an empty chunk size line as the last chunk, and the fast path
    // rejects it.
    let cases = [
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nSet-Cookie: a=1\r\nSet-Cookie: b=2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nokHTTP/1.1 200 OK\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nContent-Length: 2, 2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nContent-Length: +2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nX-Folded: a\r\n b\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nX-Space : a\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nKeep-Alive: timeout=5\r\nProxy-Connection: close\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: x-hop\r\nX-Hop: 1\r\n\r\nok",
        "HTTP/1.1 200\nContent-Length: 2\n\nok",
        "\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\n\r\nuntil close",
        "HTTP/1.0 200 OK\r\n\r\nuntil close",
        "HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;x=y\r\nok\r\n0\r\nX-Trailer: 1\r\n\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n2\r\nok\r\n0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nokay\r\n0\r\n\r\n",
        "HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 304 Not Modified\r\nContent-Length: 2\r\n\r\n",
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
        "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
        "HTTP/1.1 799 Custom\r\nContent-Length: 2\r\n\r\nok",
    ];
    assert_same_on_both_paths(&cases, async |world, case| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        world.dial.set(PUBLIC, 3000, Ok(listener.local_addr().unwrap()));
        tokio::spawn(async move {
            let (mut tcp, _) = listener.accept().await.unwrap();
            let _ = tcp.read(&mut [0; 4096]).await;
            let _ = tcp.write_all(case.as_bytes()).await;
        });

        // A POST never gets a pooled connection to the server of an earlier case.
        let request = get_from(&preview(3000, PUBLIC), "/").method("POST");
        let Ok(response) = world.client().await.try_open(request, Bytes::new()).await else {
            return "failed".to_owned();
        };
        let (mut head, body) = response.into_parts();
        // A malformed body is a 502 if the edge notices before it sends the head, and is cut off otherwise.
        let (Ok(body), false) = (timeout(TIMEOUT, body.collect()).await.unwrap(), head.status == 502) else {
            return "failed".to_owned();
        };
        for varying in ["date", "x-request-id", "connection"] {
            head.headers.remove(varying);
        }
        // A line fold may become one space or several (RFC 9112 section 5.2).
        let describe = |header| format!("{header:?}").split_whitespace().collect::<Vec<_>>().join(" ");
        let mut headers: Vec<_> = head.headers.iter().map(describe).collect();
        headers.sort();
        format!("{:?} {} {} {:?}", head.version, head.status, headers.join(" "), body.to_bytes())
    })
    .await;
}
