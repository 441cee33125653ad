//! Tests previews, the toolbox and SSH through nodes that do not own the sandbox.

use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use atoll_wait::TIMEOUT;
use futures_util::{SinkExt, StreamExt};
use reqwest::Method;
use serde_json::json;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::TestCase;
use crate::harness::world::{TestSandbox, US, World};

pub const TESTS: &[TestCase] = &[
    ("preview_accepts_header_query_signed_url_or_public_flag", preview_credentials),
    ("preview_strips_the_authorization_header", authorization_is_stripped),
    ("server_sent_events_are_not_buffered", events_stream),
    ("large_bodies_pass_both_ways", large_bodies),
    ("websockets_pass_through_a_preview", websocket),
    ("a_terminal_works_over_websocket_through_another_node", pty),
    ("files_upload_and_download_through_another_node", files),
    ("early_rejection_of_a_body_returns_the_daemons_response", rejected_body),
    ("requests_reset_the_idle_timer_unless_opted_out", idle_timer),
    ("ssh_runs_commands_through_any_node", ssh_exec),
    ("ssh_allocates_a_pty", ssh_terminal),
    ("scp_and_sftp_transfer_files", ssh_files),
    ("ssh_forwards_local_ports", ssh_forward),
    ("ssh_forwards_hundreds_of_connections_and_still_opens_a_terminal", ssh_many_connections),
    ("ssh_starts_and_reaches_a_server_as_remote_editors_do", ssh_editor),
    ("ssh_forwards_remote_ports", ssh_reverse),
    ("ssh_forwards_sockets_both_ways", ssh_sockets),
    ("ssh_forwards_the_agent", ssh_agent),
    ("all_nodes_share_one_ssh_host_key", ssh_known_hosts),
    ("ssh_uses_the_sandboxs_path_variable", ssh_path),
    ("revoked_ssh_token_is_rejected_and_disconnected", ssh_revoked),
];

const SERVER: &str = r#"
import http.server, json, time
class H(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    def do_GET(self):
        if self.path == '/events':
            self.send_response(200); self.send_header('Content-Type', 'text/event-stream'); self.send_header('Connection', 'close'); self.end_headers()
            self.wfile.write(b'data: first\n\n'); self.wfile.flush()
            time.sleep(3)
            self.wfile.write(b'data: last\n\n'); self.close_connection = True
            return
        if self.path.startswith('/big'):
            self.send_response(200); self.send_header('Content-Length', str(64 << 20)); self.end_headers()
            for _ in range(64): self.wfile.write(b'x' * (1 << 20))
            return
        body = json.dumps({'path': self.path, 'headers': {k.lower(): v for k, v in self.headers.items()}}).encode()
        self.send_response(200); self.send_header('Content-Length', str(len(body))); self.end_headers(); self.wfile.write(body)
    def do_POST(self):
        left, total = int(self.headers['Content-Length']), 0
        while left:
            chunk = self.rfile.read(min(left, 1 << 20)); left -= len(chunk); total += len(chunk)
        body = str(total).encode()
        self.send_response(200); self.send_header('Content-Length', str(len(body))); self.end_headers(); self.wfile.write(body)
    def log_message(self, *a): pass
http.server.ThreadingHTTPServer(('127.0.0.1', 8000), H).serve_forever()
"#;

fn idle_timer(world: &World) {
    let sandbox = world.create(0);
    let last_activity = || {
        let info = world.get(sandbox.owner, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
        info["lastActivityAt"].as_str().expect("a time").to_owned()
    };
    let send = |header: &str| {
        let request = world.toolbox(world.non_owner(&sandbox), &sandbox, Method::GET, "/work-dir");
        world.send(request.header("x-daytona-skip-last-activity-update", header)).expect(200);
    };
    let before = last_activity();

    send("true");
    assert_eq!(last_activity(), before);

    send("false");
    assert_ne!(last_activity(), before);
}

/// Creates a sandbox with a small web server on loopback port 8000.
fn with_server(world: &World) -> TestSandbox<'_> {
    let sandbox = world.create(0);
    let upload = world.toolbox(1, &sandbox, Method::POST, "/files/upload-v2?path=/home/daytona/server.py");
    world.send(upload.body(SERVER)).expect(200);
    world.serve(&sandbox, 8000, "python3 ~/server.py");
    sandbox
}

fn preview_credentials(world: &World) {
    let sandbox = with_server(world);
    let label = format!("8000-{}", sandbox.id);
    let token = world.preview_token(&sandbox, 8000);
    for node in [world.non_owner(&sandbox), sandbox.owner, US] {
        world.send(world.preview(node, &label, Method::GET, "/")).expect(401);
        let wrong =
            world.preview(node, &label, Method::GET, "/").header("x-daytona-preview-token", "0".repeat(32));
        world.send(wrong).expect(401);
        let header = world.preview(node, &label, Method::GET, "/a").header("x-daytona-preview-token", &token);
        assert_eq!(world.send(header).expect(200).json()["path"], "/a");
        let query =
            world.preview(node, &label, Method::GET, &format!("/b?x=1&DAYTONA_SANDBOX_AUTH_KEY={token}"));
        assert_eq!(world.send(query).expect(200).json()["path"], "/b?x=1");
        let signed = format!("/sandbox/{}/ports/8000/signed-preview-url?expiresInSeconds=60", sandbox.id);
        let signed = world.get(node, &signed).expect(200).json();
        let signed_label = format!("8000-{}", signed["token"].as_str().unwrap());
        world.send(world.preview(node, &signed_label, Method::GET, "/")).expect(200);
        let other_port = format!("8001-{}", signed["token"].as_str().unwrap());
        world.send(world.preview(node, &other_port, Method::GET, "/")).expect(401);
    }
    world.api(1, Method::POST, &format!("/sandbox/{}/public/true", sandbox.id), None).expect(200);
    world.eventually(TIMEOUT, || {
        let status = world.send(world.preview(2, &label, Method::GET, "/")).status;
        (status == 200, status)
    });
    let daemon = format!("2280-{}", sandbox.id);
    world.send(world.preview(2, &daemon, Method::GET, "/version")).expect(401);
    let closed = format!("9999-{}", sandbox.id);
    let closed = world.send(world.preview(2, &closed, Method::GET, "/"));
    assert_eq!(closed.status, 502, "{}", closed.body);
}

fn authorization_is_stripped(world: &World) {
    let sandbox = with_server(world);
    let label = format!("8000-{}", sandbox.id);
    let other = world.non_owner(&sandbox);
    let request = world.preview(other, &label, Method::GET, "/").bearer_auth(&world.cluster.ready.api_key);
    let received = world
        .send(request.header("x-forwarded-for", "6.6.6.6").header("cookie", "mine=1"))
        .expect(200)
        .json();
    let headers = received["headers"].as_object().unwrap();
    assert!(
        !headers.contains_key("authorization") && !headers.contains_key("x-daytona-preview-token"),
        "{received}"
    );
    assert_eq!(headers["cookie"], "mine=1");
    assert!(!received.to_string().contains("6.6.6.6"), "{received}");
}

fn events_stream(world: &World) {
    let sandbox = with_server(world);
    let token = world.preview_token(&sandbox, 8000);
    let other = world.non_owner(&sandbox);
    let label = format!("8000-{}", sandbox.id);
    let request =
        world.preview(other, &label, Method::GET, "/events").header("x-daytona-preview-token", token);
    world.block_on(async {
        let mut response = request.send().await.expect("a response");
        let first = response.chunk().await.expect("a chunk").expect("an event");
        assert_eq!(first, "data: first\n\n", "the first event must arrive without waiting for the last");
        let rest = response.chunk().await.expect("a chunk").expect("an event");
        assert!(rest.starts_with(b"data: last"), "{rest:?}");
    });
}

fn large_bodies(world: &World) {
    const BYTES: usize = 64 << 20;
    let sandbox = with_server(world);
    let token = world.preview_token(&sandbox, 8000);
    let other = world.non_owner(&sandbox);
    let label = format!("8000-{}", sandbox.id);
    let down = world.preview(other, &label, Method::GET, "/big").header("x-daytona-preview-token", &token);
    assert_eq!(world.send(down).expect(200).body.len(), BYTES);
    let up = world.preview(other, &label, Method::POST, "/").header("x-daytona-preview-token", &token);
    assert_eq!(world.send(up.body(vec![b'y'; BYTES])).expect(200).body, BYTES.to_string());
}

/// A WebSocket echo server on port 8001.
pub const ECHO: &str = r#"
import base64, hashlib, socket, struct
s = socket.create_server(('127.0.0.1', 8001))
while True:
    c, _ = s.accept(); f = c.makefile('rwb'); key = None
    while (line := f.readline().strip()):
        name, _, value = line.partition(b': ')
        if name.lower() == b'sec-websocket-key': key = value
    if not key:
        c.close(); continue
    accept = base64.b64encode(hashlib.sha1(key + b'258EAFA5-E914-47DA-95CA-C5AB0DC85B11').digest())
    f.write(b'HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Accept: ' + accept + b'\r\n\r\n'); f.flush()
    while (head := f.read(2)) and head[0] & 15 == 1:
        n = head[1] & 127
        if n == 126: n = struct.unpack('>H', f.read(2))[0]
        mask = f.read(4); data = bytes(b ^ mask[i % 4] for i, b in enumerate(f.read(n)))
        f.write(bytes([0x81]) + (bytes([n]) if n < 126 else b'\x7e' + struct.pack('>H', n)) + data); f.flush()
    c.close()
"#;

fn websocket(world: &World) {
    let sandbox = world.create(0);
    let upload = world.toolbox(1, &sandbox, Method::POST, "/files/upload-v2?path=/home/daytona/echo.py");
    world.send(upload.body(ECHO)).expect(200);
    world.serve(&sandbox, 8001, "python3 ~/echo.py");
    let token = world.preview_token(&sandbox, 8001);
    let base = world.cluster.node(world.non_owner(&sandbox)).http.replace("http://", "ws://");
    let mut request = format!("{base}/ws").into_client_request().unwrap();
    let host = format!("8001-{}.{}", sandbox.id, world.cluster.ready.preview_domain);
    request.headers_mut().insert("host", host.parse().unwrap());
    request.headers_mut().insert("x-daytona-preview-token", token.parse().unwrap());
    world.block_on(async {
        let (mut socket, _) =
            tokio_tungstenite::connect_async(request).await.expect("the upgrade is accepted");
        for text in ["hello", &"long ".repeat(1000)] {
            socket.send(Message::text(text)).await.unwrap();
            assert_eq!(socket.next().await.unwrap().unwrap(), Message::text(text));
        }
    });
}

fn pty(world: &World) {
    let sandbox = world.create(0);
    let base = world.cluster.node(world.non_owner(&sandbox)).http.replace("http://", "ws://");
    let url = format!("{base}/toolbox/{}/process/pty/create-connect?id=t1&cols=91&rows=17", sandbox.id);
    let mut request = url.into_client_request().unwrap();
    let bearer = format!("Bearer {}", world.cluster.ready.api_key);
    request.headers_mut().insert("authorization", bearer.parse().unwrap());
    request.headers_mut().insert("sec-websocket-protocol", "X-Daytona-Pty-Exit-Control".parse().unwrap());
    let (received, close) = world.block_on(async {
        let (mut socket, _) =
            tokio_tungstenite::connect_async(request).await.expect("the upgrade is accepted");
        let (mut received, mut close) = (String::new(), None);
        socket.send(Message::binary(&b"stty size; exit 5\n"[..])).await.unwrap();
        while let Ok(Some(Ok(message))) = tokio::time::timeout(Duration::from_secs(20), socket.next()).await {
            match message {
                Message::Binary(bytes) => received.push_str(&String::from_utf8_lossy(&bytes)),
                Message::Text(text) => received.push_str(&text),
                Message::Close(frame) => close = frame,
                _ => {}
            }
        }
        (received, close)
    });
    assert!(received.contains("17 91"), "{received}");
    assert!(close.is_some_and(|frame| frame.reason.contains("\"exitCode\":5")), "{received}");
}

fn files(world: &World) {
    let sandbox = world.create(0);
    let other = world.non_owner(&sandbox);
    let bytes: Vec<u8> = (0..3_000_000u32).map(|n| (n % 251) as u8).collect();
    let upload = world.toolbox(other, &sandbox, Method::POST, "/files/upload-v2?path=/tmp/in/deep/file.bin");
    world.send(upload.body(bytes.clone())).expect(200);
    let download = world.toolbox(other, &sandbox, Method::GET, "/files/download?path=/tmp/in/deep/file.bin");
    let downloaded = world.block_on(async { download.send().await.unwrap().bytes().await.unwrap() });
    assert!(downloaded == bytes, "{} bytes came back", downloaded.len());
    let missing = world.toolbox(other, &sandbox, Method::GET, "/files/download?path=/no/such/file");
    let missing = world.send(missing);
    assert_eq!((missing.status, &missing.json()["code"]), (404, &json!("FILE_NOT_FOUND")));
    let shadow = world.toolbox(other, &sandbox, Method::GET, "/files/download?path=/etc/shadow");
    world.send(shadow).expect(403);
}

fn rejected_body(world: &World) {
    let sandbox = world.create(0);
    for node in [sandbox.owner, world.non_owner(&sandbox)] {
        for path in ["/files/folder", "/no/such/route"] {
            for _ in 0..5 {
                let request = world.toolbox(node, &sandbox, Method::POST, path).body(vec![b'x'; 900_000]);
                let response = world.send(request);
                assert!(
                    (400..500).contains(&response.status),
                    "{path}: {} {}",
                    response.status,
                    response.body
                );
            }
        }
    }
}

/// The `ssh` options and destination for connecting through a node with a fresh token.
pub struct Ssh {
    pub options: Vec<String>,
    pub token: String,
    pub host: String,
    pub port: String,
}

impl Ssh {
    pub fn new(world: &World, sandbox: &TestSandbox<'_>, node: usize) -> Ssh {
        let access = world
            .api(node, Method::POST, &format!("/sandbox/{}/ssh-access", sandbox.id), None)
            .expect(200)
            .json();
        Ssh::with_access(world, &access, node)
    }

    /// `access` is the node's response to a request for SSH access.
    pub fn with_access(world: &World, access: &serde_json::Value, node: usize) -> Ssh {
        let command = access["sshCommand"].as_str().unwrap();
        let (host, port) = world.cluster.node(node).ssh.rsplit_once(':').unwrap();
        assert_eq!(command, format!("ssh -p {port} {}@{host}", access["token"].as_str().unwrap()));
        let options =
            ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR", "BatchMode=yes"];
        Ssh {
            options: options.iter().flat_map(|option| ["-o".to_owned(), (*option).to_owned()]).collect(),
            token: access["token"].as_str().unwrap().to_owned(),
            host: host.to_owned(),
            port: port.to_owned(),
        }
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("ssh");
        command.args(&self.options).args(["-p", &self.port]).args(&arguments[..arguments.len() - 1]);
        command.arg(format!("{}@{}", self.token, self.host)).arg(arguments[arguments.len() - 1]);
        command.stdin(Stdio::null());
        command
    }

    pub fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().expect("ssh runs")
    }
}

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).replace('\r', "")
}

fn ssh_exec(world: &World) {
    let sandbox = world.create(0);
    for node in [sandbox.owner, world.non_owner(&sandbox), US] {
        let ssh = Ssh::new(world, &sandbox, node);
        let output = ssh.run(&["echo out; echo err >&2; whoami; exit 7"]);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(
            (output.status.code(), stdout(&output).as_str(), stderr.as_str()),
            (Some(7), "out\ndaytona\n", "err\n")
        );
    }
}

fn ssh_known_hosts(world: &World) {
    let sandbox = world.create(0);
    let known_hosts = tempfile::NamedTempFile::new().unwrap();
    let connect = |node: usize, checking: &str| {
        let mut ssh = Ssh::new(world, &sandbox, node);
        let file = known_hosts.path().display();
        // ssh uses the first value of each option.
        let strict = [
            format!("-oStrictHostKeyChecking={checking}"),
            format!("-oUserKnownHostsFile={file}"),
            "-oHostKeyAlias=atoll".to_owned(),
        ];
        ssh.options.splice(..0, strict);
        ssh.run(&["true"]).status.success()
    };
    assert!(!connect(US, "yes"), "no key is known yet");

    assert!(connect(sandbox.owner, "accept-new"));

    for node in [world.non_owner(&sandbox), US] {
        assert!(connect(node, "yes"), "node {node}");
    }
}

fn ssh_path(world: &World) {
    let sandbox = world.create_with(0, json!({ "env": { "PATH": "/opt/tools/bin:/usr/bin:/bin" } }));
    let ssh = Ssh::new(world, &sandbox, world.non_owner(&sandbox));
    let mut shell = ssh.command(&["-tt", ""]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    std::io::Write::write_all(&mut shell.stdin.take().unwrap(), b"echo $PATH; exit\n").unwrap();

    for output in [shell.wait_with_output().unwrap(), ssh.run(&["echo $PATH"])] {
        assert!(stdout(&output).contains("/opt/tools/bin:"), "{}", stdout(&output));
    }
}

fn ssh_terminal(world: &World) {
    let sandbox = world.create(0);
    let ssh = Ssh::new(world, &sandbox, world.non_owner(&sandbox));
    let output = ssh.run(&["-tt", "test -t 0 && test -t 1 && echo terminal; stty size"]);
    assert!(
        stdout(&output).contains("terminal\n0 0") || stdout(&output).contains("terminal\n24 80"),
        "{}",
        stdout(&output)
    );
    let mut shell = ssh.command(&["-tt", ""]);
    let mut shell =
        shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("ssh runs");
    std::io::Write::write_all(&mut shell.stdin.take().unwrap(), b"echo shell-$((40+2)); exit 9\n").unwrap();
    let output = shell.wait_with_output().unwrap();
    assert!(
        stdout(&output).contains("shell-42") && output.status.code() == Some(9),
        "{} {}",
        output.status,
        stdout(&output)
    );
}

fn ssh_files(world: &World) {
    let sandbox = world.create(0);
    let ssh = Ssh::new(world, &sandbox, world.non_owner(&sandbox));
    let dir = tempfile::tempdir().unwrap();
    let (original, downloaded) = (dir.path().join("there"), dir.path().join("back"));
    std::fs::write(&original, vec![7u8; 2_000_000]).unwrap();
    let remote = |path: &str| format!("{}@{}:{path}", ssh.token, ssh.host);
    let copy = |from: &str, to: &str| {
        let output = Command::new("scp")
            .args(&ssh.options)
            .args(["-P", &ssh.port, from, to])
            .output()
            .expect("scp runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    copy(original.to_str().unwrap(), &remote("copied.bin"));
    copy(&remote("copied.bin"), downloaded.to_str().unwrap());
    assert_eq!(std::fs::read(&downloaded).unwrap(), std::fs::read(&original).unwrap());
    assert_eq!(world.exec(0, &sandbox, "stat -c %U:%s ~/copied.bin").1, "daytona:2000000\n");
    let batch = dir.path().join("batch");
    std::fs::write(&batch, "mkdir made\nls\n").unwrap();
    let sftp = Command::new("sftp")
        .args(&ssh.options)
        .args(["-P", &ssh.port, "-b"])
        .arg(&batch)
        .arg(format!("{}@{}", ssh.token, ssh.host))
        .output()
        .expect("sftp runs");
    assert!(
        sftp.status.success() && stdout(&sftp).contains("made"),
        "{}",
        String::from_utf8_lossy(&sftp.stderr)
    );
}

/// Mimics a remote editor. Over one connection, a script on the shell's stdin starts a server and prints its
/// port, and the client then connects through SOCKS.
fn ssh_editor(world: &World) {
    use std::io::{BufRead, BufReader, Write};

    let sandbox = world.create(0);
    let ssh = Ssh::new(world, &sandbox, world.non_owner(&sandbox));
    let socks = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let mut editor = ssh.command(&["-T", "-D", &socks, "bash"]);
    let mut editor = editor.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("ssh runs");
    let script = "mkdir ~/.server && cd ~/.server && uname -s > version\n\
                  nohup python3 -u -m http.server --bind 127.0.0.1 0 > log 2>&1 < /dev/null &\n\
                  timeout 60 sh -c 'until grep -o \"http://[0-9.:]*\" log; do sleep 0.1; done' || exit\n";
    editor.stdin.as_mut().unwrap().write_all(script.as_bytes()).unwrap();
    let server = BufReader::new(editor.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();

    let version = format!("{server}/version");
    let output =
        Command::new("curl").args(["-s", "--noproxy", "", "--socks5-hostname", &socks, &version]).output();

    assert_eq!(output.unwrap().stdout, b"Linux\n");
    assert!(editor.wait().unwrap().success());
    assert_eq!(
        world.exec(0, &sandbox, &format!("curl -s {version}")).1,
        "Linux\n",
        "the server must outlive the SSH connection"
    );
}

fn ssh_forward(world: &World) {
    let sandbox = with_server(world);
    let ssh = Ssh::new(world, &sandbox, world.non_owner(&sandbox));
    let local = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let forward = format!("{local}:localhost:8000");
    let mut tunnel = ssh.command(&["-N", "-L", &forward, "-o", "ExitOnForwardFailure=yes", ""]);
    let mut tunnel = tunnel.spawn().expect("ssh runs");
    world.eventually(TIMEOUT, || {
        let opened = std::net::TcpStream::connect(("127.0.0.1", local)).is_ok();
        (opened, opened)
    });
    let response = world.send(world.http.get(format!("http://127.0.0.1:{local}/through")));
    tunnel.kill().unwrap();
    tunnel.wait().unwrap();
    assert_eq!(response.expect(200).json()["path"], "/through");
}

/// Connections to a port go directly to the sandbox, and those to a Unix socket pass through the daemon.
fn ssh_many_connections(world: &World) {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    const CONNECTIONS_PER_FORWARD: usize = 200;
    const ECHO_SERVER: &str = r#"python3 -c "
import asyncio
async def echo(reader, writer):
    while data := await reader.read(100): writer.write(data)
async def main():
    await asyncio.start_unix_server(echo, '/tmp/echo.sock', backlog=512)
    await (await asyncio.start_server(echo, '127.0.0.1', 8000, backlog=512)).serve_forever()
asyncio.run(main())""#;
    let sandbox = world.create(0);
    let service = serde_json::json!({ "command": ECHO_SERVER, "port": 8000 });
    let path = format!("/sandbox/{}/services/echo", sandbox.id);
    world.api(0, Method::PUT, &path, Some(service)).expect(200);
    assert_eq!(world.get(0, &format!("{path}?wait=20")).expect(200).json()["state"], "ready");
    let ssh = Ssh::new(world, &sandbox, world.non_owner(&sandbox));
    let dir = tempfile::tempdir().unwrap();
    let [control, log] = ["control", "log"].map(|name| dir.path().join(name).display().to_string());
    let ports = [(); 2]
        .map(|()| TcpListener::bind("127.0.0.1:0").unwrap())
        .map(|free| free.local_addr().unwrap().port());
    let (to_port, to_socket) =
        (format!("{}:localhost:8000", ports[0]), format!("{}:/tmp/echo.sock", ports[1]));
    let mut master = ssh
        .command(&["-vNM", "-E", &log, "-S", &control, "-L", &to_port, "-L", &to_socket, ""])
        .spawn()
        .expect("ssh runs");
    // ssh creates the control socket after its listeners.
    world.eventually(TIMEOUT, || (std::path::Path::new(&control).exists(), ()));

    let connect = |port: &u16| TcpStream::connect(("127.0.0.1", *port)).unwrap();
    let open: Vec<_> = ports.repeat(CONNECTIONS_PER_FORWARD).iter().map(connect).collect();
    let echoes = |mut stream: &TcpStream| {
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0])).is_ok()
    };
    let working = open.iter().filter(|stream| echoes(stream)).count();
    // Without the master's connection, the proxy command would fail.
    let terminal = ssh.run(&["-tt", "-S", &control, "-o", "ProxyCommand=false", "echo opened"]);

    master.kill().unwrap();
    master.wait().unwrap();
    let log = std::fs::read_to_string(log).unwrap();
    let refusal = log.lines().find(|line| line.contains("open failed"));
    assert_eq!((working, stdout(&terminal).as_str()), (open.len(), "opened\n"), "{refusal:?}");
}

/// Returns a port that only the SSH client can reach directly: a node's API on the host's loopback.
fn client_side_port(world: &World) -> String {
    world.cluster.node(0).http.rsplit_once(':').expect("an address with a port").1.to_owned()
}

fn ssh_reverse(world: &World) {
    let sandbox = world.create(0);
    let ssh = Ssh::new(world, &sandbox, world.non_owner(&sandbox));
    let forward = format!("7001:127.0.0.1:{}", client_side_port(world));
    let command = "curl -sS -o /dev/null -w '%{http_code}' http://localhost:7001/api/health";

    let output = ssh.run(&["-R", &forward, "-o", "ExitOnForwardFailure=yes", command]);
    let without = ssh.run(&[command]);

    assert_eq!(stdout(&output), "200", "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(stdout(&without), "000", "the forward must close with the connection");
}

fn ssh_sockets(world: &World) {
    let sandbox = world.create(0);
    let ssh = Ssh::new(world, &sandbox, world.non_owner(&sandbox));
    let local = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let remote_forward = format!("/tmp/back.sock:127.0.0.1:{}", client_side_port(world));
    let local_forward = format!("{local}:/tmp/back.sock");
    let options = ["-N", "-R", &remote_forward, "-L", &local_forward, "-o", "ExitOnForwardFailure=yes", ""];
    let mut tunnel = ssh.command(&options).spawn().expect("ssh runs");

    let response = world.eventually(TIMEOUT, || {
        let response = world.try_send(world.http.get(format!("http://127.0.0.1:{local}/api/health")));
        (
            response.as_ref().is_ok_and(|response| response.status == 200),
            response.map(|response| response.status),
        )
    });
    let (_, owner) = world.exec(0, &sandbox, "stat -c %U /tmp/back.sock");

    tunnel.kill().unwrap();
    tunnel.wait().unwrap();
    assert_eq!((response.unwrap(), owner.as_str()), (200, "daytona\n"));
}

fn ssh_agent(world: &World) {
    let sandbox = world.create(0);
    let ssh = Ssh::new(world, &sandbox, world.non_owner(&sandbox));
    let dir = tempfile::tempdir().unwrap();
    let (key, socket) = (dir.path().join("key"), dir.path().join("agent"));
    let status = Command::new("ssh-keygen")
        .args(["-q", "-t", "ed25519", "-N", "", "-C", "the client's key", "-f"])
        .arg(&key)
        .status();
    assert!(status.expect("ssh-keygen runs").success());
    let mut agent =
        Command::new("ssh-agent").arg("-D").arg("-a").arg(&socket).stdout(Stdio::null()).spawn().unwrap();
    world.eventually(TIMEOUT, || {
        let added = Command::new("ssh-add").arg("-q").arg(&key).env("SSH_AUTH_SOCK", &socket).output();
        let added = added.expect("ssh-add runs");
        (added.status.success(), added.status)
    });

    let sign_command = "ssh-add -L >key.pub && ssh-add -T key.pub && ssh-add -l";
    let output = ssh.command(&["-A", sign_command]).env("SSH_AUTH_SOCK", &socket).output().unwrap();

    agent.kill().unwrap();
    agent.wait().unwrap();
    assert!(stdout(&output).contains("the client's key"), "{}", String::from_utf8_lossy(&output.stderr));
}

fn ssh_revoked(world: &World) {
    let sandbox = world.create(0);
    let other = world.non_owner(&sandbox);
    let ssh = Ssh::new(world, &sandbox, other);
    let mut live = ssh.command(&["sleep 60"]).spawn().expect("ssh runs");
    world.eventually(TIMEOUT, || {
        let running = world.exec(0, &sandbox, "pgrep -f '^sleep 60' >/dev/null && echo yes").1;
        (running == "yes\n", running)
    });
    world
        .api(sandbox.owner, Method::DELETE, &format!("/sandbox/{}/ssh-access", sandbox.id), None)
        .expect(200);
    world.eventually(TIMEOUT, || {
        let rejected = ssh.run(&["echo in"]);
        (!rejected.status.success() && stdout(&rejected).is_empty(), stdout(&rejected))
    });
    let start = Instant::now();
    while live.try_wait().unwrap().is_none() {
        assert!(start.elapsed() < Duration::from_secs(15), "the open session was not closed");
        std::thread::sleep(Duration::from_millis(50));
    }
}
