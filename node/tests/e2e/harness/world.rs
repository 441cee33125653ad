//! The cluster under test, with helpers that send requests through a chosen node.

use std::process::Command;
use std::time::{Duration, Instant};

use atoll_testkit::dev::DevCluster;
use atoll_testkit::{Suite, isolation};
use atoll_wait::TIMEOUT;
use reqwest::Method;
use reqwest::header::HeaderMap;
use serde_json::{Value, json};

/// Node indices in the shared cluster: three nodes in `eu` and one in `us`.
pub const EU: [usize; 3] = [0, 1, 2];
pub const US: usize = 3;

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

pub struct World {
    pub cluster: DevCluster,
    /// The suite being run, which determines the available fixtures.
    pub suite: Suite,
    pub http: reqwest::Client,
    runtime: tokio::runtime::Runtime,
}

pub struct TestResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: String,
}

impl TestResponse {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body)
            .unwrap_or_else(|error| panic!("{error} in response {}: {}", self.status, self.body))
    }

    #[track_caller]
    pub fn expect(self, status: u16) -> TestResponse {
        assert_eq!(self.status, status, "{}", self.body);
        self
    }
}

/// A sandbox that is deleted on drop.
pub struct TestSandbox<'w> {
    world: &'w World,
    pub id: String,
    pub owner: usize,
}

impl Drop for TestSandbox<'_> {
    fn drop(&mut self) {
        let url = format!("{}/sandbox/{}", self.world.cluster.api(self.owner), self.id);
        // Ignore errors, since the test may have killed the owner.
        let _ =
            self.world.try_send(self.world.http.delete(url).bearer_auth(&self.world.cluster.ready.api_key));
    }
}

impl World {
    pub fn new(cluster: DevCluster) -> World {
        World::for_suite(cluster, Suite::Default)
    }

    pub fn for_suite(cluster: DevCluster, suite: Suite) -> World {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .expect("build the Tokio runtime");
        let timeout = isolation::scaled(Duration::from_secs(60));
        let http = reqwest::Client::builder().timeout(timeout).no_proxy().build().expect("a client");
        World { cluster, suite, http, runtime }
    }

    /// Returns whether the suite has the desktop snapshot.
    pub fn has_desktop(&self) -> bool {
        self.suite == Suite::Desktop || self.has_all_sdks()
    }

    /// Returns whether the suite has the older and newest SDK versions as well as the pinned ones.
    pub fn has_all_sdks(&self) -> bool {
        matches!(self.suite, Suite::Sdks | Suite::Docker)
    }

    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.runtime.block_on(future)
    }

    /// Sends a REST request through `node` with the cluster's first API key.
    pub fn api(&self, node: usize, method: Method, path: &str, body: Option<Value>) -> TestResponse {
        let url = format!("{}{path}", self.cluster.api(node));
        let mut request = self.http.request(method, url).bearer_auth(&self.cluster.ready.api_key);
        if let Some(body) = body {
            request = request.json(&body);
        }
        self.send(request)
    }

    /// Runs an `atoll` command as the administrator. Returns stdout on success and stderr on failure.
    pub fn atoll(&self, arguments: &[&str]) -> Result<String, String> {
        let output = Command::new(env!("CARGO_BIN_EXE_atoll"))
            .args(arguments)
            .args(["--api-url", &self.cluster.api(EU[1]), "--api-key", &self.cluster.ready.api_key])
            .output()
            .expect("atoll runs");
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    /// Sends a GET request, retrying on 503 while the node has no leader.
    pub fn get(&self, node: usize, path: &str) -> TestResponse {
        self.repeat_while_unavailable(|| self.api(node, Method::GET, path, None))
    }

    /// Repeats a request while its response is 503.
    pub fn repeat_while_unavailable(&self, send: impl Fn() -> TestResponse) -> TestResponse {
        let deadline = Instant::now() + isolation::scaled(2 * TIMEOUT);
        loop {
            let response = send();
            if response.status != 503 || Instant::now() > deadline {
                return response;
            }
            std::thread::sleep(POLL_INTERVAL_MAX);
        }
    }

    /// Pauses a sandbox. On a busy machine, replicating its memory can take longer than one request waits.
    #[track_caller]
    pub fn pause(&self, node: usize, sandbox: &TestSandbox<'_>) -> TestResponse {
        let path = format!("/sandbox/{}/pause", sandbox.id);
        self.repeat_while_unavailable(|| self.api(node, Method::POST, &path, None)).expect(200)
    }

    pub fn send(&self, request: reqwest::RequestBuilder) -> TestResponse {
        self.try_send(request).unwrap_or_else(|error| panic!("request failed: {error:?}"))
    }

    /// Sends a request to a node that may be down.
    pub fn try_send(&self, request: reqwest::RequestBuilder) -> reqwest::Result<TestResponse> {
        self.block_on(async {
            let response = request.send().await?;
            let (status, headers) = (response.status().as_u16(), response.headers().clone());
            Ok(TestResponse { status, headers, body: response.text().await? })
        })
    }

    pub fn create_with(&self, node: usize, body: Value) -> TestSandbox<'_> {
        let created = self.api(node, Method::POST, "/sandbox", Some(body)).expect(200).json();
        assert_eq!(created["state"], "started", "{created}");
        self.track(&created)
    }

    /// Creates a sandbox and waits for it to start. Use this if the node may have to fetch the image, because
    /// a create returns after 30 s in any state.
    pub fn create_and_wait(&self, node: usize, body: Value) -> TestSandbox<'_> {
        let created = self.api(node, Method::POST, "/sandbox", Some(body)).expect(200).json();
        let path = format!("/sandbox/{}", created["id"].as_str().expect("an id"));
        let created = self.eventually(Duration::from_secs(240), || {
            let info = self.get(node, &path).expect(200).json();
            assert_ne!(info["state"], "error", "{info}");
            (info["state"] == "started", info)
        });
        self.track(&created)
    }

    /// Wraps a sandbox from an API response, so that it is deleted on drop.
    pub fn track(&self, created: &Value) -> TestSandbox<'_> {
        if let Some(runtime) = isolation::selected()
            && created["state"] == "started"
        {
            assert_eq!(created["isolation"], runtime.name(), "{created}");
        }
        let owner = created["runnerId"].as_str().expect("runnerId is the owner");
        let (owner, _) = self.cluster.node_by_id(owner).expect("the owner is one of the nodes");
        TestSandbox { world: self, id: created["id"].as_str().expect("an id").to_owned(), owner }
    }

    pub fn create(&self, node: usize) -> TestSandbox<'_> {
        self.create_with(node, json!({}))
    }

    /// Returns an `eu` node that does not own the sandbox.
    pub fn non_owner(&self, sandbox: &TestSandbox<'_>) -> usize {
        EU.into_iter().find(|node| *node != sandbox.owner).expect("three nodes, one owner")
    }

    pub fn toolbox(
        &self,
        node: usize,
        sandbox: &TestSandbox<'_>,
        method: Method,
        path: &str,
    ) -> reqwest::RequestBuilder {
        let url = format!("{}/toolbox/{}{path}", self.cluster.node(node).http, sandbox.id);
        self.http.request(method, url).bearer_auth(&self.cluster.ready.api_key)
    }

    /// Runs a command through `node`, and returns its exit code and output.
    #[track_caller]
    pub fn exec(&self, node: usize, sandbox: &TestSandbox<'_>, command: &str) -> (i64, String) {
        let request = self
            .toolbox(node, sandbox, Method::POST, "/process/execute")
            .json(&json!({ "command": command }));
        let response = self.send(request).expect(200).json();
        let result = response["result"].as_str().expect("a result").to_owned();
        (response["exitCode"].as_i64().expect("an exit code"), result)
    }

    /// Builds a preview request through `node`, without credentials.
    pub fn preview(
        &self,
        node: usize,
        host_label: &str,
        method: Method,
        path: &str,
    ) -> reqwest::RequestBuilder {
        let base = &self.cluster.node(node).http;
        let port = base.rsplit(':').next().expect("a port");
        let host = format!("{host_label}.{}:{port}", self.cluster.ready.preview_domain);
        self.http.request(method, format!("{base}{path}")).header("host", host)
    }

    pub fn preview_token(&self, sandbox: &TestSandbox<'_>, port: u16) -> String {
        let link =
            self.get(0, &format!("/sandbox/{}/ports/{port}/preview-url", sandbox.id)).expect(200).json();
        link["token"].as_str().expect("a token").to_owned()
    }

    /// Starts a background command and waits until `port` accepts connections.
    pub fn serve(&self, sandbox: &TestSandbox<'_>, port: u16, command: &str) {
        let session = format!("serve-{port}");
        let post =
            |path: &str, body: Value| self.send(self.toolbox(0, sandbox, Method::POST, path).json(&body));
        post("/process/session", json!({ "sessionId": session })).expect(201);
        let started = post(
            &format!("/process/session/{session}/exec"),
            json!({ "command": command, "runAsync": true }),
        );
        started.expect(202);
        self.eventually(TIMEOUT, || {
            let (code, output) = self.exec(0, sandbox, &format!("bash -c ': <>/dev/tcp/127.0.0.1/{port}'"));
            (code == 0, output)
        });
    }

    /// Polls until the condition holds. On timeout, panics with the last observed value.
    ///
    /// The interval grows with the time waited, so that long waits leave the CPU to other tests.
    #[track_caller]
    pub fn eventually<T: std::fmt::Debug>(&self, timeout: Duration, poll: impl Fn() -> (bool, T)) -> T {
        let (started, timeout) = (Instant::now(), isolation::scaled(timeout));
        loop {
            let (is_done, value) = poll();
            if is_done {
                return value;
            }
            assert!(started.elapsed() < timeout, "timed out after {timeout:?}; last value: {value:?}");
            std::thread::sleep((started.elapsed() / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
        }
    }
}
