//! The CLI's choice of node, against servers that fail at a chosen request. The `join` suite uses real nodes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::User;

#[derive(Clone, Copy, PartialEq)]
enum State {
    Up,
    /// Accepts connections and never responds.
    Frozen,
    /// Closes every connection.
    Dead,
    /// Dies while it handles the request whose first line has this prefix.
    DiesAt(&'static str),
}

struct Node {
    url: String,
    state: State,
    /// The method and target of each request that had a key.
    requests: Vec<String>,
    keys: Vec<String>,
}

/// Two nodes, and a user who is logged in to the first.
struct Cluster {
    nodes: Arc<Mutex<Vec<Node>>>,
    user: User,
}

impl Cluster {
    fn start() -> Cluster {
        let cluster = Cluster { nodes: Arc::default(), user: User::new() };
        let url = cluster.add_node();
        cluster.add_node();
        cluster.user.run_ok(&["login", &url, "--api-key", "key"]);
        cluster
    }

    fn add_node(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (nodes, index) = (self.nodes.clone(), self.nodes.lock().len());
        nodes.lock().push(Node {
            url: url.clone(),
            state: State::Up,
            requests: Vec::new(),
            keys: Vec::new(),
        });
        thread::spawn(move || {
            let mut unanswered = Vec::new();
            for stream in listener.incoming().flatten() {
                let state = nodes.lock()[index].state;
                match state {
                    State::Frozen => unanswered.push(stream),
                    State::Dead => drop(stream),
                    State::Up | State::DiesAt(_) => serve(&stream, &nodes, index),
                }
            }
            drop(unanswered);
        });
        url
    }

    fn set(&self, index: usize, state: State) {
        self.nodes.lock()[index].state = state;
    }

    /// Returns how often each node has received the request.
    fn count(&self, request: &str) -> Vec<usize> {
        let count = |node: &Node| node.requests.iter().filter(|line| line.starts_with(request)).count();
        self.nodes.lock().iter().map(count).collect()
    }
}

fn serve(mut stream: &TcpStream, nodes: &Mutex<Vec<Node>>, index: usize) {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let Some(request) = head.first().and_then(|line| line.strip_suffix(" HTTP/1.1")) else { return };
    let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name));
    let mut body = vec![0; header("content-length: ").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).unwrap();

    let mut nodes = nodes.lock();
    let response = respond(request, &nodes, index);
    let node = &mut nodes[index];
    node.requests.extend(header("authorization: ").map(|_| request.to_owned()));
    node.keys.extend(header("authorization: Bearer ").map(str::to_owned));
    if matches!(node.state, State::DiesAt(prefix) if request.starts_with(prefix)) {
        node.state = State::Dead;
        if !request.contains("/logs") {
            return;
        }
    }
    let _ = write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{response}");
}

fn respond(request: &str, nodes: &[Node], index: usize) -> String {
    let describe = |(at, node): (usize, &Node)| {
        json!({ "id": format!("{:016x}", at + 1), "name": "", "region": "eu", "health": "ready", "version": 1,
            "sandboxes": 0, "http": node.url, "ssh": "", "mesh": "", "self": at == index })
    };
    let toolbox = format!("{}/toolbox", nodes[index].url);
    let response = match request.rsplit(['/', '&']).next().unwrap() {
        "config" => json!({ "proxyTemplateUrl": "", "nodesDigest": nodes.len().to_string() }),
        "cluster" => json!({ "clusterId": "ad5eede5-b5c1-46e7-9c04-c8206ff6af96", "groups": [], "version": 1,
            "held": false, "caAwaits": [], "defaultIsolation": "shared-kernel",
            "nodes": nodes.iter().enumerate().map(describe).collect::<Vec<Value>>() }),
        // The output is "one two", and the first response ends after "one ".
        "cursor=0" => return "event: log\ndata: {\"data\":\"b25lIA==\"}\n\n".into(),
        "cursor=4" => {
            return "event: log\ndata: {\"data\":\"dHdv\"}\n\nevent: eof\ndata: {\"cursor\":\"7\"}\n\n"
                .into();
        }
        _ => {
            json!({ "id": "web", "name": "web", "apiKey": "new", "state": "started", "toolboxProxyUrl": toolbox,
            "exitCode": 0 })
        }
    };
    response.to_string()
}

const CREATE_USER: [&str; 3] = ["user", "create", "user@example.org"];

pub fn failed_node() {
    for state in [State::Dead, State::Frozen] {
        let cluster = Cluster::start();
        cluster.set(0, state);

        let output = cluster.user.run(&CREATE_USER, "");

        assert_eq!(output.stdout, b"new\n", "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("is not responding"), "{output:?}");
        assert_eq!(cluster.count("POST /api/users"), [0, 1]);
    }
}

pub fn new_node() {
    let cluster = Cluster::start();
    cluster.add_node();
    cluster.user.run_ok(&CREATE_USER);
    cluster.set(0, State::Dead);
    cluster.set(1, State::Dead);

    cluster.user.run_ok(&CREATE_USER);

    assert_eq!(cluster.count("POST /api/users"), [1, 0, 1]);
    assert_eq!(cluster.count("GET /api/cluster"), [2, 0, 0]);
}

pub fn interrupted_requests() {
    let cluster = Cluster::start();

    cluster.set(0, State::DiesAt("POST /api/users"));
    let stderr = cluster.user.run_err(&CREATE_USER);
    assert!(stderr.contains("may have taken effect"), "{stderr}");
    assert_eq!(cluster.count("POST /api/users"), [1, 0]);

    cluster.set(0, State::DiesAt("GET /api/sandbox/web"));
    cluster.user.run_ok(&["sandbox", "info", "web"]);
    assert_eq!(cluster.count("GET /api/sandbox/web"), [1, 1]);

    cluster.set(0, State::DiesAt("GET /toolbox/web/v2/processes/web/logs"));
    assert_eq!(cluster.user.run_ok(&["sandbox", "exec", "--separate-stderr", "web", "true"]), "one two");
    assert_eq!(cluster.count("POST /toolbox"), [1, 0]);
}

pub fn exported_key() {
    let (own, other) = (Cluster::start(), Cluster { nodes: Arc::default(), user: User::new() });
    let sibling = own.nodes.lock()[1].url.clone();
    let script = r#"
        eval "$(atoll env)"
        test "$DAYTONA_API_KEY" = key
        atoll user create user@example.org --api-url "$SIBLING/api"
        if atoll user create user@example.org --api-url "$OTHER/api"; then exit 1; fi
        if atoll login "$OTHER" </dev/null; then exit 1; fi
        echo other-key | atoll login "$OTHER"
        if atoll user create user@example.org --api-url "$OTHER/api"; then exit 1; fi
        atoll user create user@example.org --profile default
    "#;

    let mut shell = own.user.command("sh");
    let output =
        shell.env("SIBLING", sibling).env("OTHER", other.add_node()).args(["-exc", script]).output().unwrap();

    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(own.count("POST /api/users"), [0, 1]);
    let mut keys = other.nodes.lock()[0].keys.clone();
    keys.dedup();
    assert_eq!(keys, ["other-key"]);
}
