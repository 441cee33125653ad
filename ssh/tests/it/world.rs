//! The test harness: a server with one sandbox and one token, and helpers for running clients.

use std::net::SocketAddr;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::{AuthorizedSandbox, Caller, PreviewGrant, SandboxFacts, SshGrant, Target};
use atoll_api::ids::{Generation, NodeId, OrganizationId, RegionOrdinal, RequestId, SandboxId};
use atoll_api::sandbox::{Phase, Placement};
use atoll_api::tokens::{ApiKey, SignedPreviewToken, SshToken, TokenHash};
use atoll_mesh::dial::{ByteStream, Dial, DialError, Directory, DirectoryError, IdleTimer};
use atoll_ssh::{SshConfig, SshHandle, SshLimits, SshServer};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use crate::fake_daemon;

/// The time limit for every wait in these tests.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub struct World {
    pub server: SshHandle,
    pub directory: Arc<FakeDirectory>,
    pub sandbox: Arc<FakeSandbox>,
    pub token: String,
    home: tempfile::TempDir,
}

pub struct FakeDirectory {
    token: SshToken,
    pub grant: SshGrant,
    pub revoked: CancellationToken,
}

/// A dialer that connects to local processes.
#[derive(Default)]
pub struct FakeSandbox {
    pub not_running: Mutex<Option<String>>,
    pub dialled: Mutex<Vec<Target>>,
    /// Closes all connections to the fake daemon.
    pub stopped: CancellationToken,
}

impl World {
    pub async fn new() -> World {
        World::with_limits(SshLimits::default()).await
    }

    pub async fn with_limits(limits: SshLimits) -> World {
        let _ = tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_test_writer()
            .try_init();
        let region = RegionOrdinal::new(5).unwrap();
        let token = SshToken::from_random(region, [7; 30]);
        let grant = SshGrant {
            sandbox_id: SandboxId::new(region, [9; 14]),
            expires_at_ms: u64::MAX,
            token_hash: token.hash(),
        };
        let directory =
            Arc::new(FakeDirectory { token: token.clone(), grant, revoked: CancellationToken::new() });
        let sandbox = Arc::new(FakeSandbox::default());
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        let config = SshConfig { limits, ..SshConfig::new(listen, [3; 32]) };
        let server = SshServer::start(config, directory.clone(), sandbox.clone()).await.unwrap();
        let home = tempfile::tempdir().unwrap();
        let known = format!("[127.0.0.1]:{} {}\n", server.local_addr().port(), server.host_key().openssh());
        std::fs::write(home.path().join("known_hosts"), known).unwrap();
        World { server, directory, sandbox, token: token.reveal().to_owned(), home }
    }

    pub fn port(&self) -> u16 {
        self.server.local_addr().port()
    }

    pub fn path(&self, name: &str) -> std::path::PathBuf {
        self.home.path().join(name)
    }

    /// Returns a command for an OpenSSH tool that verifies the host key and ignores config files. Add
    /// options, then the destination.
    pub fn tool(&self, tool: &str) -> Command {
        self.tool_with_agent(tool, "none")
    }

    /// Like `tool`, with `agent` as the path of the agent socket.
    pub fn tool_with_agent(&self, tool: &str, agent: &str) -> Command {
        let mut command = Command::new(tool);
        command
            .args(["-F", "none", "-o", "LogLevel=INFO", "-o", "StrictHostKeyChecking=yes"])
            .args(["-o", "IdentityFile=none", "-o", &format!("IdentityAgent={agent}"), "-o"])
            .arg(format!("UserKnownHostsFile={}", self.path("known_hosts").display()))
            .args(["-o", &format!("Port={}", self.port())])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    pub fn destination(&self) -> String {
        format!("{}@127.0.0.1", self.token)
    }

    /// `ssh <options> <token>@node <command>`
    pub fn ssh(&self, options: &[&str], remote: &str) -> Command {
        let mut command = self.tool("ssh");
        command.args(options).arg(self.destination()).arg(remote);
        command
    }
}

pub async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, work).await.expect("timed out")
}

pub async fn run(mut command: Command) -> Output {
    with_timeout(command.output()).await.unwrap()
}

/// Runs with these bytes as standard input while reading the output.
pub async fn run_with_input(mut command: Command, input: Vec<u8>) -> Output {
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let feed = tokio::spawn(async move {
        let _ = stdin.write_all(&input).await;
    });
    let output = with_timeout(child.wait_with_output()).await.unwrap();
    feed.await.unwrap();
    output
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[async_trait]
impl Directory for FakeDirectory {
    async fn sandbox(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        if sandbox_id != self.grant.sandbox_id {
            return Err(DirectoryError::NotFound);
        }
        Ok(SandboxFacts {
            sandbox_id,
            organization_id: OrganizationId(uuid::Uuid::nil()),
            public: false,
            preview_token_hash: TokenHash::of("x"),
            phase: Phase::Running,
            placement: Placement { node_id: NodeId(1), generation: Generation(1) },
            signing_key_version: 0,
            public_ports: Default::default(),
            previews_revoked_at_ms: 0,
            wakes: false,
            request_host: None,
            https_ports: Default::default(),
            is_e2b: false,
        })
    }

    async fn sandbox_consistent(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        self.sandbox(sandbox_id).await
    }

    async fn signed_preview(&self, _token: &SignedPreviewToken) -> Result<PreviewGrant, DirectoryError> {
        Err(DirectoryError::NotFound)
    }

    async fn ssh_token(&self, token: &SshToken) -> Result<SshGrant, DirectoryError> {
        if *token == self.token && !self.revoked.is_cancelled() {
            return Ok(self.grant.clone());
        }
        Err(DirectoryError::NotFound)
    }

    async fn api_key(&self, _key: &ApiKey) -> Result<Caller, DirectoryError> {
        Err(DirectoryError::NotFound)
    }

    async fn ssh_token_ended(&self, _grant: &SshGrant) {
        self.revoked.cancelled().await;
    }
}

#[async_trait]
impl Dial for FakeSandbox {
    async fn dial(
        &self,
        sandbox: &AuthorizedSandbox,
        _request_id: &RequestId,
        _idle_timer: IdleTimer,
    ) -> Result<ByteStream, DialError> {
        self.dialled.lock().push(sandbox.target());
        if let Some(state) = self.not_running.lock().clone() {
            return Err(DialError::NotRunning { state });
        }
        match sandbox.target() {
            Target::Daemon => {
                let (gateway, daemon) = tokio::io::duplex(64 * 1024);
                let stopped = self.stopped.clone();
                tokio::spawn(async move { stopped.run_until_cancelled(fake_daemon::serve(daemon)).await });
                Ok(Box::new(gateway))
            }
            Target::Port(port) => match TcpStream::connect(("127.0.0.1", port)).await {
                Ok(stream) => Ok(Box::new(stream)),
                Err(_) => Err(DialError::PortClosed { port }),
            },
        }
    }
}
