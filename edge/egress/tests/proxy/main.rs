//! Tests the proxy with real clients and a real upstream, over TLS on loopback.

mod names;
mod rules;
mod world;

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};

use world::{Body, HOST, PLACEHOLDER, VALUE, World, channel_body, full, http1, http2, text};

const AUTHORIZATION: &str = "authorization";

fn request(world: &World, path: &str, body: &str) -> Request<Body> {
    Request::post(path)
        .header("host", world.authority_name())
        .header(AUTHORIZATION, format!("Bearer {PLACEHOLDER}"))
        .body(full(body))
        .unwrap()
}

#[tokio::test]
async fn early_response_survives_interception_and_passthrough() {
    let world = World::new(&[HOST, "other.example.org"]).await;
    let (host, body) = (world.authority_name(), "x".repeat(2_000_000));
    let request =
        format!("POST /reject HTTP/1.1\r\nHost: {host}\r\nContent-Length: {}\r\n\r\n{body}", body.len());

    for stream in [world.tls(HOST, &["http/1.1"]).await, world.tls_with_real_roots("other.example.org").await]
    {
        let (mut stream, mut status) = (stream.unwrap(), [0; 12]);
        // On a busy machine, the proxy may stop lingering before the upload ends.
        let _ = stream.write_all(request.as_bytes()).await;
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 413");
    }
}

#[tokio::test]
async fn secret_is_injected_upstream_and_masked_in_response() {
    let mut world = World::new(&[HOST]).await;
    let mut client = http1(world.tls(HOST, &["http/1.1"]).await.unwrap()).await;

    let response =
        client.send_request(request(&world, &format!("/?{PLACEHOLDER}"), PLACEHOLDER)).await.unwrap();

    let seen = world.received.recv().await.unwrap();
    assert_eq!(seen.headers[AUTHORIZATION], format!("Bearer {VALUE}"));
    // Substitution outside headers is opt-in.
    assert_eq!((seen.path, seen.body), (format!("/?{PLACEHOLDER}"), PLACEHOLDER.to_owned()));
    let masked = "*".repeat(VALUE.len());
    assert_eq!(response.headers()["x-repeated"], format!("Bearer {masked}"));
    let echoed = text(response).await;
    assert!(echoed.contains("Bearer ***") && !echoed.contains("sk-the"), "{echoed}");
}

#[tokio::test]
async fn http2_supports_concurrent_requests_and_trailers() {
    let mut world = World::new(&[HOST]).await;
    let client = http2(world.tls(HOST, &["h2", "http/1.1"]).await.unwrap()).await;

    let send = |number: usize| {
        let (mut client, authority) = (client.clone(), world.authority_name());
        async move {
            let request = Request::get(format!("https://{authority}/{number}")).header("x-key", PLACEHOLDER);
            client
                .send_request(request.body(full("")).unwrap())
                .await
                .unwrap()
                .into_body()
                .collect()
                .await
                .unwrap()
        }
    };
    let (one, two) = tokio::join!(send(1), send(2));

    for response in [one, two] {
        assert_eq!(response.trailers().unwrap()["grpc-status"], "0");
        assert_eq!(world.received.recv().await.unwrap().headers["x-key"], VALUE);
    }
}

#[tokio::test]
async fn basic_credentials_are_injected_and_masked() {
    let mut world = World::new(&[HOST]).await;
    let mut client = http1(world.tls(HOST, &[]).await.unwrap()).await;
    let mut outgoing = request(&world, "/", "");
    let header = format!("Basic {}", STANDARD.encode(format!("git:{PLACEHOLDER}")));
    outgoing.headers_mut().insert(AUTHORIZATION, header.parse().unwrap());

    let response = client.send_request(outgoing).await.unwrap();

    let expected = STANDARD.encode(format!("git:{VALUE}"));
    assert_eq!(world.received.recv().await.unwrap().headers[AUTHORIZATION], format!("Basic {expected}"));
    assert_eq!(response.headers()["x-repeated"], format!("Basic {}", "*".repeat(expected.len())));
}

#[tokio::test]
async fn opted_in_secret_is_escaped_in_uri_and_body() {
    let mut world = World::new(&[HOST]).await;
    world.guest.secrets.lock()[0].everywhere = true;
    let mut client = http1(world.tls(HOST, &["http/1.1"]).await.unwrap()).await;
    let mut outgoing =
        request(&world, &format!("/bot{PLACEHOLDER}/x"), &format!("{{\"key\": \"{PLACEHOLDER}\"}}"));
    outgoing.headers_mut().insert("content-type", "application/json".parse().unwrap());

    client.send_request(outgoing).await.unwrap();

    let seen = world.received.recv().await.unwrap();
    assert_eq!(seen.path, "/botsk-the%2Freal%20%22one%22/x");
    assert_eq!(seen.body, "{\"key\": \"sk-the/real \\\"one\\\"\"}");
    assert_eq!(seen.headers["content-length"], seen.body.len().to_string());
}

#[tokio::test]
async fn secret_changes_apply_to_open_connections() {
    let mut world = World::new(&[HOST]).await;
    let mut client = http1(world.tls(HOST, &["http/1.1"]).await.unwrap()).await;
    text(client.send_request(request(&world, "/", "")).await.unwrap()).await;
    assert_eq!(world.received.recv().await.unwrap().headers[AUTHORIZATION], format!("Bearer {VALUE}"));

    world.guest.secrets.lock().clear();
    client.ready().await.unwrap();
    text(client.send_request(request(&world, "/", "")).await.unwrap()).await;

    assert_eq!(world.received.recv().await.unwrap().headers[AUTHORIZATION], format!("Bearer {PLACEHOLDER}"));
}

#[tokio::test]
async fn mismatched_host_gets_no_secret() {
    let mut world = World::new(&[HOST]).await;
    for (uri, host) in [
        ("/", "evil.example.org"),
        ("/", "api.example.org:x@evil.example.org"),
        ("https://api.example.org/", "evil.example.org"),
        ("https://evil.example.org/", "api.example.org"),
    ] {
        let mut client = http1(world.tls(HOST, &["http/1.1"]).await.unwrap()).await;
        let mut outgoing = request(&world, uri, "");
        outgoing.headers_mut().insert("host", host.parse().unwrap());
        client.send_request(outgoing).await.unwrap();
        let seen = world.received.recv().await.unwrap();
        assert_eq!(seen.headers[AUTHORIZATION], format!("Bearer {PLACEHOLDER}"), "{uri} {host}");
    }
}

#[tokio::test]
async fn upstream_with_wrong_certificate_gets_no_request() {
    let mut world = World::new(&["evil.example.org"]).await;
    let mut client = http1(world.tls(HOST, &["http/1.1"]).await.unwrap()).await;

    let response = client.send_request(request(&world, "/", "")).await.unwrap();

    assert_eq!(response.status(), StatusCode::BAD_GATEWAY);
    let message = text(response).await;
    assert!(
        message.starts_with(&format!("atoll: cannot connect to {HOST}")) && message.contains("certificate"),
        "{message}"
    );
    assert!(world.received.try_recv().is_err());
}

#[tokio::test]
async fn other_hosts_are_not_intercepted() {
    let mut world = World::new(&[HOST, "other.example.org"]).await;

    let stream = world.tls_with_real_roots("other.example.org").await.unwrap();
    let mut client = http1(stream).await;
    client.send_request(request(&world, "/", "")).await.unwrap();

    assert_eq!(world.received.recv().await.unwrap().headers[AUTHORIZATION], format!("Bearer {PLACEHOLDER}"));
    // A client that does not trust the sandbox's CA gets a TLS error for an intercepted host.
    let error = world.tls_with_real_roots(HOST).await.unwrap_err();
    assert!(error.to_string().contains("UnknownIssuer"), "{error}");
}

#[tokio::test]
async fn non_http_traffic_passes_through() {
    let world = World::new(&[HOST]).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"SSH-2.0-x\r\n").await.unwrap();
        let mut line = [0; 4];
        stream.read_exact(&mut line).await.unwrap();
        stream.write_all(&line).await.unwrap();
    });

    let mut client = world.connect_to(address).await;
    let mut greeting = [0; 11];
    client.read_exact(&mut greeting).await.unwrap();
    client.write_all(b"SSH!").await.unwrap();
    let mut line = [0; 4];
    client.read_exact(&mut line).await.unwrap();

    assert_eq!((&greeting, &line), (b"SSH-2.0-x\r\n", b"SSH!"));
}

#[tokio::test]
async fn refused_upstream_resets_client() {
    let world = World::new(&[HOST]).await;
    let not_listening = TcpSocket::new_v4().unwrap();
    not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();

    let mut client = world.connect_to(not_listening.local_addr().unwrap()).await;
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let error = client.read_to_end(&mut Vec::new()).await.unwrap_err();

    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn response_is_streamed() {
    let mut world = World::new(&[HOST]).await;
    let mut client = http1(world.tls(HOST, &["http/1.1"]).await.unwrap()).await;
    let (write, body) = channel_body();
    let outgoing = request(&world, "/events", "").map(|_| body);

    write.send("data: 1\n\n").unwrap();
    let mut events = client.send_request(outgoing).await.unwrap().into_body();
    world.received.recv().await.unwrap();
    for text in ["data: 1\n\n", "data: 2\n\n"] {
        let frame = tokio::time::timeout(Duration::from_secs(10), events.frame()).await.unwrap();
        assert_eq!(frame.unwrap().unwrap().into_data().unwrap(), text);
        let _ = write.send("data: 2\n\n");
    }
}

#[tokio::test]
async fn upgraded_connection_is_tunneled() {
    let mut world = World::new(&[HOST]).await;
    let mut client = http1(world.tls(HOST, &["http/1.1"]).await.unwrap()).await;
    let mut outgoing = request(&world, "/", "");
    outgoing.headers_mut().insert("connection", "upgrade".parse().unwrap());
    outgoing.headers_mut().insert("upgrade", "echo".parse().unwrap());

    let response = client.send_request(outgoing).await.unwrap();
    assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
    assert_eq!(world.received.recv().await.unwrap().headers[AUTHORIZATION], format!("Bearer {VALUE}"));
    let mut stream = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
    for _ in 0..3 {
        stream.write_all(b"ping").await.unwrap();
        let mut pong = [0; 4];
        stream.read_exact(&mut pong).await.unwrap();
        assert_eq!(&pong, b"ping");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
