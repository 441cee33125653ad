//! Tests the E2B API with plain HTTP, and with the real clients in `node/tests/e2b`. Sandboxes run in the EU, and
//! every request goes through the US node.

pub mod images;
pub mod own_cluster;

use std::process::Command;

use atoll_api::e2b::SignedLink;
use atoll_api::file_link::FileOperation;
use atoll_testkit::dev::ReadyNode;
use atoll_testkit::fixture;
use atoll_wait::TIMEOUT;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use crate::TestCase;
use crate::auth::organizations::Tenant;
use crate::harness::world::{TestResponse, US, World};

pub const TESTS: &[TestCase] = &[("e2b_api_enforces_credentials_quotas_and_deadlines", api)];

pub const SDK_TESTS: &[TestCase] = &[
    ("python_sdk", |world| run_methods(world, "ATOLL_E2B_PYTHON", "methods.py", "sync")),
    ("async_python_sdk", |world| run_methods(world, "ATOLL_E2B_PYTHON", "methods.py", "async")),
    ("older_python_sdk", |world| run_client(world, "ATOLL_OLDER_E2B_PYTHON", "methods.py", "older")),
    ("javascript_sdk", |world| run_methods(world, "ATOLL_E2B_NODE", "methods.mjs", "javascript")),
    ("older_javascript_sdk", |world| run_client(world, "ATOLL_E2B_NODE", "methods.mjs", "older-javascript")),
    ("openai_agents_provider", |world| run_client(world, "ATOLL_E2B_PYTHON", "openai_agents.py", "agents")),
    ("api_host_serves_the_routes_of_early_sdks_and_no_other_api", api_host),
];

pub const DESKTOP_TESTS: &[TestCase] = &[("e2b_desktop_sdk", desktop)];

/// These run on gVisor.
pub const FEATURE_TESTS: &[TestCase] = &[
    // Only these three need more than the default snapshot.
    ("e2b_sdk_commands", |world| run_methods(world, "ATOLL_E2B_PYTHON", "commands.py", "commands")),
    ("e2b_javascript_sdk_commands", |world| {
        run_methods(world, "ATOLL_E2B_NODE", "commands.mjs", "js-commands")
    }),
    ("e2b_sdk_pandas", |world| run_methods(world, "ATOLL_E2B_PYTHON", "features.py", "pandas")),
    ("e2b_sdk_builds", |world| run_feature(world, "builds")),
    ("e2b_sdk_logs", |world| run_feature(world, "logs")),
    ("e2b_sdk_volumes", |world| run_feature(world, "volumes")),
    ("e2b_sdk_streams", |world| run_feature(world, "streams")),
    ("e2b_sdk_https_ports", |world| run_feature(world, "https")),
    ("e2b_sdk_secrets", |world| run_feature(world, "secrets")),
];

/// The US node is the last one, both in the shared cluster and in those of [`own_cluster`].
fn us_node(world: &World) -> &ReadyNode {
    world.cluster.ready.nodes.last().unwrap()
}

fn run_feature(world: &World, name: &str) {
    run_client(world, "ATOLL_E2B_PYTHON", "features.py", name);
}

/// Runs a client that uses the code interpreter. An unoptimized node can take longer to unpack its image than an E2B
/// create waits, so another sandbox uses it first.
fn run_methods(world: &World, interpreter: &str, script: &str, variant: &str) {
    drop(world.create_and_wait(0, json!({ "snapshot": "atoll-e2b-interpreter" })));
    run_client(world, interpreter, script, variant);
}

/// Runs a client with a private `/etc/hosts`, to which it adds its sandboxes in place of wildcard DNS.
fn run_client(world: &World, interpreter: &str, script: &str, variant: &str) {
    run_client_with(world, interpreter, script, variant, &[]);
}

fn run_client_with(
    world: &World,
    interpreter: &str,
    script: &str,
    variant: &str,
    variables: &[(&str, String)],
) {
    let tenant = Tenant::new(world, variant);
    let (node, ready) = (us_node(world), &world.cluster.ready);
    let (_, https_port) = node.https.rsplit_once(':').unwrap();
    let modules = match variant {
        "older-javascript" => "ATOLL_OLDER_E2B_NODE_MODULES",
        _ => "ATOLL_E2B_NODE_MODULES",
    };
    let describe = |node: &ReadyNode| (node.id.clone(), json!({ "http": node.http, "pid": node.pid }));
    let nodes = Value::Object(ready.nodes.iter().map(describe).collect());
    let directory = tempfile::tempdir().unwrap();
    let setup = r#"cp /etc/hosts hosts && mount --bind hosts /etc/hosts && exec timeout 15m "$@""#;
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", setup, "sh", &fixture(interpreter)])
        .args([&format!("{}/tests/e2b/{script}", env!("CARGO_MANIFEST_DIR")), variant])
        .current_dir(&directory)
        .env_clear()
        .envs(variables.iter().cloned())
        .env("PATH", std::env::var_os("PATH").unwrap())
        .envs(script.ends_with(".mjs").then(|| ("NODE_PATH", fixture(modules))))
        .env("NODES", nodes.to_string())
        .env("E2B_API_KEY", tenant.key.replace("dtn_", "e2b_"))
        .envs(["E2B_API_URL", "E2B_VOLUME_API_URL"].map(|name| (name, format!("{}/e2b", node.http))))
        .env("E2B_SANDBOX_URL", format!("{}/e2b/sandbox", node.http))
        .env("E2B_DOMAIN", format!("{}:{https_port}", ready.preview_domain))
        .envs(["SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS"].map(|name| (name, &ready.ca_cert)))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

pub fn call(world: &World, key: &str, method: Method, path: &str, body: Value) -> TestResponse {
    let request = world.http.request(method, format!("{}/e2b{path}", us_node(world).http));
    let request = request.header("x-api-key", key);
    world.send(if body.is_null() { request } else { request.json(&body) })
}

/// A sandbox's ID and tokens, as a client receives them.
pub struct Connection<'w> {
    world: &'w World,
    id: String,
    access_token: String,
    traffic_token: String,
}

impl<'w> Connection<'w> {
    pub fn new(world: &'w World, key: &str, id: &str) -> Connection<'w> {
        let body = call(world, key, Method::POST, &format!("/v2/sandboxes/{id}/connect"), json!({}))
            .expect(200)
            .json();
        let text = |name: &str| body[name].as_str().unwrap().to_owned();
        Connection {
            world,
            id: text("sandboxID"),
            access_token: text("envdAccessToken"),
            traffic_token: text("trafficAccessToken"),
        }
    }

    fn request(&self, method: Method, port: u16, path: &str) -> RequestBuilder {
        let url = format!("{}/e2b/sandbox{path}", self.world.cluster.node(US).http);
        self.world
            .http
            .request(method, url)
            .header("e2b-sandbox-id", &self.id)
            .header("e2b-sandbox-port", port)
    }

    fn link(&self, expires_at_s: u64) -> String {
        let link = SignedLink {
            operation: FileOperation::Download,
            path: "/etc/passwd".to_owned(),
            user: String::new(),
            expires_at_s: Some(expires_at_s),
            signature: String::new(),
        };
        let signature = link.signature_for(&self.access_token).replace('+', "%2B");
        format!("/files?path={}&signature={signature}&signature_expiration={expires_at_s}", link.path)
    }

    /// Returns the statuses of requests with the access token, the traffic token and a signed link.
    pub fn statuses(&self) -> [u16; 3] {
        let requests = [
            self.request(Method::GET, 49983, "/envs").header("x-access-token", &self.access_token),
            self.request(Method::GET, 49999, "/contexts")
                .header("e2b-traffic-access-token", &self.traffic_token),
            self.world.preview(US, &format!("49983-{}", self.id), Method::GET, &self.link(u64::MAX)),
        ];
        requests.map(|request| self.world.send(request).status)
    }
}

fn api(world: &World) {
    let tenant = Tenant::new(world, "e2b");
    let post = |path: &str, body| call(world, &tenant.key, Method::POST, path, body);
    let template = &world.cluster.ready.default_snapshot;
    for network in [
        json!({ "dnsServers": ["192.0.2.1"] }),
        json!({ "denyOut": ["2001:db8::/32"] }),
        json!({ "exposeLocalhostPorts": false }),
        json!({ "rules": { "example.org": [{ "transform": { "body": { "resolveSecrets": ["a"] } } }] } }),
        json!({ "futureRule": false }),
    ] {
        post("/v2/sandboxes", json!({ "templateID": template, "network": network })).expect(400);
    }
    assert_eq!(post("/volumecontent/a/dir", json!({})).json()["code"], 501);
    assert_eq!(call(world, "", Method::GET, "/v2/sandboxes", Value::Null).json()["code"], 401);

    let created = post("/v2/sandboxes", json!({ "templateID": template })).expect(201).json();
    let id = created["sandboxID"].as_str().unwrap();
    let path = format!("/sandboxes/{id}");
    let sandbox = Connection::new(world, &tenant.key, id);
    assert_eq!(created["envdAccessToken"], sandbox.access_token);
    assert_eq!(sandbox.statuses(), [200; 3]);
    call(world, &tenant.key, Method::PUT, &format!("{path}/disk"), json!({ "diskSizeMB": 20480 }))
        .expect(501);
    check_credential_scopes(&sandbox);
    check_template_permission(world, &tenant, id);
    assert!(!call(world, &tenant.key, Method::GET, &path, Value::Null).expect(200).body.contains("sbx_"));
    for action in ["connect", "pause", "timeout", "fork", "snapshots"] {
        let other_key = &world.cluster.ready.api_key;
        call(world, other_key, Method::POST, &format!("{path}/{action}"), json!({ "timeout": 1 }))
            .expect(404);
    }

    let organization = format!("/organizations/{}", tenant.id());
    world
        .api(US, Method::PATCH, &format!("{organization}/quota/eu"), Some(json!({ "totalCpuQuota": 1 })))
        .expect(204);
    let refused = post("/v2/sandboxes", json!({ "templateID": template }));
    assert!(refused.status < 500 && refused.body.contains("totalCpuQuota"), "{}", refused.body);

    let upload = sandbox
        .request(Method::POST, 49983, "/files?path=a")
        .header("content-type", "application/octet-stream");
    world.send(upload.header("x-access-token", &sandbox.access_token).body("a")).expect(200);
    post(&format!("{path}/timeout"), json!({ "timeout": 0 })).expect(204);
    world.eventually(TIMEOUT, || {
        let statuses = sandbox.statuses();
        (statuses == [502; 3], statuses)
    });
    call(world, &tenant.key, Method::GET, &path, Value::Null).expect(404);
    world.eventually(TIMEOUT, || {
        let log = tenant.request(US, Method::GET, &format!("/audit{organization}?targetId={id}"), None).body;
        (["\"create\"", "set_ttl", "toolbox_files"].iter().all(|action| log.contains(action)), log)
    });
}

fn desktop(world: &World) {
    drop(world.create_and_wait(0, json!({ "snapshot": "atoll-e2b-desktop" })));
    let browser = ["ATOLL_CHROMIUM", "ATOLL_NODE_MODULES"].map(|name| (name, fixture(name)));
    run_client_with(world, "ATOLL_E2B_DESKTOP_PYTHON", "desktop.py", "e2b-desktop", &browser);
}

fn api_host(world: &World) {
    let tenant = Tenant::new(world, "api-host");
    let request =
        |method: Method, path: &str| world.preview(US, "api", method, path).header("x-api-key", &tenant.key);
    let get = |path: &str| world.send(request(Method::GET, path).bearer_auth(&tenant.key));
    let post = |path: &str, body: Value| world.send(request(Method::POST, path).json(&body));
    for path in ["/api/sandbox", "/dashboard/", "/v2/", "/atoll-contexts/a"] {
        assert_eq!(get(path).json()["code"], 501, "{path}");
    }
    world.send(world.preview(US, "api", Method::GET, "/sandboxes")).expect(401);
    assert!(get("/templates").expect(200).body.contains("code-interpreter-v1"));

    let created = post("/sandboxes", json!({ "templateID": "base" })).expect(201).json();
    let path = format!("/sandboxes/{}", created["sandboxID"].as_str().unwrap());
    assert_eq!(get("/sandboxes").json()[0]["sandboxID"], created["sandboxID"]);
    post(&format!("{path}/resume"), json!({})).expect(409);
    world.repeat_while_unavailable(|| post(&format!("{path}/pause"), json!({}))).expect(204);
    assert_eq!(get("/sandboxes").json(), json!([]));
    let resumed = post(&format!("{path}/resume"), json!({})).expect(201).json();
    for token in ["envdAccessToken", "trafficAccessToken"] {
        assert_eq!(resumed[token], created[token]);
    }
    world.send(request(Method::DELETE, &path)).expect(204);
}

/// A key with only `write:sandboxes` cannot replace a template through either API, or read other resources.
fn check_template_permission(world: &World, tenant: &Tenant<'_>, id: &str) {
    let request = json!({ "name": "sandboxes-only", "permissions": ["write:sandboxes"] });
    let created = tenant.request(US, Method::POST, "/api-keys", Some(request)).json();
    let key = created["value"].as_str().unwrap();
    call(world, key, Method::POST, &format!("/sandboxes/{id}/snapshots"), json!({ "name": "app" }))
        .expect(403);
    let tags = json!({ "target": "app", "name": "app", "tags": ["stable"] });
    for method in [Method::POST, Method::DELETE] {
        call(world, key, method, "/templates/tags", tags.clone()).expect(403);
    }
    for path in ["/volumes", "/volumes/a", "/secrets", "/secrets/a"] {
        call(world, key, Method::GET, path, Value::Null).expect(403);
    }
    call(world, key, Method::GET, "/templates/aliases/base", Value::Null).expect(200);
    let snapshot = world.http.post(format!("{}/sandbox/{id}/snapshot", world.cluster.api(US)));
    world.send(snapshot.bearer_auth(key).json(&json!({ "name": format!("app.e2b-{id}") }))).expect(403);
}

fn check_credential_scopes(sandbox: &Connection<'_>) {
    let send = |request| sandbox.world.send(request);
    for (port, path) in [(49983, "/process.Process/Start"), (49983, "/files?path=a"), (49999, "/execute")] {
        let request = || sandbox.request(Method::POST, port, path);
        assert_eq!(send(request()).json()["code"], 401);
        send(request().header("x-access-token", format!("{}A", sandbox.access_token))).expect(401);
        send(request().header("x-access-token", &sandbox.traffic_token)).expect(403);
    }
    send(sandbox.request(Method::GET, 49999, "/contexts")).expect(401);
    // The sandbox is public, but an anonymous preview does not reach the daemon.
    send(sandbox.world.preview(US, &format!("49999-{}", sandbox.id), Method::GET, "/contexts")).expect(502);

    // Only the desktop template makes noVNC's port public.
    let novnc = send(sandbox.world.preview(US, &format!("6080-{}", sandbox.id), Method::GET, "/"));
    assert!([401, 403].contains(&novnc.status), "{}", novnc.body);

    let link = sandbox.link(u64::MAX);
    let unaddressed = sandbox.world.http.get(format!("{}{link}", sandbox.world.cluster.node(US).http));
    assert!(send(unaddressed).expect(400).body.contains("E2B_SANDBOX_URL is unset"));
    send(sandbox.request(Method::POST, 49983, &link)).expect(401);
    for invalid in [sandbox.link(1), link.replace("passwd", "group"), format!("{link}&username=root")] {
        send(sandbox.request(Method::GET, 49983, &invalid)).expect(401);
    }
}
