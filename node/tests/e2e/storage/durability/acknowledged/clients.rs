//! The ways in which a client writes a number to a sandbox, and is told that it is done.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use reqwest::{Method, RequestBuilder};
use serde_json::json;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use super::super::cluster::{Cluster, TIMEOUT};
use crate::harness::world::World;
use crate::network::data_path::Ssh;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Each of a connection's round trips waits for the writes of the other clients.
const SSH_TIMEOUT: &str = "40s";
/// Prints [`DONE`], which an echo of the command does not contain.
const PRINT_DONE: &str = "echo do''ne-writing";
const DONE: &str = "done-writing";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {
    Command,
    Session,
    Upload,
    E2bUpload,
    Volume,
    Ssh,
    Sftp,
    SqlitePreview,
    SqliteForward,
    PostgresPreview,
    SqliteWebSocket,
    WebTerminal,
    CodeRun,
    Git,
    V2Process,
    E2bCommand,
    Mcp,
}

impl Client {
    /// The clients of the short tests.
    pub const BASIC: [Client; 9] = [
        Client::Command,
        Client::Session,
        Client::Upload,
        Client::E2bUpload,
        Client::Volume,
        Client::Ssh,
        Client::Sftp,
        Client::SqlitePreview,
        Client::SqliteForward,
    ];

    /// The further clients of the long test, which installs PostgreSQL and creates a repository.
    pub const EXTENDED: [Client; 8] = [
        Client::PostgresPreview,
        Client::SqliteWebSocket,
        Client::WebTerminal,
        Client::CodeRun,
        Client::Git,
        Client::V2Process,
        Client::E2bCommand,
        Client::Mcp,
    ];

    /// Returns whether the write was acknowledged.
    pub fn write(self, target: &Target, number: u64) -> bool {
        let append = |path: &str| format!("echo {number} >> {path}");
        let succeeds = |request| target.send(request, |body| body.contains(r#""exitCode":0"#));
        let run =
            |path: &str, command: String| succeeds(target.toolbox(path).json(&json!({ "command": command })));
        match self {
            Client::Command => run("process/execute", append("numbers/command")),
            Client::Volume => run("process/execute", append("/mnt/data/numbers")),
            Client::Session => run("process/session/writer/exec", append("~/numbers/session")),
            Client::Upload => {
                let request = target.toolbox(&format!("files/upload?path=numbers/{number}"));
                target.send(with_file(request, format!("{number}\n").as_bytes()), |_| true)
            }
            Client::CodeRun => {
                let code = format!("with open('numbers/code', 'a') as file: file.write('{number}\\n')");
                succeeds(
                    target.toolbox("process/code-run").json(&json!({ "language": "python", "code": code })),
                )
            }
            Client::Git => {
                let commit = json!({
                    "path": "repo", "message": number.to_string(), "author": "A", "email": "a@example.com",
                    "allow_empty": true,
                });
                target.send(target.toolbox("git/commit").json(&commit), |_| true)
            }
            Client::V2Process => {
                let request = target.post(&format!("/api/v2/toolbox/{}/processes?waitMs=10000", target.id));
                succeeds(request.json(&json!({ "shellCommand": append("numbers/v2") })))
            }
            Client::Mcp => {
                let command = format!("{} && {PRINT_DONE}", append("numbers/mcp"));
                let params = json!({ "name": "execute_command", "arguments": { "id": target.id, "command": command } });
                let call = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params });
                let request = target.post("/mcp").header("accept", "application/json, text/event-stream");
                target.send(request.json(&call), |body| body.contains(DONE))
            }
            Client::E2bUpload => {
                let request =
                    target.e2b(&format!("/files?path=numbers/{number}"), "application/octet-stream");
                target.send(request.body(format!("{number}\n")), |_| true)
            }
            Client::E2bCommand => {
                let start = json!({ "process": { "cmd": "/bin/sh", "args": ["-c", append("numbers/e2b")] } })
                    .to_string();
                let envelope = [&[0][..], &(start.len() as u32).to_be_bytes(), start.as_bytes()].concat();
                succeeds(target.e2b("/process.Process/Start", "application/connect+json").body(envelope))
            }
            Client::WebTerminal => {
                target.websocket(22222, "/ws", &format!("{} && {PRINT_DONE}\n", append("~/numbers/terminal")))
            }
            Client::SqliteWebSocket => target.websocket(8000, &format!("/sqlite/{number}"), ""),
            Client::SqlitePreview => target.send(target.preview(&format!("/sqlite/{number}")), |_| true),
            Client::PostgresPreview => target.send(target.preview(&format!("/postgres/{number}")), |_| true),
            Client::Ssh => target.openssh("ssh", &[], Some(&append("numbers/ssh")), "").is_some(),
            Client::Sftp => {
                let mut file = tempfile::NamedTempFile::new().unwrap();
                writeln!(file, "{number}").unwrap();
                let batch =
                    format!("put {} {number}\nrename {number} numbers/{number}\n", file.path().display());
                target.openssh("sftp", &["-b", "-"], None, &batch).is_some()
            }
            Client::SqliteForward => target
                .openssh(
                    "ssh",
                    &["-W", "127.0.0.1:8000"],
                    None,
                    &format!("GET /sqlite/{number} HTTP/1.0\r\n\r\n"),
                )
                .is_some_and(|response| response.starts_with("HTTP/1.0 200")),
        }
    }
}

/// A sandbox, reached through one node.
pub struct Target<'a> {
    world: &'a World,
    node: usize,
    id: &'a str,
    ssh: Ssh,
    e2b_token: String,
    preview_token: String,
}

impl<'a> Target<'a> {
    /// Starts the programs that the clients need. The sandbox must run none of them yet.
    pub fn start(cluster: &'a Cluster, node: usize, id: &'a str) -> Target<'a> {
        let world = &cluster.world;
        let access =
            world.api(node, Method::POST, &format!("/sandbox/{id}/ssh-access"), None).expect(200).json();
        let connection =
            cluster.post(&format!("/e2b/sandboxes/{id}/connect"), json!({ "timeout": 24 * 3600 }));
        let e2b_token = connection["envdAccessToken"].as_str().unwrap().to_owned();
        let preview = cluster.get(&format!("/api/sandbox/{id}/ports/22222/preview-url"));
        let preview_token = preview["token"].as_str().unwrap().to_owned();
        let ssh = Ssh::with_access(world, &access, node);
        let target = Target { world, node, id, ssh, e2b_token, preview_token };
        target.upload("server.py", include_bytes!("server.py"));
        // A commit that the fault has interrupted leaves its locks.
        cluster.exec(
            id,
            "rm -f repo/.git/*.lock repo/.git/refs/heads/*.lock && mkdir -p numbers && \
             { setsid python3 server.py </dev/null >server.log 2>&1 & }",
        );
        cluster.post(&format!("/toolbox/{id}/process/session"), json!({ "sessionId": "writer" }));
        world.eventually(TIMEOUT, || (world.send(target.preview("/sqlite/")).status == 200, ()));
        target
    }

    /// Returns every number that the sandbox has.
    pub fn read(&self, cluster: &Cluster) -> BTreeSet<u64> {
        let mut text =
            cluster.exec(self.id, "cat /mnt/data/numbers; [ -d repo ] && git -C repo log --format=%s; find numbers -type f -exec cat {} +");
        for database in ["/sqlite/", "/postgres/"] {
            text += &self.world.send(self.preview(database)).body;
            text.push('\n');
        }
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    fn upload(&self, path: &str, content: &[u8]) {
        upload(self.world, self.node, self.id, path, content);
    }

    fn send(&self, request: RequestBuilder, is_done: impl Fn(&str) -> bool) -> bool {
        let response = self.world.try_send(request.timeout(CALL_TIMEOUT));
        response.is_ok_and(|response| matches!(response.status, 200 | 201) && is_done(&response.body))
    }

    /// Sends a message through a preview, and returns whether the responses contain [`DONE`].
    fn websocket(&self, port: u16, path: &str, message: &str) -> bool {
        let cluster = &self.world.cluster;
        let base = cluster.node(self.node).http.replace("http://", "ws://");
        let mut request = format!("{base}{path}").into_client_request().unwrap();
        let host = format!("{port}-{}.{}", self.id, cluster.ready.preview_domain);
        request.headers_mut().insert("host", host.parse().unwrap());
        if port != 8000 {
            request.headers_mut().insert("x-daytona-preview-token", self.preview_token.parse().unwrap());
        }
        let exchange = async {
            let (mut socket, _) = tokio_tungstenite::connect_async(request).await.ok()?;
            socket.send(Message::text(message)).await.ok()?;
            let mut received = String::new();
            while !received.contains(DONE) {
                received += socket.next().await?.ok()?.to_text().ok()?;
            }
            Some(())
        };
        self.world.block_on(async { tokio::time::timeout(CALL_TIMEOUT, exchange).await }) == Ok(Some(()))
    }

    fn post(&self, path: &str) -> RequestBuilder {
        post(self.world, self.node, path)
    }

    fn toolbox(&self, path: &str) -> RequestBuilder {
        self.post(&format!("/toolbox/{}/{path}", self.id))
    }

    fn preview(&self, path: &str) -> RequestBuilder {
        self.world.preview(self.node, &format!("8000-{}", self.id), Method::GET, path)
    }

    fn e2b(&self, path: &str, content_type: &str) -> RequestBuilder {
        let request = self.world.preview(self.node, &format!("49983-{}", self.id), Method::POST, path);
        request.header("x-access-token", &self.e2b_token).header("content-type", content_type)
    }

    /// Returns the program's output if it succeeds.
    fn openssh(&self, program: &str, options: &[&str], command: Option<&str>, input: &str) -> Option<String> {
        let Ssh { options: common, token, host, port } = &self.ssh;
        let mut child = Command::new("timeout")
            .args([SSH_TIMEOUT, program, "-o", &format!("Port={port}")])
            .args(common)
            .args(options)
            .arg(format!("{token}@{host}"))
            .args(command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        let output = child.wait_with_output().unwrap();
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

pub fn upload(world: &World, node: usize, id: &str, path: &str, content: &[u8]) {
    world
        .send(with_file(post(world, node, &format!("/toolbox/{id}/files/upload?path={path}")), content))
        .expect(200);
}

fn post(world: &World, node: usize, path: &str) -> RequestBuilder {
    let url = format!("{}{path}", world.cluster.node(node).http);
    world.http.post(url).bearer_auth(&world.cluster.ready.api_key)
}

fn with_file(request: RequestBuilder, content: &[u8]) -> RequestBuilder {
    let head =
        b"--end-of-the-file\r\ncontent-disposition: form-data; name=\"file\"; filename=\"file\"\r\n\r\n";
    let request = request.header("content-type", "multipart/form-data; boundary=end-of-the-file");
    request.body([head, content, b"\r\n--end-of-the-file--\r\n"].concat())
}
