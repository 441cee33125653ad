//! Tests that an allowed name does not open other sites at its address.

use std::net::SocketAddr;
use std::sync::Arc;

use atoll_api::egress::{Action, EgressPolicy, Ruleset};
use atoll_api::runner::RunnerEgress;
use http::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::world::{HOST, World, full, http1, text};

const OTHER: &str = "other.example.org";

async fn allow_listed() -> World {
    let world = World::new(&[HOST, OTHER]).await;
    world.guest.secrets.lock().clear();
    set_egress(&world, &RunnerEgress { domains: vec![HOST.into()], ..RunnerEgress::default() });
    world
}

fn set_egress(world: &World, egress: &RunnerEgress) {
    world.guest.rules.send_replace(Arc::new(Ruleset::new(egress).unwrap()));
}

/// Starts a server for one connection. It echoes if `is_echo`, and returns all that it has received.
async fn raw_server(is_echo: bool) -> (SocketAddr, tokio::task::JoinHandle<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tokio::spawn(async move {
        let (mut stream, mut received) = (listener.accept().await.unwrap().0, Vec::new());
        while let Ok(length @ 1..) = stream.read_buf(&mut received).await {
            if is_echo {
                stream.write_all(&received[received.len() - length..]).await.unwrap();
            }
        }
        received
    });
    (address, server)
}

#[tokio::test]
async fn server_name_is_checked_without_terminating_tls() {
    let world = allow_listed().await;

    let mut client = http1(world.tls_with_real_roots(HOST).await.unwrap()).await;
    let request = Request::get("/").header("host", HOST).body(full("")).unwrap();
    assert_eq!(client.send_request(request).await.unwrap().status(), 200);

    let error = world.tls_with_real_roots(OTHER).await.unwrap_err();
    assert!(error.to_string().contains("AccessDenied"), "{error}");
}

#[tokio::test]
async fn host_of_every_plain_request_is_checked() {
    let world = allow_listed().await;
    let mut client = http1(world.connect_to(world.serve_plain_http().await).await).await;

    for (uri, host, status) in [
        ("/", HOST, 200),
        ("/", OTHER, 403),
        ("http://other.example.org/", HOST, 403),
        ("/", "127.0.0.1", 403),
        ("/", HOST, 200),
    ] {
        // The server would accept the upgrade, after which no request could be checked.
        let request = Request::get(uri).header("host", host).header("upgrade", "h2c");
        client.ready().await.unwrap();
        let response = client.send_request(request.body(full("")).unwrap()).await.unwrap();
        assert_eq!(response.status(), status, "{uri} {host}");
        text(response).await;
    }
}

#[tokio::test]
async fn unreadable_hello_does_not_reach_the_server() {
    let world = allow_listed().await;
    let (address, server) = raw_server(false).await;

    let mut client = world.connect_to(address).await;
    client.write_all(b"\x16\x03\x01\x00\x05\x01\x00\x00\x01\x00").await.unwrap();

    assert!(client.read_u8().await.is_err());
    assert_eq!(server.await.unwrap(), b"");
}

#[tokio::test]
async fn slow_request_does_not_pass_as_another_protocol() {
    let world = allow_listed().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = world.connect_to(listener.local_addr().unwrap()).await;
    let (mut server, _) = listener.accept().await.unwrap();

    client.write_all(b"GET").await.unwrap();
    server.read_exact(&mut [0; 3]).await.unwrap();
    client.write_all(format!(" / HTTP/1.1\r\nHost: {OTHER}\r\n\r\n").as_bytes()).await.unwrap();

    assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn other_protocols_are_relayed_unchanged() {
    let world = allow_listed().await;
    let large: Vec<u8> = (0..3_000_000_u32).map(|number| (number % 251) as u8).collect();
    // An HTTP rule for another host must not close the other ports of this one.
    let rules = ["allow api.example.org", "allow GET other.example.org"];
    let policy = EgressPolicy::parse(&rules, Action::Deny, false).unwrap().non_empty();
    set_egress(&world, &RunnerEgress { policy, ..RunnerEgress::default() });

    for sent in [&b"SSH-2.0-x\r\n"[..], b"ping", &large] {
        let (address, server) = raw_server(true).await;
        let (mut client, mut echoed) = (world.connect_to(address).await, vec![0; sent.len()]);
        let (mut reader, mut writer) = client.split();

        tokio::try_join!(writer.write_all(sent), reader.read_exact(&mut echoed)).unwrap();
        client.shutdown().await.unwrap();

        assert!(echoed == sent && server.await.unwrap() == sent);
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    }
}
