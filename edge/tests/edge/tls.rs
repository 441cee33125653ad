//! HTTP/1.1 and HTTP/2 over TLS, and the limits on HTTP/2.

use std::sync::Arc;
use std::time::Duration;

use atoll_edge::EdgeLimits;
use bytes::Bytes;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::world::*;

const CERTIFICATE: &[u8] = include_bytes!("fixtures/tls-cert.pem");
const KEY: &[u8] = include_bytes!("fixtures/tls-key.pem");

pub fn server() -> Arc<rustls::ServerConfig> {
    let certificate = CertificateDer::from_pem_slice(CERTIFICATE).unwrap();
    let key = PrivateKeyDer::from_pem_slice(KEY).unwrap();
    let provider = atoll_certs::crypto_provider::get();
    let config =
        rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    Arc::new(config.with_no_client_auth().with_single_cert(vec![certificate], key).unwrap())
}

async fn connect(world: &World, host: &str, protocol: &str) -> TlsStream<TcpStream> {
    let tls = connect_with_alpn(world, host, &[protocol]).await.unwrap();
    assert_eq!(tls.get_ref().1.alpn_protocol(), Some(protocol.as_bytes()));
    tls
}

pub async fn connect_with_alpn(
    world: &World,
    host: &str,
    protocols: &[&str],
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(CERTIFICATE).unwrap()).unwrap();
    let provider = atoll_certs::crypto_provider::get();
    let config =
        rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    let tcp = TcpStream::connect(world.https.unwrap()).await.unwrap();
    let name = ServerName::try_from(host.to_owned()).unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, tcp).await
}

pub async fn h2(world: &World, host: &str) -> h2::client::SendRequest<Bytes> {
    let tls = connect(world, host, "h2").await;
    let (sender, connection) = h2::client::handshake(tls).await.unwrap();
    tokio::spawn(connection);
    sender.ready().await.unwrap()
}

pub async fn send_h2(
    sender: &h2::client::SendRequest<Bytes>,
    request: http::Request<()>,
) -> (http::response::Parts, Vec<u8>) {
    let mut sender = sender.clone().ready().await.unwrap();
    let (response, _) = sender.send_request(request, true).unwrap();
    let (head, mut body) = tokio::time::timeout(TIMEOUT, response).await.unwrap().unwrap().into_parts();
    let mut bytes = Vec::new();
    while let Some(chunk) = tokio::time::timeout(TIMEOUT, body.data()).await.unwrap() {
        let chunk = chunk.unwrap();
        body.flow_control().release_capacity(chunk.len()).unwrap();
        bytes.extend_from_slice(&chunk);
    }
    (head, bytes)
}

on_both_paths!(http2_serves_previews_toolbox_and_api);
async fn http2_serves_previews_toolbox_and_api(via: ProxyPath) {
    let world = World::with(via, Some(server()), EdgeLimits::default()).await;
    let host = preview(3000, PRIVATE);
    let sender = h2(&world, &host).await;
    let request = |target: &str| http::Request::builder().uri(format!("https://{host}{target}"));

    let opened = request("/x?DAYTONA_SANDBOX_AUTH_KEY=right&a=b")
        .header("authorization", "Bearer x")
        .header("cookie", "a=1")
        .header("cookie", "b=2");
    let (head, body) = send_h2(&sender, opened.body(()).unwrap()).await;
    let (denied, denial) = send_h2(&sender, request("/").body(()).unwrap()).await;
    let (large, bytes) = send_h2(
        &sender,
        request("/download/3000000").header("x-daytona-preview-token", "right").body(()).unwrap(),
    )
    .await;

    let seen: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(head.status, 200);
    assert!(head.headers["set-cookie"].to_str().unwrap().ends_with("; Secure"));
    assert_eq!((&seen["target"], &seen["headers"]["authorization"]), (&"/x?a=b".into(), &"Bearer x".into()));
    assert_eq!(seen["headers"]["cookie"], "a=1; b=2");
    assert_eq!(seen["headers"]["x-forwarded-proto"], "https");
    assert_eq!(seen["headers"]["host"], "localhost:3000");
    assert_eq!(denied.status, 401);
    assert!(String::from_utf8(denial).unwrap().contains("DAYTONA_PROXY"));
    assert_eq!((large.status.as_u16(), bytes.len()), (200, 3_000_000));
}

#[tokio::test]
async fn plain_http_at_the_https_port_is_redirected() {
    let world = World::with(ProxyPath::Fast, Some(server()), EdgeLimits::default()).await;
    let (address, host) = (world.https.unwrap(), format!("{}:9101", preview(3000, PUBLIC)));
    let post = format!(
        "POST /a?b=c HTTP/1.1\r\nHost: {host}\r\nContent-Length: 50000\r\n\r\n{}",
        "x".repeat(50_000)
    );

    let response = raw(address, post.as_bytes()).await;

    let redirect = format!("HTTP/1.1 307 Temporary Redirect\r\nLocation: https://{host}/a?b=c\r\n");
    assert!(response.starts_with(&redirect), "{response}");
    let endless = format!("GET / HTTP/1.1\r\nX: {}", "y".repeat(70_000));
    for invalid in
        ["GET / HTTP/1.0\r\n\r\n", "GET / HTTP/1.1\r\nHost: a/b\r\n\r\n", "SSH-2.0-x\r\n", &endless]
    {
        let response = raw(address, invalid.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 400") && response.contains("https://"), "{response}");
    }
    assert!(world.dial.dialed.lock().is_empty());
}

on_both_paths!(http2_serves_concurrent_requests);
async fn http2_serves_concurrent_requests(via: ProxyPath) {
    let world = World::with(via, Some(server()), EdgeLimits::default()).await;
    let sender = h2(&world, "localhost").await;

    let batch = (0..100).map(|n| {
        let request = http::Request::builder().uri(format!("https://localhost/api/{n}")).body(()).unwrap();
        let sender = &sender;
        async move { (n, send_h2(sender, request).await) }
    });
    for (n, (head, body)) in futures_util::future::join_all(batch).await {
        let seen: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(
            (head.status.as_u16(), seen["target"].as_str()),
            (200, Some(format!("/api/{n}").as_str()))
        );
    }
}

on_both_paths!(http1_works_over_tls);
async fn http1_works_over_tls(via: ProxyPath) {
    let world = World::with(via, Some(server()), EdgeLimits::default()).await;
    let tls = connect(&world, "localhost", "http/1.1").await;
    let (mut sender, connection) = hyper::client::conn::http1::handshake::<_, http_body_util::Empty<Bytes>>(
        hyper_util::rt::TokioIo::new(tls),
    )
    .await
    .unwrap();
    tokio::spawn(connection);

    let request = get_from("localhost", "/api").body(http_body_util::Empty::new()).unwrap();
    let response = FullResponse::read(sender.send_request(request).await.unwrap()).await;

    assert_eq!(
        (response.status, response.upstream_header("x-forwarded-proto").as_deref()),
        (200, Some("https"))
    );
}

on_both_paths!(stalled_handshake_times_out);
async fn stalled_handshake_times_out(via: ProxyPath) {
    use tokio::io::AsyncReadExt;
    let limits = EdgeLimits { handshake_timeout: Duration::from_millis(100), ..EdgeLimits::default() };
    let world = World::with(via, Some(server()), limits).await;

    let mut silent = TcpStream::connect(world.https.unwrap()).await.unwrap();
    let ended = tokio::time::timeout(TIMEOUT, silent.read(&mut [0; 1])).await;

    assert!(matches!(ended, Ok(Ok(0) | Err(_))));
}

on_both_paths!(http2_head_timeout_applies_only_to_first_request);
async fn http2_head_timeout_applies_only_to_first_request(via: ProxyPath) {
    use tokio::io::AsyncReadExt;
    let head_timeout = Duration::from_secs(2);
    let limits = EdgeLimits { head_timeout, idle_timeout: head_timeout, ..EdgeLimits::default() };
    let world = World::with(via, Some(server()), limits).await;
    let host = preview(3000, PUBLIC);
    let request = || http::Request::builder().uri(format!("https://{host}/")).body(()).unwrap();

    let used = h2(&world, &host).await;
    assert_eq!(send_h2(&used, request()).await.0.status, 200);
    let mut silent = connect(&world, &host, "h2").await;
    // The server sends its SETTINGS and then closes.
    let ended = tokio::time::timeout(TIMEOUT, silent.read_to_end(&mut Vec::new())).await;

    assert!(ended.is_ok(), "the silent connection stays open");
    assert_eq!(send_h2(&used, request()).await.0.status, 200);
}

on_both_paths!(http2_enforces_stream_limit_and_idle_timeout);
async fn http2_enforces_stream_limit_and_idle_timeout(via: ProxyPath) {
    let limits =
        EdgeLimits { h2_streams_max: 7, h2_idle_timeout: Duration::from_secs(2), ..EdgeLimits::default() };
    let world = World::with(via, Some(server()), limits).await;
    let (sender, connection) = h2::client::handshake(connect(&world, "localhost", "h2").await).await.unwrap();
    let connection = tokio::spawn(connection);

    let request = http::Request::builder().uri("https://localhost/api").body(()).unwrap();
    assert_eq!(send_h2(&sender, request).await.0.status, 200);

    assert_eq!(sender.current_max_send_streams(), 7);
    assert!(tokio::time::timeout(TIMEOUT, connection).await.is_ok(), "the idle connection was not closed");
}

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Connects with a flow-control window of zero, so response bodies cannot be sent.
async fn zero_window_h2(world: &World, host: &str) -> h2::client::SendRequest<Bytes> {
    let tls = connect(world, host, "h2").await;
    let (sender, connection) =
        h2::client::Builder::new().initial_window_size(0).handshake(tls).await.unwrap();
    tokio::spawn(connection);
    sender.ready().await.unwrap()
}

on_both_paths!(unread_http2_responses_are_limited_by_budget);
async fn unread_http2_responses_are_limited_by_budget(via: ProxyPath) {
    let limits = EdgeLimits { h2_request_bytes_max: 8 << 20, ..EdgeLimits::default() };
    let world = World::with(via, Some(server()), limits).await;
    let host = preview(3000, PUBLIC);
    let request = |path| http::Request::builder().uri(format!("https://{host}{path}")).body(()).unwrap();
    let (mut stalled, mut responses) = (zero_window_h2(&world, &host).await, Vec::new());

    for _ in 0..100 {
        stalled = stalled.ready().await.unwrap();
        responses.push(stalled.send_request(request("/"), true).unwrap().0.await.unwrap());
    }

    let (served, refused) = responses.split_at_mut(32);
    assert!(served.iter().all(|response| response.status() == 200));
    for response in refused {
        assert!(response.status() == 503 && response.headers().contains_key("retry-after"), "{response:?}");
        let body = async {
            while let Some(chunk) = response.body_mut().data().await {
                chunk.unwrap();
            }
        };
        tokio::time::timeout(TIMEOUT, body).await.expect("the 503 does not wait for a window");
    }
    let neighbour = h2(&world, &host).await;
    let batch = futures_util::future::join_all((0..8).map(|_| send_h2(&neighbour, request("/")))).await;
    assert!(batch.iter().all(|(head, _)| head.status == 200));
}

on_both_paths!(buffered_http2_responses_count_against_budget);
/// With large windows, Pingora completes each response immediately, but the data stays in the connection's
/// buffers.
async fn buffered_http2_responses_count_against_budget(via: ProxyPath) {
    use tokio::io::AsyncWriteExt;
    let limits = EdgeLimits { h2_request_bytes_max: 1 << 20, h2_streams_max: 1_000, ..EdgeLimits::default() };
    let world = World::with(via, Some(server()), limits).await;
    let host = preview(3000, PUBLIC);
    let mut stalled = connect(&world, &host, "h2").await;
    let wide = (1_u32 << 30).to_be_bytes();
    let begin = [PREFACE, &frame(4, 0, 0, &[&[0, 4][..], &wide].concat()), &frame(8, 0, 0, &wide)];
    stalled.write_all(&begin.concat()).await.unwrap();
    let literal = |name: u8, value: &str| [&[name, value.len() as u8], value.as_bytes()].concat();
    let head = [&[0x82, 0x87][..], &literal(4, "/download/60000"), &literal(1, &host)].concat();

    // Send requests sequentially, so that only completed responses use the budget. The kernel buffers the
    // first few megabytes.
    let mut statuses = Vec::new();
    while statuses.last() != Some(&503) {
        assert!(statuses.len() < 900, "no request was rejected");
        stalled.write_all(&frame(1, 5, 2 * statuses.len() as u32 + 1, &head)).await.unwrap();
        stalled.flush().await.unwrap();
        statuses.push(world.access_log.wait_for(statuses.len() + 1).await.last().unwrap().status.unwrap());
    }

    assert!(statuses.len() > 8, "{statuses:?}");
}

on_both_paths!(http2_response_without_window_is_reset);
async fn http2_response_without_window_is_reset(via: ProxyPath) {
    let limits = EdgeLimits { send_timeout: Duration::from_secs(1), ..EdgeLimits::default() };
    let world = World::with(via, Some(server()), limits).await;

    // The private sandbox produces a local error response.
    for sandbox in [PUBLIC, PRIVATE] {
        let host = preview(3000, sandbox);
        let request = http::Request::builder().uri(format!("https://{host}/")).body(()).unwrap();
        let mut stalled = zero_window_h2(&world, &host).await;
        let mut body = stalled.send_request(request, true).unwrap().0.await.unwrap().into_body();

        let closed = tokio::time::timeout(TIMEOUT, body.data()).await.expect("the stream is reset");

        assert!(closed.unwrap().unwrap_err().is_reset());
    }
}

on_both_paths!(hpack_amplification_is_rejected);
/// With HPACK indexing, each repetition of a field costs one byte.
async fn hpack_amplification_is_rejected(via: ProxyPath) {
    let world = World::with(via, Some(server()), EdgeLimits::default()).await;
    let host = preview(3000, PUBLIC);
    let request = || http::Request::builder().uri(format!("https://{host}/"));
    let value = "a".repeat(2_000);
    let oversized = (0..100).fold(request(), |request, _| request.header("x", &value)).body(()).unwrap();

    let (response, _) = h2(&world, &host).await.send_request(oversized, true).unwrap();

    // The edge may close the connection instead.
    let status =
        tokio::time::timeout(TIMEOUT, response).await.unwrap().map(|response| response.status().as_u16());
    assert!(matches!(status, Ok(431) | Err(_)), "{status:?}");
    assert!(world.dial.dialed.lock().is_empty());
    assert_eq!(send_h2(&h2(&world, &host).await, request().body(()).unwrap()).await.0.status, 200);
}

on_both_paths!(rapid_reset_does_not_affect_other_clients);
/// Resetting streams immediately evades the concurrent stream limit.
async fn rapid_reset_does_not_affect_other_clients(via: ProxyPath) {
    const REQUESTS: usize = 5_000;
    let world = World::with(via, Some(server()), EdgeLimits::default()).await;
    let host = preview(3000, PUBLIC);
    let request = |target| http::Request::builder().uri(format!("https://{host}{target}")).body(()).unwrap();
    let mut flooding = h2(&world, &host).await;
    let neighbour = h2(&world, &host).await;

    for _ in 0..REQUESTS {
        // The edge may close the connection.
        let Ok(ready) = flooding.ready().await else { break };
        flooding = ready;
        let Ok((_, mut stream)) = flooding.send_request(request("/held"), false) else { break };
        stream.send_reset(h2::Reason::CANCEL);
    }

    assert_eq!(send_h2(&neighbour, request("/")).await.0.status, 200);
}

on_both_paths!(continuation_flood_closes_connection);
async fn continuation_flood_closes_connection(via: ProxyPath) {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    /// About 1 MiB. The flood then pauses, because socket buffers could hide a much longer one from the edge.
    const FRAMES: usize = 64;
    let world = World::with(via, Some(server()), EdgeLimits::default()).await;
    let host = preview(3000, PUBLIC);
    let (mut responses, mut writer) = tokio::io::split(connect(&world, &host, "h2").await);
    // Send HEADERS for `GET /`, then CONTINUATION frames with `x: aaa…` that never end the header block.
    let begin = [PREFACE, &frame(4, 0, 0, &[]), &frame(1, 0, 1, &[0x82, 0x84, 0x87])];
    let field = [&[0, 1, b'x', 0x7f, 0x81, 0x7c][..], &[b'a'; 16_000]].concat();
    let continuation = frame(9, 0, 1, &field);

    let closed = async {
        // Writing and reading can both fail once the edge has closed the connection.
        let _ = writer.write_all(&[begin.concat(), continuation.repeat(FRAMES)].concat()).await;
        let _ = writer.flush().await;
        let _ = responses.read_to_end(&mut Vec::new()).await;
    };
    tokio::time::timeout(TIMEOUT, closed).await.expect("the connection is closed");
}
