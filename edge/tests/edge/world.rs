//! The test harness: one edge, in-process servers that stand in for sandboxes, and an API on a Unix socket.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::{AuthorizedSandbox, Caller, Issuer, PreviewGrant, SandboxFacts, SshGrant, Target};
use atoll_api::file_link::SigningSecret;
use atoll_api::ids::{Generation, NodeId, OrganizationId, RegionOrdinal, RequestId, SandboxId, UserId};
use atoll_api::sandbox::{Phase, Placement};
use atoll_api::sandbox_token::SandboxToken;
use atoll_api::tokens::{ApiKey, SignedPreviewToken, SshToken, TokenHash};
pub use atoll_edge::ProxyPath;
use atoll_edge::{Access, AccessLog, CookieKey, Edge, EdgeConfig, EdgeHandle, EdgeLimits, Traffic};
use atoll_mesh::dial::{ByteStream, Dial, DialError, Directory, DirectoryError, IdleTimer};
use atoll_mesh::early_tunnel::Unconfirmed;
use atoll_mesh::stream::respond;
use atoll_mesh::tunnel::TunnelResponse;
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Request, State, WebSocketUpgrade};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{any, get, post};
use bytes::Bytes;
use futures_util::StreamExt;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

pub const DOMAIN: &str = "preview.localhost";
/// The legacy preview token of every sandbox.
pub const PREVIEW_TOKEN: &str = "right";
pub const SIGNED: &str = "00aaaaaaaaaaaaaa";
pub const SIGNED_EXPIRED: &str = "00bbbbbbbbbbbbbb";
pub const SIGNED_FOR_PUBLIC: &str = "00ffffffffffffff";
pub const SIGNED_FOR_DAEMON: &str = "00dddddddddddddd";
/// A generous timeout that expires only when a test fails.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// Declares the tests `NAME::fast_path` and `NAME::pingora_path` for `async fn NAME(via: ProxyPath)`.
macro_rules! on_both_paths {
    ($name:ident) => {
        mod $name {
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn fast_path() {
                super::$name(atoll_edge::ProxyPath::Fast).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn pingora_path() {
                super::$name(atoll_edge::ProxyPath::Pingora).await;
            }
        }
    };
}
pub(crate) use on_both_paths;

pub fn issuer() -> Issuer {
    Issuer {
        organization_id: OrganizationId(uuid::Uuid::from_u128(1)),
        user_id: UserId(uuid::Uuid::nil()),
        key: None,
    }
}

/// Returns the preview token of the private sandbox.
pub fn preview_token() -> String {
    SandboxToken::for_previews(&signing_secret(), 0, sandbox_id(PRIVATE), issuer()).reveal().to_owned()
}

pub fn sandbox_id(n: u8) -> SandboxId {
    SandboxId::new(RegionOrdinal::new(0).unwrap(), [n; 14])
}

pub fn key_of(organization: u8) -> ApiKey {
    ApiKey::from_random([organization; 32])
}

/// A private sandbox in organization 1. [`PUBLIC`] is its public counterpart.
pub const PRIVATE: u8 = 1;
pub const PUBLIC: u8 = 2;

/// An in-memory access log.
#[derive(Debug, Clone, Default)]
pub struct MemoryAccessLog(Arc<Mutex<Vec<Access>>>);

impl AccessLog for MemoryAccessLog {
    fn record(&self, access: Access) {
        self.0.lock().push(access);
    }
}

impl MemoryAccessLog {
    /// Waits for `count` records, because a request is logged after its response is sent.
    pub async fn wait_for(&self, count: usize) -> Vec<Access> {
        let logged = async {
            loop {
                let all = self.0.lock().clone();
                if all.len() >= count {
                    return all;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, logged).await.expect("all requests are logged")
    }
}

pub struct World {
    pub edge: EdgeHandle,
    pub http: SocketAddr,
    pub https: Option<SocketAddr>,
    pub directory: Arc<FakeDirectory>,
    pub dial: Arc<FakeDial>,
    pub app: App,
    pub traffic: Traffic,
    pub access_log: MemoryAccessLog,
    _api_dir: tempfile::TempDir,
    _path_check: PathCheck,
}

/// Fails the test if a request took the fast path although it was turned off.
struct PathCheck {
    via: ProxyPath,
    traffic: Traffic,
}

impl Drop for PathCheck {
    fn drop(&mut self) {
        if self.via == ProxyPath::Pingora && !std::thread::panicking() {
            assert_eq!(self.traffic.started_on(ProxyPath::Fast), 0, "requests took the fast path");
        }
    }
}

impl World {
    pub async fn new(via: ProxyPath) -> World {
        World::with(via, None, EdgeLimits::default()).await
    }

    pub async fn with(via: ProxyPath, tls: Option<Arc<rustls::ServerConfig>>, limits: EdgeLimits) -> World {
        let app = App::default();
        let address = app.serve().await;
        let directory = Arc::new(FakeDirectory::default());
        let dial = Arc::new(FakeDial { fallback: Some(address), ..FakeDial::default() });
        let api_dir = tempfile::tempdir().unwrap();
        let api_socket = api_dir.path().join("api.sock");
        let api = UnixListener::bind(&api_socket).unwrap();
        let router = App { name: "api".into(), ..app.clone() }.router();
        tokio::spawn(async move { axum::serve(api, router).await.unwrap() });
        let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let (traffic, access_log) = (Traffic::default(), MemoryAccessLog::default());
        let config = EdgeConfig {
            http: any,
            https: tls.as_ref().map(|_| any),
            preview_domain: DOMAIN.into(),
            preview_warning: true,
            preview_tcp: true,
            login_page: None,
            trusted_proxies: atoll_edge::TrustedProxies::default(),
            api_socket,
            cookie_key: CookieKey::new([5; 32]),
            signing_secret: signing_secret(),
            threads: Some(2),
            limits: EdgeLimits { preferred_path: via, ..limits },
            traffic: traffic.clone(),
            audit_sink: Arc::new(()),
            access_log: Some(Arc::new(access_log.clone())),
            traces: Arc::new(()),
        };
        let edge = Edge::start(config, tls, directory.clone(), dial.clone()).unwrap();
        let addresses = edge.local_addrs();
        World {
            edge,
            http: addresses.http,
            https: addresses.https,
            directory,
            dial,
            app,
            _path_check: PathCheck { via, traffic: traffic.clone() },
            traffic,
            access_log,
            _api_dir: api_dir,
        }
    }

    pub async fn client(&self) -> Client {
        Client::connect(self.http).await
    }

    /// Sends one request on a new connection.
    pub async fn send(&self, request: http::request::Builder) -> FullResponse {
        self.client().await.send(request).await
    }
}

pub fn signing_secret() -> SigningSecret {
    SigningSecret::new([6; 32])
}

pub fn preview(port: u16, sandbox: u8) -> String {
    format!("{port}-{}.{DOMAIN}", sandbox_id(sandbox))
}

pub fn get_from(host: &str, target: &str) -> http::request::Builder {
    http::Request::builder().uri(target).header(header::HOST, host)
}

pub fn bearer(key: &ApiKey) -> String {
    format!("Bearer {}", key.reveal())
}

/// One HTTP/1.1 connection to the edge.
pub struct Client {
    sender: SendRequest<Full<Bytes>>,
    connection: JoinHandle<hyper::Result<()>>,
}

impl Client {
    pub async fn connect(address: SocketAddr) -> Client {
        let tcp = TcpStream::connect(address).await.unwrap();
        let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(tcp)).await.unwrap();
        Client { sender, connection: tokio::spawn(connection.with_upgrades()) }
    }

    pub async fn send(&mut self, request: http::request::Builder) -> FullResponse {
        self.send_body(request, Bytes::new()).await
    }

    pub async fn send_body(&mut self, request: http::request::Builder, body: Bytes) -> FullResponse {
        FullResponse::read(self.open(request, body).await).await
    }

    /// Sends a request and returns as soon as the response head arrives.
    pub async fn open(&mut self, request: http::request::Builder, body: Bytes) -> http::Response<Incoming> {
        self.try_open(request, body).await.unwrap()
    }

    pub async fn try_open(
        &mut self,
        request: http::request::Builder,
        body: Bytes,
    ) -> hyper::Result<http::Response<Incoming>> {
        let request = request.body(Full::new(body)).unwrap();
        self.sender.ready().await.expect("the edge keeps the connection");
        tokio::time::timeout(TIMEOUT, self.sender.send_request(request)).await.unwrap()
    }

    /// Resolves when the server has closed the connection.
    pub async fn closed(&mut self) {
        let _ = tokio::time::timeout(TIMEOUT, &mut self.connection).await.expect("the connection is closed");
    }
}

#[derive(Debug)]
pub struct FullResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl FullResponse {
    pub async fn read(response: http::Response<Incoming>) -> FullResponse {
        let (head, body) = response.into_parts();
        let body = tokio::time::timeout(TIMEOUT, body.collect()).await.unwrap().unwrap().to_bytes();
        FullResponse { status: head.status.as_u16(), headers: head.headers, body }
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("not JSON: {:?}", self.body))
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    /// Returns a request header as the upstream received it.
    pub fn upstream_header(&self, name: &str) -> Option<String> {
        self.json()["headers"][name].as_str().map(str::to_owned)
    }
}

/// Sends raw bytes and reads until the server closes.
pub async fn raw(address: SocketAddr, bytes: &[u8]) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut tcp = TcpStream::connect(address).await.unwrap();
    tcp.write_all(bytes).await.unwrap();
    let mut response = Vec::new();
    let read = tokio::time::timeout(TIMEOUT, tcp.read_to_end(&mut response)).await;
    assert!(read.is_ok(), "the connection stays open after {:?}", String::from_utf8_lossy(&response));
    String::from_utf8_lossy(&response).into_owned()
}

#[derive(Default)]
pub struct FakeDirectory {
    pub region_down: AtomicBool,
    pub signed_links_revoked: AtomicBool,
    pub is_upgrading: AtomicBool,
    pub all_private: AtomicBool,
    pub paused: AtomicBool,
    pub is_e2b: AtomicBool,
    pub request_host: Mutex<Option<String>>,
    pub previews_revoked_at_ms: AtomicU64,
    pub signing_key_version: AtomicU32,
    /// The version that a lagging replica reports.
    pub stale_signing_key_version: AtomicU32,
}

#[async_trait]
impl Directory for FakeDirectory {
    async fn sandbox(&self, id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        if self.region_down.load(Ordering::SeqCst) {
            return Err(DirectoryError::Unreachable("eu".into()));
        }
        let n = (1..=20).find(|n| sandbox_id(*n) == id).ok_or(DirectoryError::NotFound)?;
        Ok(SandboxFacts {
            sandbox_id: id,
            organization_id: OrganizationId(uuid::Uuid::from_u128(1)),
            public: n != PRIVATE && !self.all_private.load(Ordering::SeqCst),
            preview_token_hash: TokenHash::of(PREVIEW_TOKEN),
            phase: if self.paused.load(Ordering::SeqCst) { Phase::Paused } else { Phase::Running },
            placement: Placement { node_id: NodeId(1), generation: Generation(1) },
            signing_key_version: self.stale_signing_key_version.load(Ordering::SeqCst),
            public_ports: Default::default(),
            previews_revoked_at_ms: self.previews_revoked_at_ms.load(Ordering::SeqCst),
            wakes: false,
            request_host: self.request_host.lock().clone(),
            https_ports: Default::default(),
            is_e2b: self.is_e2b.load(Ordering::SeqCst),
        })
    }

    async fn sandbox_consistent(&self, id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        let facts = self.sandbox(id).await?;
        Ok(SandboxFacts { signing_key_version: self.signing_key_version.load(Ordering::SeqCst), ..facts })
    }

    async fn signed_preview(&self, token: &SignedPreviewToken) -> Result<PreviewGrant, DirectoryError> {
        let grant =
            |expires_at_ms| PreviewGrant { sandbox_id: sandbox_id(PRIVATE), port: 3000, expires_at_ms };
        match token.reveal() {
            SIGNED if !self.signed_links_revoked.load(Ordering::SeqCst) => Ok(grant(u64::MAX)),
            SIGNED_EXPIRED => Ok(grant(1)),
            SIGNED_FOR_PUBLIC => Ok(PreviewGrant { sandbox_id: sandbox_id(PUBLIC), ..grant(u64::MAX) }),
            SIGNED_FOR_DAEMON => Ok(PreviewGrant { port: 2280, ..grant(u64::MAX) }),
            _ => Err(DirectoryError::NotFound),
        }
    }

    async fn ssh_token(&self, _token: &SshToken) -> Result<SshGrant, DirectoryError> {
        Err(DirectoryError::NotFound)
    }

    async fn api_key(&self, key: &ApiKey) -> Result<Caller, DirectoryError> {
        let n = (1..=2u8).find(|n| key_of(*n) == *key).ok_or(DirectoryError::NotFound)?;
        Ok(Caller {
            organization_id: OrganizationId(uuid::Uuid::from_u128(n.into())),
            user_id: UserId(uuid::Uuid::nil()),
            key_name: "k".into(),
            permissions: None,
        })
    }

    fn issuers(&self, _: OrganizationId) -> Vec<Issuer> {
        vec![issuer()]
    }

    fn is_upgraded(&self) -> bool {
        !self.is_upgrading.load(Ordering::SeqCst)
    }

    async fn ssh_token_ended(&self, _grant: &SshGrant) {
        std::future::pending().await
    }
}

#[derive(Default)]
pub struct FakeDial {
    /// Makes requests go to a distant node first, which no longer owns the sandbox.
    pub has_moved: AtomicBool,
    pub fallback: Option<SocketAddr>,
    pub upstreams: Mutex<HashMap<(SandboxId, Target), Result<SocketAddr, DialError>>>,
    pub dialed: Mutex<Vec<(SandboxId, Target)>>,
    pub idle_timer: Mutex<IdleTimer>,
}

impl FakeDial {
    pub fn set(&self, sandbox: u8, port: u16, result: Result<SocketAddr, DialError>) {
        self.upstreams.lock().insert((sandbox_id(sandbox), Target::port(port)), result);
    }
}

#[async_trait]
impl Dial for FakeDial {
    async fn dial_early(&self, _: &AuthorizedSandbox, _: &RequestId, _: IdleTimer) -> Option<Unconfirmed> {
        if !self.has_moved.load(Ordering::SeqCst) {
            return None;
        }
        let (tunnel, mut owner) = tokio::io::duplex(64 * 1024);
        tokio::spawn(async move {
            // The request must arrive before the response.
            tokio::io::AsyncReadExt::read_u8(&mut owner).await.unwrap();
            respond(&mut owner, &TunnelResponse::Moved { current: None }).await.unwrap();
        });
        Some(Unconfirmed { tunnel: Box::new(tunnel), is_owner_alive: true })
    }

    async fn dial(
        &self,
        sandbox: &AuthorizedSandbox,
        _request_id: &RequestId,
        idle_timer: IdleTimer,
    ) -> Result<ByteStream, DialError> {
        *self.idle_timer.lock() = idle_timer;
        let to = (sandbox.sandbox_id(), sandbox.target());
        self.dialed.lock().push(to);
        let upstream = self.upstreams.lock().get(&to).cloned();
        let address = upstream.unwrap_or(self.fallback.ok_or(DialError::NotFound))?;
        let tcp =
            TcpStream::connect(address).await.map_err(|error| DialError::Unreachable(error.to_string()))?;
        tcp.set_nodelay(true).unwrap();
        Ok(Box::new(tcp))
    }
}

/// A test upstream server.
#[derive(Clone, Default)]
pub struct App {
    pub name: String,
    /// Releases a held response.
    pub release: Arc<Notify>,
    /// Notified when a request reaches `/held`.
    pub held: Arc<Notify>,
    pub connections: Arc<AtomicUsize>,
    /// The number of bytes that `/flood` has produced.
    pub flooded_bytes: Arc<AtomicUsize>,
}

impl App {
    pub fn named(name: &str) -> App {
        App { name: name.into(), ..App::default() }
    }

    pub async fn serve(&self) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let app = self.clone();
        let counted = axum::serve::ListenerExt::tap_io(listener, move |tcp: &mut TcpStream| {
            app.connections.fetch_add(1, Ordering::SeqCst);
            tcp.set_nodelay(true).unwrap();
        });
        let router = self.router();
        tokio::spawn(async move { axum::serve(counted, router).await.unwrap() });
        address
    }

    pub fn router(&self) -> Router {
        Router::new()
            .route("/sse", get(sse))
            .route("/held", get(held))
            .route("/upload", post(upload))
            .route("/download/{bytes}", get(download))
            .route("/flood", get(flood))
            .route("/ws", any(ws))
            .route("/redirect", get(|| async { Redirect::temporary("/elsewhere?x=1") }))
            .route("/to-itself", get(redirect_to_self))
            .route("/for-all", get(|| async { [("set-cookie", "a=b"), ("clear-site-data", "\"*\"")] }))
            .route("/cors", any(|| async { [("access-control-allow-origin", "https://theirs")] }))
            .fallback(echo_request)
            .with_state(self.clone())
    }
}

/// Redirects to an absolute URL built from the `Host` header.
async fn redirect_to_self(headers: HeaderMap) -> Redirect {
    Redirect::temporary(&format!("http://{}/there", headers["host"].to_str().unwrap()))
}

/// Echoes the request as JSON.
async fn echo_request(State(app): State<App>, request: Request) -> Response {
    let headers: serde_json::Map<String, Value> = request
        .headers()
        .keys()
        .map(|name| {
            let values: Vec<_> = request
                .headers()
                .get_all(name)
                .iter()
                .map(|v| String::from_utf8_lossy(v.as_bytes()).into_owned())
                .collect();
            (name.to_string(), json!(values.join(" | ")))
        })
        .collect();
    let echoed = json!({
        "app": app.name,
        "method": request.method().as_str(),
        "target": request.uri().to_string(),
        "headers": headers,
    });
    ([("x-app", "1")], axum::Json(echoed)).into_response()
}

async fn sse(State(app): State<App>) -> Response {
    let first = futures_util::stream::once(async { Ok::<_, std::io::Error>(Bytes::from("data: first\n\n")) });
    let second = futures_util::stream::once(async move {
        app.release.notified().await;
        Ok(Bytes::from("data: second\n\n"))
    });
    ([(header::CONTENT_TYPE, "text/event-stream")], Body::from_stream(first.chain(second))).into_response()
}

async fn held(State(app): State<App>) -> String {
    app.held.notify_one();
    app.release.notified().await;
    "done".into()
}

async fn upload(body: Body) -> Result<String, StatusCode> {
    let mut stream = body.into_data_stream();
    let (mut bytes, mut hasher) = (0usize, Sha256::new());
    while let Some(chunk) = stream.next().await {
        let chunk = chunk.map_err(|_| StatusCode::BAD_REQUEST)?;
        bytes += chunk.len();
        hasher.update(&chunk);
    }
    Ok(format!("{bytes} {}", hex::encode(hasher.finalize())))
}

async fn download(Path(bytes): Path<usize>) -> Body {
    const CHUNK: usize = 64 * 1024;
    let chunks = futures_util::stream::iter((0..bytes.div_ceil(CHUNK)).map(move |i| {
        Ok::<_, std::io::Error>(Bytes::from(vec![(i % 251) as u8; CHUNK.min(bytes - i * CHUNK)]))
    }));
    Body::from_stream(chunks)
}

/// Streams an endless body.
async fn flood(State(app): State<App>) -> Body {
    let chunk = Bytes::from(vec![0; 64 * 1024]);
    Body::from_stream(futures_util::stream::repeat_with(move || {
        app.flooded_bytes.fetch_add(chunk.len(), Ordering::SeqCst);
        Ok::<_, std::io::Error>(chunk.clone())
    }))
}

async fn ws(upgrade: WebSocketUpgrade, headers: HeaderMap) -> Response {
    let seen = headers.contains_key(header::AUTHORIZATION);
    upgrade.on_upgrade(move |mut socket| async move {
        while let Some(Ok(message)) = socket.next().await {
            use axum::extract::ws::Message;
            let response = match message {
                Message::Text(text) if text.as_str() == "authorization?" => Message::text(seen.to_string()),
                message @ (Message::Text(_) | Message::Binary(_)) => message,
                _ => continue,
            };
            if socket.send(response).await.is_err() {
                return;
            }
        }
    })
}
