//! The test harness. Each test gets its own daemon, directory, account files and loopback address.

use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use atoll_api::daemon::{DaemonConfig, Hello, owner_preamble, preamble};
pub use atoll_wait::TIMEOUT;
use axum::body::{Body, Bytes};
use hyper::header::{CONTENT_TYPE, HeaderMap};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, UnixListener};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::handshake::client::Response as Handshake;

pub const USER: &str = "tester";
pub const UID: u32 = 54321;
pub const SECOND_GROUP: u32 = 54322;
pub const NEW_SDK: (&str, &str) = ("X-Daytona-SDK-Version", "0.226.1");
/// A sandbox's limit of open files. Some tests open thousands of connections, and `sudo` lowers the limit to 1024.
const OPEN_FILES: u64 = 65_536;

pub type Socket = WebSocketStream<TcpStream>;

pub struct World {
    pub dir: TempDir,
    pub hello: Hello,
    address: SocketAddr,
    secret: String,
    daemon: Child,
}

pub struct Setup {
    /// The contents of the image's `/etc/shells`.
    pub shells: &'static str,
    pub login_shell: &'static str,
    pub entrypoint: Vec<String>,
    pub binary: PathBuf,
    /// The daemon's log file. Defaults to the test's stderr.
    pub log: Option<std::fs::File>,
    pub uid: u32,
    pub allow_sudo: bool,
    /// The daemon's own environment, as an image would set it.
    pub env: Vec<(&'static str, String)>,
}

impl Default for Setup {
    fn default() -> Setup {
        Setup {
            shells: "/bin/sh\n/bin/bash\n",
            login_shell: "/bin/bash",
            entrypoint: Vec::new(),
            binary: env!("CARGO_BIN_EXE_atoll-daemon").into(),
            log: None,
            uid: UID,
            allow_sudo: true,
            env: Vec::new(),
        }
    }
}

impl World {
    pub async fn new() -> World {
        World::with(Setup::default()).await
    }

    pub async fn with(setup: Setup) -> World {
        assert!(rustix::process::geteuid().is_root(), "these tests start the daemon, which needs root");
        let maximum = getrlimit(Resource::Nofile).maximum;
        let current = Some(maximum.unwrap_or(OPEN_FILES).min(OPEN_FILES));
        setrlimit(Resource::Nofile, Rlimit { current, maximum }).unwrap();
        let dir = tempfile::tempdir().unwrap();
        make_world_accessible(dir.path());
        let etc = dir.path().join("etc");
        let home = dir.path().join("home");
        std::fs::create_dir(&etc).unwrap();
        std::fs::create_dir(&home).unwrap();
        let uid = setup.uid;
        chown(&home, Some(uid), Some(uid)).unwrap();
        let (shell, home_path) = (setup.login_shell, home.display());
        let passwd = format!("root:x:0:0::/root:/bin/bash\n{USER}:x:{uid}:{uid}::{home_path}:{shell}\n");
        std::fs::write(etc.join("passwd"), passwd).unwrap();
        std::fs::write(
            etc.join("group"),
            format!("root:x:0:\n{USER}:x:{uid}:\nsecond:x:{SECOND_GROUP}:{USER}\n"),
        )
        .unwrap();
        std::fs::write(etc.join("shells"), setup.shells).unwrap();
        let secret = uuid::Uuid::new_v4().simple().to_string().repeat(2);
        let config = DaemonConfig {
            services: Some(Default::default()),
            sandbox_id: "sandbox-1".into(),
            secret: secret.clone(),
            user: USER.into(),
            env: [("FROM_CONFIG".to_owned(), "yes".to_owned())].into(),
            entrypoint: setup.entrypoint,
            work_dir: None,
            trust: None,
            docker: false,
            allow_sudo: setup.allow_sudo,
        };
        let config_path = dir.path().join("config.json");
        std::fs::write(&config_path, serde_json::to_vec(&config).unwrap()).unwrap();
        std::fs::set_permissions(&config_path, std::fs::Permissions::from_mode(0o600)).unwrap();

        // All of 127/8 is loopback. One address per daemon avoids races for ports.
        static NEXT: AtomicU8 = AtomicU8::new(1);
        let [_, _, a, b] = std::process::id().to_be_bytes();
        let address = SocketAddr::from(([127, a | 1, b, NEXT.fetch_add(1, Ordering::Relaxed)], 2280));

        let hello_path = dir.path().join("hello.sock");
        let listener = UnixListener::bind(&hello_path).unwrap();
        // Ignore the signals that a background job under nohup would ignore.
        let daemon = Command::new("sh")
            .args(["-c", r#"trap "" HUP INT QUIT; exec "$0" "$@""#])
            .arg(&setup.binary)
            .args(["--config".as_ref(), config_path.as_os_str(), "--hello".as_ref(), hello_path.as_os_str()])
            .args(["--accounts-dir".as_ref(), etc.as_os_str()])
            .args(["--state-dir".as_ref(), dir.path().join("state").as_os_str()])
            .args(["--listen", &address.to_string()])
            .envs(setup.env)
            .current_dir("/")
            .stdin(Stdio::null())
            .stderr(setup.log.map_or_else(Stdio::inherit, Stdio::from))
            .spawn()
            .unwrap();
        let hello = tokio::time::timeout(TIMEOUT, async {
            let (stream, _) = listener.accept().await.unwrap();
            let mut line = String::new();
            BufReader::new(stream).read_line(&mut line).await.unwrap();
            serde_json::from_str(&line).unwrap()
        });
        let hello = hello.await.expect("the daemon reports readiness");
        World { dir, hello, address, secret, daemon }
    }

    pub fn home(&self) -> PathBuf {
        self.dir.path().join("home")
    }

    pub fn pid(&self) -> i32 {
        self.daemon.id() as i32
    }

    /// Returns the daemon's child processes. gVisor lists their threads too, which are omitted here.
    pub fn children(&self) -> Vec<i32> {
        let tasks = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.pid())).unwrap();
        let is_process = |task: &i32| {
            let status = std::fs::read_to_string(format!("/proc/{task}/status"));
            status.is_ok_and(|status| status.contains(&format!("\nTgid:\t{task}\n")))
        };
        tasks.split_whitespace().map(|task| task.parse::<i32>().unwrap()).filter(is_process).collect()
    }

    pub fn secret(&self) -> &str {
        &self.secret
    }

    /// Sets the secret for new connections.
    pub fn set_secret(&mut self, secret: &str) {
        self.secret = secret.to_owned();
    }

    pub fn web_terminal(&self) -> SocketAddr {
        SocketAddr::new(self.address.ip(), atoll_api::access::WEB_TERMINAL_PORT)
    }

    pub async fn web_page(&self, path: &str) -> TestResponse {
        let stream = TcpStream::connect(self.web_terminal()).await.unwrap();
        let request = Request::builder().uri(path).header("host", "sandbox").body(Body::empty()).unwrap();
        self.send_on(stream, request).await
    }

    /// Connects without sending the preamble.
    pub async fn connect_unauthenticated(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    pub async fn connect(&self) -> TcpStream {
        let mut stream = self.connect_unauthenticated().await;
        stream.write_all(preamble(&self.secret).as_bytes()).await.unwrap();
        stream
    }

    pub async fn send(&self, request: Request<Body>) -> TestResponse {
        self.send_on(self.connect().await, request).await
    }

    /// Sends a request with the owner's preamble instead of a client's.
    pub async fn send_as_owner(&self, request: Request<Body>) -> TestResponse {
        let mut stream = self.connect_unauthenticated().await;
        stream.write_all(owner_preamble(&self.secret).as_bytes()).await.unwrap();
        self.send_on(stream, request).await
    }

    async fn send_on(&self, stream: TcpStream, request: Request<Body>) -> TestResponse {
        let description = format!("{} {}", request.method(), request.uri());
        let stream = TokioIo::new(stream);
        let exchange = async {
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
            tokio::spawn(connection);
            let response = sender.send_request(request).await.unwrap();
            let (parts, body) = response.into_parts();
            let body = axum::body::to_bytes(Body::new(body), usize::MAX).await;
            TestResponse {
                description: description.clone(),
                status: parts.status,
                headers: parts.headers,
                body: body.map_err(drop),
            }
        };
        tokio::time::timeout(response_timeout(), exchange)
            .await
            .unwrap_or_else(|_| panic!("{description}: no response"))
    }

    pub async fn get(&self, path: &str) -> TestResponse {
        self.call(Method::GET, path, Body::empty(), &[]).await
    }

    pub async fn delete(&self, path: &str) -> TestResponse {
        self.call(Method::DELETE, path, Body::empty(), &[]).await
    }

    pub async fn post(&self, path: &str, body: Value) -> TestResponse {
        self.call(
            Method::POST,
            path,
            Body::from(body.to_string()),
            &[(CONTENT_TYPE.as_str(), "application/json")],
        )
        .await
    }

    pub async fn call(
        &self,
        method: Method,
        path: &str,
        body: Body,
        headers: &[(&str, &str)],
    ) -> TestResponse {
        let mut request = Request::builder().method(method).uri(path).header("host", "sandbox");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.send(request.body(body).unwrap()).await
    }

    pub async fn execute(&self, command: &str) -> Value {
        self.post("/process/execute", serde_json::json!({ "command": command })).await.expect(200).json()
    }

    pub async fn websocket(&self, path: &str, protocols: &str) -> (Socket, Handshake) {
        let mut request = format!("ws://sandbox{path}").into_client_request().unwrap();
        if !protocols.is_empty() {
            request.headers_mut().insert("sec-websocket-protocol", protocols.parse().unwrap());
        }
        tokio_tungstenite::client_async(request, self.connect().await).await.unwrap()
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_raw(self.pid()).unwrap();
        rustix::process::kill_process(pid, signal).unwrap();
    }

    /// Waits for the daemon to exit and returns its exit code.
    pub fn wait(&mut self) -> Option<i32> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.daemon.try_wait().unwrap() {
                Some(status) => return status.code(),
                None => assert!(Instant::now() < deadline, "the daemon did not exit"),
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Stops the daemon, which terminates its own descendants. Tests must not kill by name or user, because
/// concurrent tests share those.
impl Drop for World {
    fn drop(&mut self) {
        let exits_within = |daemon: &mut Child, time: Duration| {
            let deadline = Instant::now() + time;
            while daemon.try_wait().unwrap().is_none() {
                if Instant::now() >= deadline {
                    return false;
                }
                std::thread::sleep(Duration::from_millis(1));
            }
            true
        };
        if exits_within(&mut self.daemon, Duration::ZERO) {
            return;
        }
        self.signal(rustix::process::Signal::TERM);
        // A failed test may have left the daemon suspended.
        self.signal(rustix::process::Signal::CONT);
        if !exits_within(&mut self.daemon, TIMEOUT) {
            self.daemon.kill().unwrap();
            self.daemon.wait().unwrap();
            assert!(std::thread::panicking(), "the daemon did not exit");
        }
    }
}

pub struct TestResponse {
    description: String,
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// `Err` if the connection failed before the end of the body.
    pub body: Result<Bytes, ()>,
}

impl TestResponse {
    #[track_caller]
    pub fn expect(self, status: u16) -> TestResponse {
        assert_eq!(self.status.as_u16(), status, "{}: {}", self.description, self.text());
        self
    }

    /// Asserts the status, the error code and the documented body format.
    #[track_caller]
    pub fn expect_error(self, status: u16, code: &str) {
        let response = self.expect(status);
        let body = response.json();
        assert_eq!(body["code"], code, "{}: {body}", response.description);
        assert_eq!((&body["statusCode"], &body["source"]), (&status.into(), &"DAYTONA_DAEMON".into()));
        for required in ["message", "path", "timestamp", "method"] {
            assert!(body[required].is_string(), "{required} of {body}");
        }
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(self.bytes())
            .unwrap_or_else(|_| panic!("{}: not JSON: {}", self.description, self.text()))
    }

    #[track_caller]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(self.bytes()).into_owned()
    }

    #[track_caller]
    pub fn bytes(&self) -> &Bytes {
        self.body.as_ref().expect("the body is complete")
    }
}

/// Returns how long a request may take. The guests of the `vm_parity` suite are emulated, so they get longer.
fn response_timeout() -> Duration {
    let is_emulated = std::env::var_os("ATOLL_TEST_ISOLATION").is_some_and(|level| level == "vm");
    Duration::from_secs(if is_emulated { 300 } else { 60 })
}

/// Polls until the condition holds, and panics on timeout.
pub async fn eventually(description: &str, condition: impl AsyncFnMut() -> bool) {
    atoll_wait::eventually(TIMEOUT, description, condition).await;
}

/// Fails the test unless all of these programs are on the `PATH`.
#[track_caller]
pub fn require_programs(names: &[&str]) {
    let path = std::env::var("PATH").unwrap_or_default();
    let is_installed = |name: &&&str| path.split(':').any(|dir| Path::new(dir).join(name).is_file());
    let missing: Vec<_> = names.iter().filter(|name| !is_installed(name)).collect();
    assert!(missing.is_empty(), "this test needs {missing:?}, which deploy/test.sh installs");
}

pub fn make_world_accessible(path: &Path) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

/// Encodes a path as a query parameter value.
pub fn encoded(path: &Path) -> String {
    path.to_str().unwrap().replace('%', "%25").replace(' ', "%20").replace('#', "%23").replace('&', "%26")
}
