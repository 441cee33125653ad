//! Snapshot tests of the CLI's output, against a server that replays API responses. `ATOLL_UPDATE_SNAPSHOTS=1`
//! rewrites the snapshots. Scripts parse piped output, so existing lines in `pipe.txt` must not change.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use atoll_api_rest::Timestamp;
use atoll_common::clock::now_ms;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{Terminal, User};

const RESPONSES: &str = include_str!("snapshots/responses.json");
const HOUR_MS: u64 = 3_600_000;

/// Piped, these commands have different formats with and without `--output table`.
const LISTS: &[&str] = &[
    "sandbox list",
    "snapshot list",
    "volume list",
    "secret list",
    "image list",
    "key list",
    "organization list",
    "cluster status",
    "cluster upgrade-status",
    "cluster quota",
];
const OTHER_COMMANDS: &[&str] = &[
    "sandbox info web",
    "snapshot info atoll-base",
    "volume info data",
    "domain list",
    "organization usage",
    "organization members",
    "node list",
    "profiles",
    "whoami",
    "sandbox ports web",
    "sandbox stop no-such web",
    // The sandbox's daemon lacks the streaming process API.
    "sandbox exec web make",
];

pub fn pipe() {
    let server = ReplayServer::start(RESPONSES);
    let tables = LISTS.iter().map(|command| format!("{command} --output table"));
    let mut transcript = String::new();
    for command in LISTS.iter().chain(OTHER_COMMANDS).map(ToString::to_string).chain(tables) {
        let output = server.user.run(&command.split(' ').collect::<Vec<_>>(), "");
        let stdout = String::from_utf8(output.stdout).unwrap();
        transcript += &format!("$ atoll {command}\n{stdout}[{}]\n\n", output.status);
    }
    assert_snapshot("pipe.txt", &transcript.replace(&server.url, "SERVER"));
}

pub fn terminal() {
    let responses = RESPONSES
        .replace("2026-01-01T00:00:00.000Z", &Timestamp(now_ms() - 3 * HOUR_MS).to_string())
        .replace("2026-01-31T00:00:00.000Z", &Timestamp(now_ms() + 30 * 24 * HOUR_MS).to_string());
    let server = ReplayServer::start(&responses);
    let plain = LISTS.iter().chain(OTHER_COMMANDS).map(|command| format!("NO_COLOR=1 atoll {command}"));
    let styled = ["stty cols 120; atoll sandbox ls", "stty cols 40; atoll sandbox ls", "atoll status"];
    let mut transcript: String =
        plain.chain(styled.map(str::to_owned)).map(|command| server.on_terminal(&command)).collect();

    let empty = json!({
        "/api/api-keys/current": { "name": "founder" },
        "/api/sandbox": { "items": [] },
        "/api/volumes": [],
        "/api/secret": [],
        "/api/domains": [],
    });
    let server = ReplayServer::start(&empty.to_string());
    transcript.extend(
        ["sandbox", "volume", "secret", "domain"].map(|kind| server.on_terminal(&format!("atoll {kind} ls"))),
    );
    assert_snapshot("terminal.txt", &transcript);
}

pub fn unreachable_regions() {
    let mut headers = HeaderMap::new();
    headers.insert("x-atoll-unreachable-regions", HeaderValue::from_static("us,ap"));
    let servers = [HeaderMap::new(), headers].map(|headers| ReplayServer::with_headers(RESPONSES, headers));
    for command in ["sandbox list", "volume list", "top"] {
        let arguments: Vec<&str> = command.split(' ').collect();
        let [complete, partial] = servers.each_ref().map(|server| server.user.run(&arguments, ""));

        assert!(partial.status.success(), "{partial:?}");
        assert_eq!(partial.stdout, complete.stdout);
        assert!(complete.stderr.is_empty(), "{complete:?}");
        let warnings = String::from_utf8(partial.stderr).unwrap();
        for region in ["us", "ap"] {
            assert!(warnings.contains(&format!("region {region} is unreachable")), "{command}: {warnings}");
        }
    }
}

pub fn warnings() {
    let mut headers = HeaderMap::new();
    for value in [r#"299 - "first", 299 - "a \"second\"""#, r#"299 - "first""#] {
        headers.append("warning", HeaderValue::from_static(value));
    }
    let servers = [HeaderMap::new(), headers].map(|headers| ReplayServer::with_headers(RESPONSES, headers));

    let [plain, warned] = servers.each_ref().map(|server| server.user.run(&["sandbox", "list"], ""));

    assert!(warned.status.success(), "{warned:?}");
    assert_eq!(warned.stdout, plain.stdout);
    let expected = "atoll: warning: first\natoll: warning: a \"second\"\n";
    assert_eq!(String::from_utf8(warned.stderr).unwrap(), expected);
}

pub fn faulty_node() {
    let mut responses: Value = serde_json::from_str(RESPONSES).unwrap();
    let cluster = &mut responses["/api/cluster"];
    cluster["nodes"][0]["load"]["fault"] = json!("cannot run sandboxes");
    cluster["warnings"] = json!([{ "severity": "warning", "title": "Node n2 has a fault", "advice": "Repair it.", "page": "failover" }]);
    let server = ReplayServer::start(&responses.to_string());

    let screen = server.on_terminal("NO_COLOR=1 atoll status");

    for text in
        ["1 of 2 ready", "n2    faulty", "warning: Node n2 has a fault. Repair it.", "SERVER/docs/failover"]
    {
        assert!(screen.contains(text), "{text}: {screen}");
    }
}

pub fn newer_server() {
    let mut responses: Value = serde_json::from_str(RESPONSES).unwrap();
    responses["/api/sandbox"]["items"][0]["state"] = json!("moving");
    responses["/api/cluster"]["nodes"][0]["health"] = json!("rebooting");
    let cases = [
        ("sandbox list", "/api/sandbox", "/items/0"),
        ("sandbox info web", "/api/sandbox/web", ""),
        ("snapshot list", "/api/snapshots", "/items/0"),
        ("volume list", "/api/volumes", "/0"),
        ("key list", "/api/api-keys", "/0"),
        ("node list", "/api/cluster", "/nodes/0/load"),
    ];
    for (_, path, object) in cases {
        responses[path].pointer_mut(object).unwrap()["newField"] = json!(7);
    }
    let server = ReplayServer::start(&responses.to_string());

    for (command, ..) in cases {
        let arguments: Vec<&str> = command.split(' ').chain(["--output", "json"]).collect();
        let printed = server.user.run_ok(&arguments);
        assert!(printed.contains(r#""newField": 7"#), "{command}: {printed}");
    }
    assert!(server.user.run_ok(&["sandbox", "list"]).contains("  moving     eu"));
    assert!(server.user.run_ok(&["node", "list", "--output", "json"]).contains(r#""health": "rebooting""#));
}

pub fn failed_drain() {
    let plan = json!({ "left": 1, "volumesLeft": 0, "staying": 0, "unmovable": [], "restarting": [], "onlyHere": 0,
        "onlyHereNames": [] });
    let mut responses: Value = serde_json::from_str(RESPONSES).unwrap();
    responses["/api/cluster/nodes/2b8590f3be45c357/cordon"] = json!({});
    let steps = AtomicUsize::new(0);
    // The first step is the dry run.
    let step = Arc::new(move || match steps.fetch_add(1, Ordering::SeqCst) {
        0 => (StatusCode::OK, Json(plan.clone())),
        _ => (StatusCode::SERVICE_UNAVAILABLE, Json(json!({ "message": "no other node has capacity" }))),
    });
    let routes =
        Router::new().route("/api/cluster/nodes/{id}/drain", post(move || std::future::ready(step())));
    let server = ReplayServer::serve(&responses.to_string(), HeaderMap::new(), |replay| replay.merge(routes));

    let stderr = server.user.run_err(&["node", "drain", "n2"]);

    assert_eq!(stderr.matches("no other node has capacity").count(), 1, "{stderr}");
}

/// A node that waits for an upgrade of the other nodes serves only the status, forced removals and the hold's release.
pub fn waiting_node() {
    const ADVICE: &str = "upgrade n2 to 0.5.0 or later";
    let mut cluster = serde_json::from_str::<Value>(RESPONSES).unwrap()["/api/cluster"].take();
    cluster["version"] = json!(21);
    cluster["nodes"][0]["version"] = json!(21);
    cluster["nodes"][1]["version"] = json!(23);
    let changes = Arc::new(Mutex::new(Vec::new()));
    let recorded = changes.clone();
    let record = delete(move |uri: Uri| {
        recorded.lock().push(uri.to_string());
        std::future::ready(StatusCode::NO_CONTENT)
    });
    let routes = Router::new()
        .route("/api/cluster", get(move || std::future::ready(Json(cluster.clone()))))
        .route("/api/cluster/nodes/{id}", record.clone())
        .route("/api/cluster/hold", record);
    // The user has logged in before the upgrade.
    let is_waiting = Arc::new(AtomicBool::new(false));
    let has_started_to_wait = is_waiting.clone();
    let refuse = from_fn(move |request: Request, next: Next| {
        let is_served = request.uri().path() == "/api/cluster" || request.method() == Method::DELETE;
        let is_refused = has_started_to_wait.load(Ordering::SeqCst) && !is_served;
        async move {
            match is_refused {
                true => (StatusCode::SERVICE_UNAVAILABLE, Json(json!({ "message": ADVICE }))).into_response(),
                false => next.run(request).await,
            }
        }
    });
    let server =
        ReplayServer::serve(RESPONSES, HeaderMap::new(), |replay| replay.merge(routes).layer(refuse));
    is_waiting.store(true, Ordering::SeqCst);

    assert!(server.user.run_err(&["sandbox", "list"]).contains(ADVICE));
    assert!(server.on_terminal("NO_COLOR=1 atoll cluster status").contains("2 of 2 ready"));
    let screen = server.on_terminal("NO_COLOR=1 atoll cluster upgrade-status");
    for row in ["n1    ready   eu      0.6.x         23       done", "us      before 0.5.0  21       pending"]
    {
        assert!(screen.contains(row), "{row}: {screen}");
    }
    assert!(server.user.run_err(&["cluster", "remove-node", "n2"]).contains("upgrade it to 0.5.0"));
    server.user.run_ok(&["cluster", "remove-node", "--force", "n2"]);
    server.user.run_ok(&["cluster", "upgrade-finish"]);
    assert_eq!(*changes.lock(), ["/api/cluster/nodes/2b8590f3be45c357?force=true", "/api/cluster/hold"]);
}

struct ReplayServer {
    url: String,
    user: User,
    _runtime: Runtime,
}

impl ReplayServer {
    /// Serves a JSON object that maps paths to response bodies, and logs a user in.
    fn start(responses: &str) -> ReplayServer {
        ReplayServer::with_headers(responses, HeaderMap::new())
    }

    fn with_headers(responses: &str, headers: HeaderMap) -> ReplayServer {
        ReplayServer::serve(responses, headers, |replay| replay)
    }

    /// `extend` adds routes or middleware to the router that replays the responses.
    fn serve(responses: &str, headers: HeaderMap, extend: impl FnOnce(Router) -> Router) -> ReplayServer {
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let responses: Value = serde_json::from_str(&responses.replace("SERVER", &url)).unwrap();
        let replay = move |uri: Uri| {
            let body = responses.get(uri.path()).cloned().map(Json).ok_or(StatusCode::NOT_FOUND);
            std::future::ready((headers.clone(), body))
        };
        runtime.spawn(axum::serve(listener, extend(Router::new().fallback(replay))).into_future());
        let user = User::new();
        user.run_ok(&["login", &url, "--api-key", "key"]);
        ReplayServer { url, user, _runtime: runtime }
    }

    fn on_terminal(&self, command: &str) -> String {
        let screen = Terminal::start(&self.user, &format!("stty cols 80 rows 24; {command}")).finish();
        // A slow machine shows a spinner, which is erased before the line is printed.
        let lines: Vec<&str> = screen.lines().filter_map(|line| line.rsplit("\r\x1b[2K").next()).collect();
        format!("$ {command}\n{}\n\n", lines.join("\n")).replace(&self.url, "SERVER").replace('\x1b', r"\e")
    }
}

fn assert_snapshot(name: &str, actual: &str) {
    let path = format!("{}/tests/e2e/clients/cli/snapshots/{name}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("ATOLL_UPDATE_SNAPSHOTS").is_some() {
        fs::write(&path, actual).unwrap();
    }
    let expected = fs::read_to_string(path).unwrap();
    for (expected, actual) in expected.split("\n$ ").zip(actual.split("\n$ ")) {
        assert!(expected == actual, "{name} expects:\n{expected}\nbut the output is:\n{actual}");
    }
    assert!(expected == actual, "{name} has a different number of commands");
}
