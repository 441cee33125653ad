//! Tests egress rules and secret scopes.

use std::sync::Arc;

use atoll_api::egress::{Action, EgressPolicy, Ruleset};
use atoll_api::runner::RunnerEgress;
use http::Request;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::world::{HOST, PLACEHOLDER, VALUE, World, full, http1, http2, text};

const OTHER: &str = "other.example.org";
const READ_DOCS: &str = "allow GET api.example.org/docs/**";

fn set_rules(world: &World, rules: &[&str], default: Action) {
    let policy = EgressPolicy::parse(rules, default, true).unwrap().non_empty();
    world
        .guest
        .rules
        .send_replace(Arc::new(Ruleset::new(&RunnerEgress { policy, ..RunnerEgress::default() }).unwrap()));
}

fn request(method: &str, host: &str, path: &str) -> http::request::Builder {
    Request::builder().method(method).uri(path).header("host", host)
}

async fn send(world: &World, server_name: &str, request: http::request::Builder) -> (u16, String) {
    let mut client = http1(world.tls(server_name, &[]).await.unwrap()).await;
    let response = client.send_request(request.body(full("")).unwrap()).await.unwrap();
    (response.status().as_u16(), text(response).await)
}

#[tokio::test]
async fn only_allowed_requests_arrive_and_their_path_is_normalized() {
    let mut world = World::new(&[HOST]).await;
    set_rules(&world, &["deny api.example.org/docs/private/**", READ_DOCS], Action::Deny);

    for (request, rule) in [
        (request("POST", HOST, "/docs"), "default deny"),
        (request("GET", HOST, "/docs/%2e%2e/admin"), "default deny"),
        (request("GET", HOST, "/docs//%70rivate"), "deny api.example.org/docs/private/**"),
        (request("GET", HOST, "/docs").header("x-http-method-override", "PUT"), "sandbox rule"),
        (request("GET", HOST, "/docs").header("x_http_method-override", "PUT"), "sandbox rule"),
        (request("GET", HOST, "/docs").header("host", OTHER), "match the TLS server name"),
    ] {
        let (status, body) = send(&world, HOST, request).await;
        assert!(status == 403 && body.contains(rule), "{rule}: {status} {body}");
    }
    let allowed = request("GET", HOST, "/admin/../docs/a?b=/../c").header("upgrade", "h2c");
    assert_eq!(send(&world, HOST, allowed).await.0, 200);
    assert_eq!(world.received.recv().await.unwrap().path, "/docs/a?b=/../c");
}

#[tokio::test]
async fn rules_apply_to_http_1_0_with_or_without_a_host() {
    let mut world = World::new(&[HOST]).await;
    set_rules(&world, &[READ_DOCS], Action::Deny);
    let host = format!("Host: {}\r\n", world.authority_name());

    for protocols in [&["http/1.0"][..], &[]] {
        for (head, status) in [
            (format!("POST /docs HTTP/1.0\r\n{host}"), "403"),
            ("GET /admin HTTP/1.0\r\n".to_owned(), "403"),
            (format!("GET /docs HTTP/1.0\r\nHost: {OTHER}\r\n"), "403"),
            ("GET /docs HTTP/1.1\r\nConnection: close\r\n".to_owned(), "403"),
            (format!("GET /docs HTTP/1.0\r\n{host}"), "200"),
            ("GET /docs HTTP/1.0\r\n".to_owned(), "200"),
        ] {
            let (mut client, mut response) = (world.tls(HOST, protocols).await.unwrap(), String::new());
            client.write_all(format!("{head}\r\n").as_bytes()).await.unwrap();
            client.read_to_string(&mut response).await.unwrap();

            assert_eq!(response.split(' ').nth(1), Some(status), "{protocols:?} {head}: {response}");
            if status == "200" {
                let received = world.received.recv().await.unwrap();
                assert_eq!(received.headers["host"], world.authority_name());
            }
        }
    }
    assert!(world.received.is_empty());
}

#[tokio::test]
async fn another_allowed_name_does_not_lift_http_rules() {
    let mut world = World::new(&[HOST, OTHER]).await;
    set_rules(&world, &[READ_DOCS, "allow other.example.org"], Action::Deny);

    // A client sends no SNI for an IP address.
    assert!(world.tls("127.0.0.1", &[]).await.is_err());
    assert_eq!(world.guest.events.lock()[0].action, Action::Deny);
    assert_eq!(send(&world, OTHER, request("PUT", OTHER, "/")).await.0, 403);
    world.resolved.push(OTHER.into());
    assert_eq!(send(&world, OTHER, request("PUT", OTHER, "/")).await.0, 200);
    assert_eq!(send(&world, OTHER, request("PUT", HOST, "/")).await.0, 403);
}

#[tokio::test]
async fn new_rules_apply_to_open_connections() {
    let world = World::new(&[HOST, OTHER]).await;
    let mut passthrough = world.tls_with_real_roots(OTHER).await.unwrap();
    let mut inspected = http2(world.tls(HOST, &["h2"]).await.unwrap()).await;
    let mut client = http1(world.tls(HOST, &[]).await.unwrap()).await;
    let upgrade = request("GET", HOST, "/").header("connection", "upgrade").header("upgrade", "websocket");
    let switched = client.send_request(upgrade.body(full("")).unwrap()).await.unwrap();
    let mut tunnel = TokioIo::new(hyper::upgrade::on(switched).await.unwrap());

    set_rules(&world, &["deny *.example.org"], Action::Allow);

    assert!(passthrough.read_u8().await.is_err() && tunnel.read_u8().await.is_err());
    let get = Request::get(format!("https://{HOST}/")).body(full("")).unwrap();
    assert_eq!(inspected.send_request(get).await.unwrap().status(), 403);
    let expected = "atoll: egress denied by the sandbox rule \"deny *.example.org\"\n";
    assert_eq!(send(&world, OTHER, request("GET", OTHER, "/")).await, (403, expected.into()));
}

#[tokio::test]
async fn secret_is_injected_only_in_scope_and_never_logged() {
    let mut world = World::new(&[HOST]).await;
    set_rules(&world, &[], Action::Allow);
    let scope = format!("GET {}/repos/a/**", world.authority_name());
    world.guest.secrets.lock()[0].hosts = vec![scope.parse().unwrap()];
    let with_key = |method, path| request(method, HOST, path).header("x-key", PLACEHOLDER);

    for request in [with_key("PUT", "/repos/a"), with_key("GET", "/repos/a/../b")] {
        let (status, body) = send(&world, HOST, request).await;
        assert!(status == 403 && body.contains(&scope), "{status} {body}");
    }
    assert_eq!(send(&world, HOST, with_key("GET", "/repos/b/../a?token=hidden")).await.0, 200);
    let received = world.received.recv().await.unwrap();
    assert!(received.path == "/repos/a?token=hidden" && received.headers["x-key"] == VALUE, "{received:?}");
    // Requests without the placeholder are unaffected.
    assert_eq!(send(&world, HOST, request("PUT", HOST, "/repos/b")).await.0, 200);
    let log = format!("{:?}", world.guest.events.lock());
    assert!(log.contains("\"/repos/a\"") && !log.contains("hidden") && !log.contains("sk-the"), "{log}");
}
