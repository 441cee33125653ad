//! Hostile input: path traversal, oversized fields, invalid WebSocket data and connection floods. The daemon
//! must report errors, bound its memory and keep serving.

use axum::body::Body;
use futures_util::{SinkExt, StreamExt};
use hyper::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::processes::status_kib;
use crate::world::{Setup, Socket, TIMEOUT, World, eventually};

/// Memory limit for a debug build after any of these tests.
const RESIDENT_KIB_MAX: u64 = 96 * 1024;
const CONNECTIONS: usize = 10_000;

impl World {
    async fn assert_healthy(&self) {
        self.get("/version").await.expect(200);
        assert_eq!(self.execute("echo well").await["result"], "well\n");
        let resident = status_kib(self.pid(), "VmRSS");
        assert!(resident < RESIDENT_KIB_MAX, "the daemon uses {resident} KiB");
    }
}

fn percent_encoded(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

#[tokio::test]
#[ignore = "needs root"]
async fn traversal_and_invalid_paths_are_harmless() {
    let world = World::new().await;
    std::fs::write(world.dir.path().join("secret"), "not for the user").unwrap();
    std::fs::set_permissions(
        world.dir.path().join("secret"),
        std::os::unix::fs::PermissionsExt::from_mode(0o600),
    )
    .unwrap();
    let secret = world.dir.path().join("secret");
    let paths = [
        format!("../../..{}", secret.display()),
        format!("{}/../secret", world.home().display()),
        format!("{}/x/../../secret", world.home().display()),
        "/etc/shadow".into(),
        "../".repeat(2000) + "etc/shadow",
        "/proc/self/mem".into(),
        "/proc/1/environ".into(),
        "/dev/zero".into(),
        "/dev/kmsg".into(),
        "a\0b".into(),
        "\u{202e}../\u{feff}".into(),
        "..\\..\\etc\\shadow".into(),
        "~root/.ssh/id_rsa".into(),
        "file:///etc/shadow".into(),
        "%2e%2e%2fetc%2fshadow".into(),
        "x".repeat(5000),
        "d/".repeat(5000),
        "-rf".into(),
        "".into(),
    ];

    for path in &paths {
        let path = percent_encoded(path);
        for (method, route) in [
            (Method::GET, format!("/files/download?path={path}")),
            (Method::GET, format!("/files?path={path}&depth=3")),
            (Method::GET, format!("/files/info?path={path}")),
            (Method::GET, format!("/files/find?path={path}&pattern=root")),
            (Method::GET, format!("/files/search?path={path}&pattern=*")),
            (Method::GET, format!("/files/{path}")),
            (Method::GET, format!("/git/status?path={path}")),
            (Method::POST, format!("/files/permissions?path={path}&mode=777")),
            (Method::POST, format!("/files/move?source={path}&destination=moved")),
            (Method::POST, format!("/files/move?source={path}&destination={path}")),
            (Method::POST, format!("/files/folder?path={path}%2Fbelow&mode=755")),
            (Method::POST, format!("/files/upload-v2?path={path}%2Fbelow")),
        ] {
            let response = world.call(method.clone(), &route, Body::from("content"), &[]).await;
            assert!(
                response.status.as_u16() < 500,
                "{method} {route}: {} {}",
                response.status,
                response.text()
            );
            assert!(!response.text().contains("not for the user"), "{route}");
        }
        let bulk = world.post("/files/bulk-download", json!({ "paths": [path] })).await.expect(200);
        assert!(!bulk.text().contains("not for the user"), "{path}");
    }

    assert_eq!(std::fs::read_to_string(&secret).unwrap(), "not for the user");
    world.assert_healthy().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn oversized_fields_cause_no_server_errors() {
    let world = World::new().await;
    let huge = "x".repeat(1024 * 1024);
    let long = "x".repeat(7 * 1024 * 1024);
    let many = vec!["no/such/file"; 200_000];
    let deep = format!("{}1{}", "[".repeat(100_000), "]".repeat(100_000));

    for (route, body) in [
        ("/process/execute", json!({ "command": long })),
        ("/process/execute", json!({ "command": "true", "cwd": huge })),
        ("/process/execute", json!({ "command": "true", "envs": { "A": long } })),
        ("/process/execute", json!({ "command": "true", "envs": { huge.as_str(): "a" } })),
        ("/process/execute", json!({ "command": "true", "timeout": i64::MAX })),
        ("/process/execute", json!({ "command": "true", "timeout": -1 })),
        ("/process/code-run", json!({ "code": "pass", "language": "python", "argv": [huge] })),
        ("/process/session", json!({ "sessionId": huge })),
        ("/process/pty", json!({ "id": huge })),
        ("/process/pty", json!({ "id": "p", "cols": 70_000, "rows": -1 })),
        ("/process/interpreter/context", json!({ "cwd": huge, "language": huge })),
        ("/files/replace", json!({ "files": many, "pattern": "a", "newValue": "b" })),
        ("/files/replace", json!({ "files": [], "pattern": huge, "newValue": huge })),
        ("/files/bulk-download", json!({ "paths": [huge] })),
        ("/git/clone", json!({ "url": huge, "path": huge })),
        ("/git/add", json!({ "path": "/tmp", "files": many })),
        ("/git/commit", json!({ "path": "/tmp", "message": long, "author": "a", "email": "b" })),
        ("/git/config", json!({ "key": huge, "value": huge })),
        ("/git/credentials", json!({ "username": huge, "password": huge })),
        ("/init", json!({ "token": long })),
    ] {
        let response = world.post(route, body).await;
        assert!(response.status.as_u16() < 500, "{route}: {} {}", response.status, response.text());
    }
    for route in ["/process/execute", "/process/session", "/env", "/git/clone", "/files/replace"] {
        for body in [&deep, "{\"command\":\"\\ud8", "nul", "\u{feff}{}", "[]", "{\"set\":{\"A\":1e999}}"] {
            let response = world.call(Method::POST, route, Body::from(body.to_owned()), &[]).await;
            assert!(
                response.status.is_client_error(),
                "{route} {}: {}",
                &body[..body.len().min(40)],
                response.status
            );
        }
    }
    // Headers and request targets are limited too.
    for request in [
        format!("GET /{} HTTP/1.1\r\nHost: x\r\n\r\n", "y".repeat(1024 * 1024)),
        format!("GET /version HTTP/1.1\r\nHost: x\r\nX-Long: {}\r\n\r\n", "y".repeat(1024 * 1024)),
        format!("GET /version HTTP/1.1\r\nHost: x\r\n{}\r\n", "X-Many: y\r\n".repeat(20_000)),
        "GET /version HTTP/9.9\r\n\r\n\0\u{1}\u{2}".to_owned(),
        "POST /init HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffffffff1\r\n"
            .to_owned(),
        "POST /init HTTP/1.1\r\nHost: x\r\nContent-Length: -5\r\n\r\n".to_owned(),
    ] {
        let response = send_raw(world.connect().await, request.as_bytes()).await;
        assert!(response.is_empty() || response.starts_with("HTTP/1.1 4"), "{:.60}: {response}", request);
    }
    world.assert_healthy().await;
}

/// Sends raw bytes and reads until the daemon closes the connection.
async fn send_raw(mut stream: TcpStream, bytes: &[u8]) -> String {
    // The write fails if the request is rejected midway, but there may still be a response.
    let _ = stream.write_all(bytes).await;
    let mut response = Vec::new();
    let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response))
        .await
        .expect("the daemon closes the connection");
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test]
#[ignore = "needs root"]
async fn invalid_websocket_data_closes_only_that_socket() {
    let entrypoint = ["sh", "-c", "echo runs; exec sleep 300"].map(str::to_owned).into();
    let world = World::with(Setup { entrypoint, ..Setup::default() }).await;
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    let running = json!({ "command": "sleep 300", "runAsync": true });
    let id = world.post("/process/session/s/exec", running).await.expect(202).json();
    let logs = format!("/process/session/s/command/{}/logs?follow=true", id["cmdId"].as_str().unwrap());
    world.post("/process/pty", json!({ "id": "p" })).await.expect(201);
    let mut noise = Noise(7);

    for path in [
        "/process/pty/p/connect",
        "/process/pty/create-connect?id=made",
        "/process/interpreter/execute",
        "/process/session/entrypoint/logs?follow=true",
        &logs,
        WEB_TERMINAL,
    ] {
        for garbage in 0..6 {
            if garbage > 0 && path.contains("create-connect") {
                let _ = world.delete("/process/pty/made").await;
            }
            let mut socket = open_socket(&world, path).await;
            let sent = match garbage {
                0 => socket.send(Message::Binary(noise.bytes(50_000).into())).await,
                1 => socket.send(Message::Text("{\"code\":1,\"rows\":".repeat(1000).into())).await,
                2 => socket.send(Message::Binary(vec![0; 17 * 1024 * 1024].into())).await,
                3 => socket.send(Message::Ping(noise.bytes(125).into())).await,
                // Random bytes instead of valid frames.
                4 => socket.get_mut().write_all(&noise.bytes(100_000)).await.map_err(Into::into),
                // Only the header of a frame of 2^62 bytes.
                _ => socket
                    .get_mut()
                    .write_all(&[0x82, 0xff, 0x40, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4])
                    .await
                    .map_err(Into::into),
            };
            // The daemon may have closed the socket during the write.
            drop(sent);
            if matches!(garbage, 2 | 4 | 5) {
                expect_closed(&mut socket, &format!("{path} with garbage {garbage}")).await;
            }
        }
        world.get("/version").await.expect(200);
    }
    world.assert_healthy().await;
}

const WEB_TERMINAL: &str = "the web terminal";

async fn open_socket(world: &World, path: &str) -> Socket {
    if path != WEB_TERMINAL {
        return world.websocket(path, "").await.0;
    }
    let stream = TcpStream::connect(world.web_terminal()).await.unwrap();
    let request = "ws://sandbox/ws".into_client_request().unwrap();
    let (socket, _): (WebSocketStream<TcpStream>, _) =
        tokio_tungstenite::client_async(request, stream).await.unwrap();
    socket
}

async fn expect_closed(socket: &mut Socket, description: &str) {
    let end = async { while let Some(Ok(_)) = socket.next().await {} };
    tokio::time::timeout(TIMEOUT, end)
        .await
        .unwrap_or_else(|_| panic!("{description}: the socket was not closed"));
}

/// A deterministic pseudorandom generator.
struct Noise(u64);

impl Noise {
    fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count)
            .map(|_| {
                self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                self.0.to_be_bytes()[0]
            })
            .collect()
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn incomplete_requests_do_not_block_other_clients() {
    let world = World::new().await;
    let partial_requests = [
        "GET /vers",
        "GET /version HTTP/1.1\r\nHost: x\r\nX-Half",
        "POST /process/execute HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n{\"command\":",
        "POST /files/upload-v2?path=half HTTP/1.1\r\nHost: x\r\nContent-Length: 100000000\r\n\r\nhalf",
        "GET /process/pty/create-connect?id=half HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\n",
    ];
    let mut streams = Vec::new();

    for partial in partial_requests {
        for _ in 0..100 {
            let mut stream = world.connect().await;
            stream.write_all(partial.as_bytes()).await.unwrap();
            streams.push(stream);
        }
        world.assert_healthy().await;
    }
    // Disconnect without completing the requests.
    drop(streams);
    world.assert_healthy().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn idle_connection_flood_exhausts_neither_memory_nor_slots() {
    let world = World::new().await;
    let mut idle = Vec::with_capacity(CONNECTIONS);

    for number in 0..CONNECTIONS {
        idle.push(match number % 2 {
            0 => world.connect_unauthenticated().await,
            _ => world.connect().await,
        });
        if number % 1000 == 999 {
            world.assert_healthy().await;
        }
    }

    let owner = hyper::Request::get("/version").header("host", "sandbox").body(Body::empty()).unwrap();
    // The owner is still served. Its router has no such route.
    world.send_as_owner(owner).await.expect(404);
    world.assert_healthy().await;
    drop(idle);
    world.assert_healthy().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn active_connection_is_not_evicted() {
    let world = World::new().await;
    let waiting = world.post("/process/execute", json!({ "command": "read line < gate; echo $line" }));
    let busy = async {
        world.execute("mkfifo gate").await;
        waiting.await.expect(200).json()
    };
    let flood = async {
        // Wait until the command is blocked.
        let wait_for_command = "while ! pgrep -f '[r]ead line' >/dev/null; do sleep 0.01; done";
        world.execute(wait_for_command).await;
        let mut idle = Vec::new();
        for _ in 0..1500 {
            idle.push(world.connect().await);
        }
        world.execute("echo through > gate").await;
        idle
    };

    let (result, _idle): (Value, _) = tokio::join!(busy, flood);

    assert_eq!(result["result"], "through\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn burst_of_authenticated_connections_is_served() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let world = World::new().await;
    world.signal(rustix::process::Signal::STOP);
    let mut burst = Vec::new();
    for _ in 0..100 {
        burst.push(world.connect().await);
    }
    world.signal(rustix::process::Signal::CONT);

    for stream in &mut burst {
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), b'H');
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn websockets_beyond_the_limit_are_rejected() {
    const OPEN_MAX: usize = 512;
    let entrypoint = ["sh", "-c", "echo runs; exec sleep 300"].map(str::to_owned).into();
    let world = World::with(Setup { entrypoint, ..Setup::default() }).await;
    let follow = "/process/session/entrypoint/logs?follow=true";
    let mut followers = Vec::new();
    for _ in 0..OPEN_MAX {
        followers.push(world.websocket(follow, "").await.0);
    }

    let headers = [
        ("connection", "upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA=="),
    ];
    for path in [follow, "/process/pty/create-connect?id=p", "/process/interpreter/execute"] {
        world.call(Method::GET, path, Body::empty(), &headers).await.expect_error(409, "CONFLICT");
    }
    world.assert_healthy().await;
    assert_eq!(world.get("/process/pty").await.expect(200).json(), json!({ "sessions": [] }));

    // Closing a socket releases its permit.
    followers.pop().unwrap().close(None).await.unwrap();
    eventually("a new WebSocket is accepted", async || {
        world.call(Method::GET, follow, Body::empty(), &headers).await.status == 101
    })
    .await;
}
