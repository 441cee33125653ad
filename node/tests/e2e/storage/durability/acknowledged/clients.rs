//! The ways in which a client writes a number to a sandbox, and is told that it is done.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use reqwest::{Method, RequestBuilder};
use serde_json::json;

use super::super::cluster::{Cluster, TIMEOUT};
use crate::harness::world::World;
use crate::network::data_path::Ssh;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Each of a connection's round trips waits for the writes of the other clients.
const SSH_TIMEOUT: &str = "40s";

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
}

impl Client {
    /// All clients that need no fixture.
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

    /// Returns whether the write was acknowledged.
    pub fn write(self, target: &Target, number: u64) -> bool {
        let append = |path: &str| format!("echo {number} >> {path}");
        let run = |path: &str, command: String| {
            target.send(target.toolbox(path).json(&json!({ "command": command })), |body| {
                body.contains(r#""exitCode":0"#)
            })
        };
        match self {
            Client::Command => run("process/execute", append("numbers/command")),
            Client::Volume => run("process/execute", append("/mnt/data/numbers")),
            Client::Session => run("process/session/writer/exec", append("~/numbers/session")),
            Client::Upload => {
                let request = target.toolbox(&format!("files/upload?path=numbers/{number}"));
                target.send(with_file(request, format!("{number}\n").as_bytes()), |_| true)
            }
            Client::E2bUpload => target.send(target.e2b_upload(number), |_| true),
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
        let target = Target { world, node, id, ssh: Ssh::with_access(world, &access, node), e2b_token };
        target.upload("server.py", include_bytes!("server.py"));
        cluster.exec(id, "mkdir -p numbers && { setsid python3 server.py </dev/null >server.log 2>&1 & }");
        cluster.post(&format!("/toolbox/{id}/process/session"), json!({ "sessionId": "writer" }));
        world.eventually(TIMEOUT, || (world.send(target.preview("/sqlite/")).status == 200, ()));
        target
    }

    /// Returns every number that the sandbox has.
    pub fn read(&self, cluster: &Cluster) -> BTreeSet<u64> {
        let mut text =
            cluster.exec(self.id, "cat /mnt/data/numbers 2>&1; find numbers -type f -exec cat {} +");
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
        response.is_ok_and(|response| response.status == 200 && is_done(&response.body))
    }

    fn toolbox(&self, path: &str) -> RequestBuilder {
        toolbox(self.world, self.node, self.id, path)
    }

    fn preview(&self, path: &str) -> RequestBuilder {
        self.world.preview(self.node, &format!("8000-{}", self.id), Method::GET, path)
    }

    fn e2b_upload(&self, number: u64) -> RequestBuilder {
        let request = self.world.preview(
            self.node,
            &format!("49983-{}", self.id),
            Method::POST,
            &format!("/files?path=numbers/{number}"),
        );
        let request = request
            .header("x-access-token", &self.e2b_token)
            .header("content-type", "application/octet-stream");
        request.body(format!("{number}\n"))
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
        .send(with_file(toolbox(world, node, id, &format!("files/upload?path={path}")), content))
        .expect(200);
}

fn toolbox(world: &World, node: usize, id: &str, path: &str) -> RequestBuilder {
    let url = format!("{}/toolbox/{id}/{path}", world.cluster.node(node).http);
    world.http.post(url).bearer_auth(&world.cluster.ready.api_key)
}

fn with_file(request: RequestBuilder, content: &[u8]) -> RequestBuilder {
    let head =
        b"--end-of-the-file\r\ncontent-disposition: form-data; name=\"file\"; filename=\"file\"\r\n\r\n";
    let request = request.header("content-type", "multipart/form-data; boundary=end-of-the-file");
    request.body([head, content, b"\r\n--end-of-the-file--\r\n"].concat())
}
