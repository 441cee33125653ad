//! Requests that are not for a sandbox go to this node's API.

use std::io::{BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_edge::{CookieKey, Edge, EdgeConfig, EdgeHandle, EdgeLimits, Traffic};
use futures_util::{SinkExt, StreamExt};
use prometheus_client::encoding::prometheus_text::encode;
use prometheus_client::registry::Registry;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::world::*;

on_both_paths!(api_receives_forwarding_headers);
async fn api_receives_forwarding_headers(via: ProxyPath) {
    let world = World::new(via).await;
    let mut client = world.client().await;

    for target in ["/api/sandbox?labels=%7B%7D", "/", "/dashboard/x", "/api"] {
        let response = client
            .send(
                get_from("node1.example:9100", target)
                    .header("authorization", "Bearer anything")
                    .header("x-forwarded-for", "6.6.6.6")
                    .header("x-daytona-source", "cli"),
            )
            .await;
        assert_eq!(
            (response.json()["app"].as_str(), response.json()["target"].as_str()),
            (Some("api"), Some(target))
        );
        assert_eq!(response.upstream_header("authorization").as_deref(), Some("Bearer anything"));
        assert_eq!(response.upstream_header("x-daytona-source").as_deref(), Some("cli"));
        assert_eq!(response.upstream_header("x-forwarded-for").as_deref(), Some("127.0.0.1"));
        assert_eq!(response.upstream_header("x-forwarded-host").as_deref(), Some("node1.example:9100"));
        assert!(response.header("x-request-id").is_some());
    }
}

on_both_paths!(request_in_body_is_not_smuggled);
async fn request_in_body_is_not_smuggled(via: ProxyPath) {
    let world = World::new(via).await;
    for (host, prefix) in [("node".to_owned(), "/api"), (preview(3000, PUBLIC), "")] {
        let body = format!("GET {prefix}/smuggled HTTP/1.1\r\nHost: {host}\r\n\r\n");
        let first =
            format!("PUT {prefix}/first HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n", body.len());
        let second = format!("GET {prefix}/second HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");

        let responses = raw(world.http, [first, body, second].concat().as_bytes()).await;

        assert_eq!(responses.matches("HTTP/1.1 200").count(), 2, "{responses}");
        assert!(responses.contains("/first\"") && responses.contains("/second\""), "{responses}");
    }
}

on_both_paths!(api_accepts_web_sockets);
async fn api_accepts_web_sockets(via: ProxyPath) {
    let world = World::new(via).await;
    let request = format!("ws://{}/ws", world.http).into_client_request().unwrap();
    let tcp = TcpStream::connect(world.http).await.unwrap();

    let (mut socket, _) = tokio_tungstenite::client_async(request, tcp).await.unwrap();
    socket.send(Message::text("hello")).await.unwrap();

    assert_eq!(socket.next().await.unwrap().unwrap(), Message::text("hello"));
}

on_both_paths!(requests_are_counted_by_endpoint_and_status_class);
async fn requests_are_counted_by_endpoint_and_status_class(via: ProxyPath) {
    let world = World::new(via).await;
    for (host, target) in
        [("localhost", "/api/health"), ("localhost", "/toolbox/nope/files"), ("x.preview.localhost", "/")]
    {
        world.send(get_from(host, target)).await;
    }

    let mut registry = Registry::default();
    world.traffic.register(&mut registry);
    let metrics = || {
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        text
    };

    // A request is counted after its response has been sent.
    let deadline = Instant::now() + Duration::from_secs(10);
    for (endpoint, code) in [("api", "2xx"), ("none", "4xx")] {
        let line = format!("atoll_http_requests_total{{door=\"{endpoint}\",code=\"{code}\"}}");
        while !metrics().contains(&line) {
            assert!(Instant::now() < deadline, "{line} in {}", metrics());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

fn edge_with_api(world: &World, via: ProxyPath, api_socket: PathBuf) -> EdgeHandle {
    let config = EdgeConfig {
        http: "127.0.0.1:0".parse().unwrap(),
        https: None,
        preview_domain: DOMAIN.into(),
        preview_warning: false,
        preview_tcp: false,
        login_page: None,
        trusted_proxies: atoll_edge::TrustedProxies::default(),
        api_socket,
        cookie_key: CookieKey::new([5; 32]),
        signing_secret: signing_secret(),
        threads: Some(1),
        limits: EdgeLimits { preferred_path: via, ..EdgeLimits::default() },
        traffic: Traffic::default(),
        audit_sink: Arc::new(()),
        access_log: None,
        traces: Arc::new(()),
    };
    Edge::start(config, None, world.directory.clone(), world.dial.clone()).unwrap()
}

on_both_paths!(request_is_resent_if_the_api_has_closed_its_pooled_connection);
async fn request_is_resent_if_the_api_has_closed_its_pooled_connection(via: ProxyPath) {
    let (world, dir) = (World::new(via).await, tempfile::tempdir().unwrap());
    let socket = dir.path().join("api.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    // Each connection refuses a second request, but closes too late for the pool to notice.
    let api = std::thread::spawn(move || {
        for stream in listener.incoming().take(3) {
            let mut stream = stream.unwrap();
            BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
            stream.shutdown(Shutdown::Read).unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").unwrap();
            std::thread::sleep(Duration::from_millis(200));
        }
    });
    let edge = edge_with_api(&world, via, socket);
    let requests = [("GET", "keep-alive"), ("GET", "keep-alive"), ("POST", "close")].map(|(method, connection)| {
        format!("{method} /api/x HTTP/1.1\r\nHost: node\r\nContent-Length: 0\r\nConnection: {connection}\r\n\r\n")
    });

    let responses = raw(edge.local_addrs().http, requests.concat().as_bytes()).await;

    assert_eq!(responses.matches("HTTP/1.1 200").count(), 3, "{responses}");
    api.join().unwrap();
}

on_both_paths!(unavailable_api_returns_503);
async fn unavailable_api_returns_503(via: ProxyPath) {
    let world = World::new(via).await;
    let edge = edge_with_api(&world, via, "/nonexistent/api.sock".into());

    let response =
        Client::connect(edge.local_addrs().http).await.send(get_from("localhost", "/api/health")).await;

    assert_eq!((response.status, response.header("retry-after")), (503, Some("1")));
    assert_eq!(response.json()["source"], "DAYTONA_PROXY");
}

on_both_paths!(access_log_omits_credentials);
async fn access_log_omits_credentials(via: ProxyPath) {
    let world = World::new(via).await;
    let signed = format!("3000-{SIGNED}.{DOMAIN}");
    let expire = format!("/api/sandbox/x/ports/3000/signed-preview-url/{SIGNED}/expire?token=s3cret");
    let toolbox = format!("/toolbox/{}/files?path=s3cret", sandbox_id(PRIVATE));
    world.send(get_from(&signed, "/s3cret?DAYTONA_SANDBOX_AUTH_KEY=right")).await;
    world.send(get_from("localhost", &expire).header("x-forwarded-for", "6.6.6.6")).await;
    world.send(get_from("localhost", &toolbox).header("authorization", bearer(&key_of(1)))).await;
    world.send(get_from("x.preview.localhost", "/s3cret")).await;

    let mut all = world.access_log.wait_for(4).await;
    all.sort_by_key(|access| access.endpoint);

    let seen: Vec<_> = all
        .iter()
        .map(|access| (access.endpoint, access.path.as_deref(), access.sandbox_id, access.status))
        .collect();
    let (private, masked) =
        (Some(sandbox_id(PRIVATE)), "/api/sandbox/x/ports/3000/signed-preview-url/***/expire");
    assert_eq!(
        seen,
        [
            ("api", Some(masked), None, Some(200)),
            ("none", None, None, Some(404)),
            ("preview", None, private, Some(200)),
            ("toolbox", Some(&toolbox[..toolbox.len() - "?path=s3cret".len()]), private, Some(200)),
        ]
    );
    let text = serde_json::to_string(&all).unwrap();
    assert!(!text.contains("s3cret") && !text.contains(SIGNED) && text.contains("127.0.0.1"), "{text}");
}
