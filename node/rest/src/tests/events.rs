//! Tests over a real socket: in-flight requests and event listeners.

use tokio_tungstenite::tungstenite::ClientRequestBuilder;

use super::*;

/// The API served on an abstract Unix socket, which leaves no file behind.
struct TestServer {
    api: TestApi,
    name: String,
    cancel: CancellationToken,
    serving: tokio::task::JoinHandle<()>,
}

impl TestServer {
    fn new(api: TestApi) -> TestServer {
        let name = format!("atoll-rest-test-{}", uuid::Uuid::new_v4());
        let address = std::os::unix::net::SocketAddr::from_abstract_name(&name).unwrap();
        let listener = std::os::unix::net::UnixListener::bind_addr(&address).unwrap();
        listener.set_nonblocking(true).unwrap();
        let cancel = api.shutdown.clone();
        let serving = tokio::spawn(serve(
            UnixListener::from_std(listener).unwrap(),
            api.router.clone(),
            cancel.clone(),
        ));
        TestServer { api, name, cancel, serving }
    }

    fn connect(&self) -> UnixStream {
        let address = std::os::unix::net::SocketAddr::from_abstract_name(&self.name).unwrap();
        let stream = std::os::unix::net::UnixStream::connect_addr(&address).unwrap();
        stream.set_nonblocking(true).unwrap();
        UnixStream::from_std(stream).unwrap()
    }

    async fn listen(&self, query: &str) -> Result<Socket, tokio_tungstenite::tungstenite::Error> {
        let url = format!("ws://localhost/api/socket.io/?{query}");
        tokio_tungstenite::client_async(url, self.connect()).await.map(|(socket, _)| Socket(socket))
    }

    /// Opens the v2 event socket with a ticket.
    async fn connect_v2(&self, ticket: &str) -> Result<Socket, tokio_tungstenite::tungstenite::Error> {
        let request = ClientRequestBuilder::new("ws://localhost/api/v2/events/eu".parse().unwrap())
            .with_sub_protocol("daytona.events.v1")
            .with_sub_protocol(format!("daytona.ticket.{ticket}"));
        tokio_tungstenite::client_async(request, self.connect()).await.map(|(socket, _)| Socket(socket))
    }
}

struct Socket(tokio_tungstenite::WebSocketStream<UnixStream>);

impl Socket {
    async fn send(&mut self, text: &str) {
        self.0.send(Message::text(text)).await.unwrap();
    }

    /// Returns `None` once the server has closed the connection.
    async fn recv(&mut self) -> Option<String> {
        let received = tokio::time::timeout(Duration::from_secs(10), self.0.next())
            .await
            .expect("timed out waiting for a message");
        match received {
            Some(Ok(Message::Text(text))) => Some(text.to_string()),
            _ => None,
        }
    }

    async fn connected(server: &TestServer) -> Socket {
        let (socket, response) = Socket::connect(server).await;
        assert!(response.starts_with(r#"40{"sid":"#));
        socket
    }

    async fn connect(server: &TestServer) -> (Socket, String) {
        let mut socket = server.listen(EIO).await.unwrap();
        assert!(socket.recv().await.unwrap().starts_with("0{"));
        socket.send(&format!(r#"40{{"token":"{}"}}"#, key().reveal())).await;
        let response = socket.recv().await.unwrap();
        (socket, response)
    }
}

const EIO: &str = "source=sdk-python&sdkVersion=0.226.1&transport=websocket&EIO=4&t=abc";

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(10), future).await.expect("timed out")
}

#[tokio::test]
async fn in_flight_request_completes_during_shutdown() {
    let server = TestServer::new(TestApi::new());
    let mut stream = server.connect();
    let request = format!(
        "POST /api/sandbox/box/start HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {}\r\ncontent-length: 0\r\n\r\n",
        key().reveal()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    with_timeout(async {
        while server.api.last_op().is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;

    server.cancel.cancel();
    server.api.control.gate.notify_one();

    let mut response = String::new();
    with_timeout(stream.read_to_string(&mut response)).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
    assert!(response.contains("\"started\""), "{response}");
    with_timeout(server.serving).await.unwrap();
}

#[tokio::test]
async fn only_response_before_end_of_request_body_closes_connection() {
    let server = TestServer::new(TestApi::new());
    let mut stream = server.connect();
    let post = |key: &str, rest: &str| {
        format!(
            "POST /api/sandbox HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {key}\r\n\
             content-type: application/json\r\n{rest}"
        )
    };
    let requests = [
        post(key().reveal(), "content-length: 1\r\n\r\n["),
        post(key().reveal(), "transfer-encoding: chunked\r\n\r\n1\r\n[\r\n0\r\n\r\n"),
        post("wrong", "content-length: 0\r\n\r\n"),
        post("wrong", "content-length: 2\r\n\r\n"),
    ];

    stream.write_all(requests.concat().as_bytes()).await.unwrap();

    let mut responses = String::new();
    with_timeout(stream.read_to_string(&mut responses)).await.unwrap();
    let summary: Vec<_> = responses
        .split("HTTP/1.1 ")
        .skip(1)
        .map(|response| (&response[..3], response.contains("connection: close")))
        .collect();
    assert_eq!(summary, [("400", false), ("400", false), ("401", false), ("401", true)]);
}

#[tokio::test]
async fn listener_receives_only_own_organizations_sandboxes() {
    let server = TestServer::new(TestApi::new());
    let mut socket = Socket::connected(&server).await;
    let mut foreign = view();
    foreign.record.organization_id = OrganizationId(uuid::Uuid::from_u128(99));

    server.api.events.send(Event::Sandbox(SandboxEvent::Created(Arc::new(foreign)))).unwrap();
    server.api.events.send(Event::Sandbox(SandboxEvent::Created(Arc::new(view())))).unwrap();
    let changed = SandboxEvent::StateChanged { old: SandboxState::Stopped, sandbox: Arc::new(view()) };
    server.api.events.send(Event::Sandbox(changed)).unwrap();

    let event = |text: String| -> Value { serde_json::from_str(text.strip_prefix("42").unwrap()).unwrap() };
    let created = event(socket.recv().await.unwrap());
    assert_eq!(created[0], "sandbox.created");
    Reference::load().check("Sandbox", &created[1], "sandbox.created");
    let updated = event(socket.recv().await.unwrap());
    assert_eq!(updated[0], "sandbox.state.updated");
    assert_eq!((&updated[1]["oldState"], &updated[1]["newState"]), (&json!("stopped"), &json!("started")));
    Reference::load().check("Sandbox", &updated[1]["sandbox"], "sandbox.state.updated");
}

/// SDKs read only the state from a change event, and raise an error immediately.
#[tokio::test]
async fn error_reason_is_sent_before_state_change() {
    let server = TestServer::new(TestApi::new());
    let mut socket = Socket::connected(&server).await;
    let mut failed = view();
    failed.record.phase = Phase::Failed { reason: "line 2 ended with exit code 7".into() };

    let changed = SandboxEvent::StateChanged { old: SandboxState::Starting, sandbox: Arc::new(failed) };
    server.api.events.send(Event::Sandbox(changed)).unwrap();

    let mut recv = async || -> Value {
        serde_json::from_str(socket.recv().await.unwrap().strip_prefix("42").unwrap()).unwrap()
    };
    let full = recv().await;
    assert_eq!((&full[0], &full[1]["state"]), (&json!("sandbox.created"), &json!("error")));
    assert_eq!(full[1]["errorReason"], "line 2 ended with exit code 7");
    let changed = recv().await;
    assert_eq!((&changed[0], &changed[1]["newState"]), (&json!("sandbox.state.updated"), &json!("error")));
    assert_eq!(changed[1]["sandbox"], full[1]);
}

#[tokio::test]
async fn listener_receives_own_and_shared_snapshots() {
    let server = TestServer::new(TestApi::new());
    let mut socket = Socket::connected(&server).await;
    let snapshot =
        |organization_id| Arc::new(("s".to_owned(), SnapshotRecord { organization_id, ..own_snapshot().1 }));
    let send = |event| server.api.events.send(Event::Snapshot(event)).unwrap();

    send(SnapshotEvent::Created(snapshot(Some(OrganizationId(uuid::Uuid::from_u128(99))))));
    send(SnapshotEvent::Created(snapshot(None)));
    let mut recv = async || -> Value {
        serde_json::from_str(socket.recv().await.unwrap().strip_prefix("42").unwrap()).unwrap()
    };
    let created = recv().await;
    assert_eq!((&created[0], &created[1]["general"]), (&json!("snapshot.created"), &json!(true)));
    Reference::load().check("SnapshotDto", &created[1], "snapshot.created");

    let old = atoll_api_rest::SnapshotState::Pulling;
    send(SnapshotEvent::StateChanged { old, snapshot: snapshot(Some(organization_id())) });
    let changed = recv().await;
    assert_eq!(changed[0], "snapshot.state.updated");
    assert_eq!((&changed[1]["oldState"], &changed[1]["newState"]), (&json!("pulling"), &json!("active")));
    Reference::load().check("SnapshotDto", &changed[1]["snapshot"], "snapshot.state.updated");

    send(SnapshotEvent::Removed(snapshot(Some(organization_id()))));
    assert_eq!(recv().await[0], "snapshot.removed");
}

#[tokio::test]
async fn unauthenticated_listener_is_rejected_and_disconnected() {
    let server = TestServer::new(TestApi::new());
    let unknown = ApiKey::from_random([3; 32]);
    for (sent, needle) in [
        ("40".to_owned(), "malformed"),
        (format!(r#"40{{"token":"{}"}}"#, unknown.reveal()), "not known"),
        (r#"40{"token":"a.b.c"}"#.to_owned(), "JWT"),
        ("40/admin,".to_owned(), "namespace"),
    ] {
        let mut socket = server.listen(EIO).await.unwrap();
        socket.recv().await;

        socket.send(&sent).await;

        let rejection = socket.recv().await.unwrap();
        assert!(rejection.starts_with("44") && rejection.contains(needle), "{sent}: {rejection}");
        assert_eq!(socket.recv().await, None);
    }
}

#[tokio::test]
async fn listener_limit_is_enforced_and_slots_are_released() {
    let server = TestServer::new(TestApi::with_listeners(1));
    let _unauthenticated = server.listen(EIO).await.unwrap();
    let mut first = Socket::connected(&server).await;

    assert!(Socket::connect(&server).await.1.contains("too many clients"));
    first.send("41").await;
    assert_eq!(first.recv().await, None);

    with_timeout(async {
        while Socket::connect(&server).await.1.starts_with("44") {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test]
async fn listeners_are_disconnected_on_lag_and_shutdown() {
    let server = TestServer::new(TestApi::new());
    let mut socket = Socket::connected(&server).await;
    // Overflow the channel without yielding, so the listener's task cannot drain it.
    for _ in 0..64 {
        server.api.events.send(Event::Sandbox(SandboxEvent::Created(Arc::new(view())))).unwrap();
    }
    with_timeout(async { while socket.recv().await.is_some() {} }).await;

    let mut idle = Socket::connected(&server).await;
    server.cancel.cancel();
    assert_eq!(idle.recv().await, None);
    with_timeout(server.serving).await.unwrap();
}

#[tokio::test]
async fn listening_requires_engine_io_4_over_websocket() {
    let api = TestApi::new();
    for (query, needle) in [
        ("EIO=3&transport=websocket", "EIO=4"),
        ("EIO=4&transport=polling", "WebSocket"),
        ("EIO=4&transport=websocket", "Connection"),
    ] {
        let response = api.request("GET", &format!("/api/socket.io/?{query}"), Value::Null).await;
        assert!(assert_error(&response, 400, "BAD_REQUEST").contains(needle), "{}", response.body);
    }
}

#[tokio::test]
async fn v2_subscriber_receives_current_state_then_changes() {
    let state = Arc::new(Mutex::new((Desired::Running, Phase::Running)));
    let server = TestServer::new(TestApi::new().with_script({
        let state = state.clone();
        move |op| match healthy(op)? {
            OpResponse::Sandbox(mut view) => {
                (view.record.desired, view.record.phase) = state.lock().clone();
                Ok(OpResponse::Sandbox(view))
            }
            other => Ok(other),
        }
    }));
    let ticket = server.api.request("POST", "/api/v2/events/eu/ticket", Value::Null).await.body;
    let mut socket = server.connect_v2(ticket["ticket"].as_str().unwrap()).await.unwrap();
    for sent in ["{}", r#"{"type": "subscribe"}"#, "["] {
        socket.send(sent).await;
        assert!(socket.recv().await.unwrap().contains("MALFORMED"), "{sent}");
    }
    let mut exchange = async |sent: Value, count: usize| -> Vec<Value> {
        socket.send(&sent.to_string()).await;
        let mut received = Vec::new();
        while received.len() < count {
            received.push(serde_json::from_str(&socket.recv().await.unwrap()).unwrap());
        }
        received
    };

    let oversized = exchange(json!({"type": "subscribe", "ids": [{"id": "x".repeat(2000)}]}), 1).await;
    assert_eq!(oversized[0]["code"], "LIMIT");

    let wanted = json!([{"id": "nobody", "known": false}, {"id": "nobody", "known": true}, {"id": NAME}]);
    let received = exchange(json!({"type": "subscribe", "ids": wanted}), 3).await;
    assert_eq!((&received[0]["code"], &received[0]["id"]), (&json!("NOT_FOUND"), &json!("nobody")));
    assert_eq!((&received[1]["type"], &received[1]["status"]), (&json!("snapshot"), &json!("deleted")));
    assert_eq!((&received[2]["id"], &received[2]["status"]), (&json!(NAME), &json!("running")));

    *state.lock() = (Desired::Paused, Phase::Paused);
    let change = SandboxEvent::StateChanged { old: SandboxState::Started, sandbox: Arc::new(view()) };
    server.api.events.send(Event::Sandbox(change)).unwrap();
    let received = exchange(json!({"type": "ping"}), 2).await;
    let event = received.iter().find(|frame| frame["type"] == "event").unwrap();
    assert_eq!(
        (&event["id"], &event["status"], &event["version"]),
        (&json!(NAME), &json!("paused"), &json!(0))
    );
}

#[tokio::test]
async fn v2_event_socket_requires_valid_ticket() {
    let server = TestServer::new(TestApi::new());
    let issuer = Issuer::new([1; 32]);
    let expires_at_ms = atoll_common::clock::now_ms() + 1_000;

    assert!(server.connect_v2(&issuer.ticket(organization_id(), expires_at_ms, None)).await.is_ok());
    for invalid in [
        String::new(),
        "x".into(),
        issuer.ticket(organization_id(), 1, None),
        Issuer::new([2; 32]).ticket(organization_id(), expires_at_ms, None),
    ] {
        assert!(server.connect_v2(&invalid).await.is_err(), "{invalid}");
    }
}
