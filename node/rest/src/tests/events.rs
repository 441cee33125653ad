//! Tests over a real socket: in-flight requests and event listeners.

use tokio_tungstenite::tungstenite::ClientRequestBuilder;

use super::*;

/// The API served on an abstract Unix socket, which leaves no file behind.
struct Served {
    world: World,
    name: String,
    cancel: CancellationToken,
    serving: tokio::task::JoinHandle<()>,
}

impl Served {
    fn new(world: World) -> Served {
        let name = format!("atoll-rest-test-{}", uuid::Uuid::new_v4());
        let address = std::os::unix::net::SocketAddr::from_abstract_name(&name).unwrap();
        let listener = std::os::unix::net::UnixListener::bind_addr(&address).unwrap();
        listener.set_nonblocking(true).unwrap();
        let cancel = world.closing.clone();
        let serving = tokio::spawn(serve(
            UnixListener::from_std(listener).unwrap(),
            world.router.clone(),
            cancel.clone(),
        ));
        Served { world, name, cancel, serving }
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
    async fn wait_with(&self, ticket: &str) -> Result<Socket, tokio_tungstenite::tungstenite::Error> {
        let request = ClientRequestBuilder::new("ws://localhost/api/v2/events/eu".parse().unwrap())
            .with_sub_protocol("daytona.events.v1")
            .with_sub_protocol(format!("daytona.ticket.{ticket}"));
        tokio_tungstenite::client_async(request, self.connect()).await.map(|(socket, _)| Socket(socket))
    }
}

struct Socket(tokio_tungstenite::WebSocketStream<UnixStream>);

impl Socket {
    async fn say(&mut self, text: &str) {
        self.0.send(Message::text(text)).await.unwrap();
    }

    /// Returns `None` once the server has closed the connection.
    async fn hear(&mut self) -> Option<String> {
        let heard =
            tokio::time::timeout(Duration::from_secs(10), self.0.next()).await.expect("timed out waiting for a message");
        match heard {
            Some(Ok(Message::Text(text))) => Some(text.to_string()),
            _ => None,
        }
    }

    async fn connected(served: &Served) -> Socket {
        let (socket, response) = Socket::connect(served).await;
        assert!(response.starts_with(r#"40{"sid":"#));
        socket
    }

    async fn connect(served: &Served) -> (Socket, String) {
        let mut socket = served.listen(EIO).await.unwrap();
        assert!(socket.hear().await.unwrap().starts_with("0{"));
        socket.say(&format!(r#"40{{"token":"{}"}}"#, key().reveal())).await;
        let response = socket.hear().await.unwrap();
        (socket, response)
    }
}

const EIO: &str = "source=sdk-python&sdkVersion=0.226.1&transport=websocket&EIO=4&t=abc";

async fn within<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(10), what).await.expect("timed out")
}

#[tokio::test]
async fn a_request_in_flight_is_finished_at_shutdown() {
    let served = Served::new(World::new());
    let mut stream = served.connect();
    let request = format!(
        "POST /api/sandbox/box/start HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {}\r\ncontent-length: 0\r\n\r\n",
        key().reveal()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    within(async {
        while served.world.last_asked().is_none() {
            tokio::task::yield_now().await;
        }
    })
    .await;

    served.cancel.cancel();
    served.world.control.gate.notify_one();

    let mut answer = String::new();
    within(stream.read_to_string(&mut answer)).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
    assert!(answer.contains("\"started\""), "{answer}");
    within(served.serving).await.unwrap();
}

#[tokio::test]
async fn a_listener_hears_of_its_organizations_sandboxes_only() {
    let served = Served::new(World::new());
    let mut socket = Socket::connected(&served).await;
    let mut foreign = view();
    foreign.record.organization_id = OrganizationId(uuid::Uuid::from_u128(99));

    served.world.events.send(Event::Sandbox(SandboxEvent::Created(Arc::new(foreign)))).unwrap();
    served.world.events.send(Event::Sandbox(SandboxEvent::Created(Arc::new(view())))).unwrap();
    let changed = SandboxEvent::StateChanged { old: SandboxState::Stopped, sandbox: Arc::new(view()) };
    served.world.events.send(Event::Sandbox(changed)).unwrap();

    let event = |text: String| -> Value { serde_json::from_str(text.strip_prefix("42").unwrap()).unwrap() };
    let created = event(socket.hear().await.unwrap());
    assert_eq!(created[0], "sandbox.created");
    Reference::ours().check("Sandbox", &created[1], "sandbox.created");
    let updated = event(socket.hear().await.unwrap());
    assert_eq!(updated[0], "sandbox.state.updated");
    assert_eq!((&updated[1]["oldState"], &updated[1]["newState"]), (&json!("stopped"), &json!("started")));
    Reference::ours().check("Sandbox", &updated[1]["sandbox"], "sandbox.state.updated");
}

/// SDKs read only the state from a change event, and raise an error immediately.
#[tokio::test]
async fn a_listener_has_the_reason_before_it_hears_of_a_failure() {
    let served = Served::new(World::new());
    let mut socket = Socket::connected(&served).await;
    let mut failed = view();
    failed.record.phase = Phase::Failed { reason: "line 2 ended with exit code 7".into() };

    let changed = SandboxEvent::StateChanged { old: SandboxState::Starting, sandbox: Arc::new(failed) };
    served.world.events.send(Event::Sandbox(changed)).unwrap();

    let mut hear = async || -> Value {
        serde_json::from_str(socket.hear().await.unwrap().strip_prefix("42").unwrap()).unwrap()
    };
    let whole = hear().await;
    assert_eq!((&whole[0], &whole[1]["state"]), (&json!("sandbox.created"), &json!("error")));
    assert_eq!(whole[1]["errorReason"], "line 2 ended with exit code 7");
    let changed = hear().await;
    assert_eq!((&changed[0], &changed[1]["newState"]), (&json!("sandbox.state.updated"), &json!("error")));
    assert_eq!(changed[1]["sandbox"], whole[1]);
}

#[tokio::test]
async fn a_listener_hears_of_its_organizations_snapshots_and_of_everybodys() {
    let served = Served::new(World::new());
    let mut socket = Socket::connected(&served).await;
    let snapshot =
        |organization_id| Arc::new(("s".to_owned(), SnapshotRecord { organization_id, ..own_snapshot().1 }));
    let say = |event| served.world.events.send(Event::Snapshot(event)).unwrap();

    say(SnapshotEvent::Created(snapshot(Some(OrganizationId(uuid::Uuid::from_u128(99))))));
    say(SnapshotEvent::Created(snapshot(None)));
    let mut hear = async || -> Value {
        serde_json::from_str(socket.hear().await.unwrap().strip_prefix("42").unwrap()).unwrap()
    };
    let created = hear().await;
    assert_eq!((&created[0], &created[1]["general"]), (&json!("snapshot.created"), &json!(true)));
    Reference::ours().check("SnapshotDto", &created[1], "snapshot.created");

    let old = atoll_api_rest::SnapshotState::Pulling;
    say(SnapshotEvent::StateChanged { old, snapshot: snapshot(Some(organization_id())) });
    let changed = hear().await;
    assert_eq!(changed[0], "snapshot.state.updated");
    assert_eq!((&changed[1]["oldState"], &changed[1]["newState"]), (&json!("pulling"), &json!("active")));
    Reference::ours().check("SnapshotDto", &changed[1]["snapshot"], "snapshot.state.updated");

    say(SnapshotEvent::Removed(snapshot(Some(organization_id()))));
    assert_eq!(hear().await[0], "snapshot.removed");
}

#[tokio::test]
async fn a_listener_without_a_valid_key_is_told_so_and_let_go() {
    let served = Served::new(World::new());
    let unknown = ApiKey::from_random([3; 32]);
    for (said, word) in [
        ("40".to_owned(), "malformed"),
        (format!(r#"40{{"token":"{}"}}"#, unknown.reveal()), "not known"),
        (r#"40{"token":"a.b.c"}"#.to_owned(), "JWT"),
        ("40/admin,".to_owned(), "namespace"),
    ] {
        let mut socket = served.listen(EIO).await.unwrap();
        socket.hear().await;

        socket.say(&said).await;

        let refusal = socket.hear().await.unwrap();
        assert!(refusal.starts_with("44") && refusal.contains(word), "{said}: {refusal}");
        assert_eq!(socket.hear().await, None);
    }
}

#[tokio::test]
async fn listeners_are_bounded_and_a_place_is_free_again_when_one_leaves() {
    let served = Served::new(World::with_listeners(1));
    let _unauthenticated = served.listen(EIO).await.unwrap();
    let mut first = Socket::connected(&served).await;

    assert!(Socket::connect(&served).await.1.contains("too many clients"));
    first.say("41").await;
    assert_eq!(first.hear().await, None);

    within(async {
        while Socket::connect(&served).await.1.starts_with("44") {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_listener_that_lags_is_let_go_and_closing_ends_the_rest() {
    let served = Served::new(World::new());
    let mut socket = Socket::connected(&served).await;
    // Overflow the channel without yielding, so the listener's task cannot drain it.
    for _ in 0..64 {
        served.world.events.send(Event::Sandbox(SandboxEvent::Created(Arc::new(view())))).unwrap();
    }
    within(async { while socket.hear().await.is_some() {} }).await;

    let mut patient = Socket::connected(&served).await;
    served.cancel.cancel();
    assert_eq!(patient.hear().await, None);
    within(served.serving).await.unwrap();
}

#[tokio::test]
async fn only_websockets_of_engine_io_4_may_listen() {
    let world = World::new();
    for (query, word) in [
        ("EIO=3&transport=websocket", "EIO=4"),
        ("EIO=4&transport=polling", "WebSocket"),
        ("EIO=4&transport=websocket", "Connection"),
    ] {
        let answer = world.ask("GET", &format!("/api/socket.io/?{query}"), Value::Null).await;
        assert!(refused(&answer, 400, "BAD_REQUEST").contains(word), "{}", answer.body);
    }
}

#[tokio::test]
async fn who_waits_for_sandboxes_is_told_what_they_are_and_what_they_become() {
    let state = Arc::new(Mutex::new((Desired::Running, Phase::Running)));
    let served = Served::new(World::new().answering({
        let state = state.clone();
        move |op| match healthy(op)? {
            OpResponse::Sandbox(mut view) => {
                (view.record.desired, view.record.phase) = state.lock().unwrap().clone();
                Ok(OpResponse::Sandbox(view))
            }
            other => Ok(other),
        }
    }));
    let ticket = served.world.ask("POST", "/api/v2/events/eu/ticket", Value::Null).await.body;
    let mut socket = served.wait_with(ticket["ticket"].as_str().unwrap()).await.unwrap();
    for said in ["{}", r#"{"type": "subscribe"}"#, "["] {
        socket.say(said).await;
        assert!(socket.hear().await.unwrap().contains("MALFORMED"), "{said}");
    }
    let mut asked = async |said: Value, answers: usize| -> Vec<Value> {
        socket.say(&said.to_string()).await;
        let mut heard = Vec::new();
        while heard.len() < answers {
            heard.push(serde_json::from_str(&socket.hear().await.unwrap()).unwrap());
        }
        heard
    };

    let oversized = asked(json!({"type": "subscribe", "ids": [{"id": "x".repeat(2000)}]}), 1).await;
    assert_eq!(oversized[0]["code"], "LIMIT");

    let wanted = json!([{"id": "nobody", "known": false}, {"id": "nobody", "known": true}, {"id": NAME}]);
    let heard = asked(json!({"type": "subscribe", "ids": wanted}), 3).await;
    assert_eq!((&heard[0]["code"], &heard[0]["id"]), (&json!("NOT_FOUND"), &json!("nobody")));
    assert_eq!((&heard[1]["type"], &heard[1]["status"]), (&json!("snapshot"), &json!("deleted")));
    assert_eq!((&heard[2]["id"], &heard[2]["status"]), (&json!(NAME), &json!("running")));

    *state.lock().unwrap() = (Desired::Paused, Phase::Paused);
    let change = SandboxEvent::StateChanged { old: SandboxState::Started, sandbox: Arc::new(view()) };
    served.world.events.send(Event::Sandbox(change)).unwrap();
    let heard = asked(json!({"type": "ping"}), 2).await;
    let told = heard.iter().find(|frame| frame["type"] == "event").unwrap();
    assert_eq!((&told["id"], &told["status"], &told["version"]), (&json!(NAME), &json!("paused"), &json!(0)));
}

#[tokio::test]
async fn a_socket_for_waiting_opens_with_a_ticket_only() {
    let served = Served::new(World::new());
    let issuer = Issuer::new([1; 32]);
    let ends_ms = atoll_common::clock::now_ms() + 1_000;

    assert!(served.wait_with(&issuer.ticket(organization_id(), ends_ms)).await.is_ok());
    for wrong in [
        String::new(),
        "x".into(),
        issuer.ticket(organization_id(), 1),
        Issuer::new([2; 32]).ticket(organization_id(), ends_ms),
    ] {
        assert!(served.wait_with(&wrong).await.is_err(), "{wrong}");
    }
}
