//! A test client for the router, backed by fakes.

use atoll_common::config::RateLimits;
use atoll_common::tenant_pool::TenantPool;

use super::*;
use crate::events::EventBus;

pub const SIGNING_SECRET: [u8; 32] = [9; 32];

pub struct TestApi {
    pub router: Router,
    pub control: Arc<FakeControl>,
    pub events: EventBus,
    pub shutdown: CancellationToken,
    pub down: Arc<Mutex<Option<String>>>,
    /// The recorded audit entries.
    pub audit_entries: Arc<Mutex<Vec<AuditEntry>>>,
}

pub struct TestResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Value,
}

impl TestApi {
    pub fn new() -> TestApi {
        TestApi::with(LISTENERS_MAX, RateLimits::default())
    }

    pub fn with_listeners(listeners_max: usize) -> TestApi {
        TestApi::with(listeners_max, RateLimits::default())
    }

    pub fn with(listeners_max: usize, limits: RateLimits) -> TestApi {
        TestApi::with_state(listeners_max, limits, cluster_state())
    }

    pub fn with_state(listeners_max: usize, limits: RateLimits, state: ClusterState) -> TestApi {
        let control = Arc::new(FakeControl {
            script: Mutex::new(Box::new(healthy)),
            calls: Mutex::default(),
            gate: Notify::new(),
        });
        let down = Arc::new(Mutex::new(None));
        let events = EventBus::new(4);
        let shutdown = CancellationToken::new();
        let readiness = {
            let down = down.clone();
            Arc::new(move || Readiness {
                components: vec![
                    Component { name: "cluster".into(), down: None, warning: None },
                    Component { name: "runner".into(), down: down.lock().clone(), warning: None },
                ],
            })
        };
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig { dir: dir.path().into(), ..StoreConfig::default() }).unwrap();
        let issuer = Issuer::new([1; 32]);
        let objects = ObjectStorage::new(issuer.clone(), Contexts::new(store));
        let audit_entries = Arc::new(Mutex::new(Vec::new()));
        let recorded = audit_entries.clone();
        let router = router(RestParts {
            objects,
            issuer,
            signing_secret: Arc::new(|| SigningSecret::new(SIGNING_SECRET)),
            build_logs: Arc::new(FakeLogs),
            record_audit: Arc::new(move |entry| recorded.lock().push(entry)),
            control: control.clone(),
            directory: Arc::new(FakeDirectory),
            login_client: Arc::new(|| None),
            facts: Arc::new(state),
            throttle: Arc::new(Throttle::new(limits)),
            readiness,
            metrics: Arc::new(|| Ok(String::new())),
            blobs: Arc::new(NoBlobs),
            events: events.clone(),
            subscribers: Default::default(),
            listeners: TenantPool::new(listeners_max),
            shutdown: shutdown.clone(),
            settings: Arc::new(RestSettings {
                version: "1.2.3".into(),
                node_id: NodeId(5),
                http_base: "http://127.0.0.1:9100".parse().unwrap(),
                https_base: Some("https://127.0.0.1:9101".parse().unwrap()),
                preview_domain: "preview.localhost".into(),
                preview_paths: false,
                preview_warning: false,
                default_snapshot: "base".into(),
                e2b_image_key: Arc::new(|| None),
                ssh_host: "127.0.0.1".into(),
                ssh_port: 9102,
                login: Arc::new(atoll_api_rest::OidcConfig::default),
                ssh_host_key: Arc::new(|| "ssh-ed25519 AAAA".into()),
            }),
        });
        TestApi { router, control, events, shutdown, down, audit_entries }
    }

    pub fn with_script(
        self,
        script: impl Fn(&Op) -> Result<OpResponse, OpError> + Send + Sync + 'static,
    ) -> TestApi {
        *self.control.script.lock() = Box::new(script);
        self
    }

    pub async fn send(&self, request: Request<Body>) -> TestResponse {
        let response = self.router.clone().oneshot(request).await.unwrap();
        let (parts, body) = response.into_parts();
        let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        let is_binary =
            parts.headers.get("content-type").is_some_and(|kind| kind == "application/octet-stream");
        let body = match bytes.is_empty() || is_binary {
            true => Value::Null,
            false => serde_json::from_slice(&bytes).expect("JSON"),
        };
        TestResponse { status: parts.status.as_u16(), headers: parts.headers, body }
    }

    pub async fn request(&self, method: &str, path: &str, body: Value) -> TestResponse {
        self.control.gate.notify_one();
        let body = if body.is_null() { Body::empty() } else { Body::from(body.to_string()) };
        let request = with_key(method, path).header("content-type", "application/json");
        self.send(request.body(body).unwrap()).await
    }

    pub fn last_op(&self) -> Option<Op> {
        self.control.calls.lock().last().map(|(_, op)| op.clone())
    }
}

pub fn with_key(method: &str, path: &str) -> http::request::Builder {
    Request::builder().method(method).uri(path).header("authorization", format!("Bearer {}", key().reveal()))
}

pub fn assert_error(response: &TestResponse, status: u16, code: &str) -> String {
    let TestResponse { status: got, body, .. } = response;
    assert_eq!((*got, body["code"].as_str()), (status, Some(code)), "{body}");
    assert_eq!(body["statusCode"], status);
    assert_eq!(body["source"], "DAYTONA_API");
    for field in ["path", "timestamp", "error", "message"] {
        assert!(body[field].is_string(), "{field}: {body}");
    }
    body["message"].as_str().unwrap().to_owned()
}

pub fn by_name() -> SandboxReference {
    SandboxReference::Name(NAME.into())
}
