//! The cluster under test, an API client for it, and the recorded history.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use atoll_chaos_tests::history::checker::check_history;
use atoll_chaos_tests::history::containers::{self, Started};
use atoll_chaos_tests::history::{Operation, Outcome, Recorder};
use atoll_testkit::dev::DevCluster;
use atoll_testkit::host_sandboxes;
use atoll_testkit::network::Links;
use atoll_wait::poll_until;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;

/// No call may take longer than this under any fault. It allows for a write that spans an election.
const CALL_DEADLINE: Duration = Duration::from_secs(12);
/// Longer than other calls, because an exec also waits for failover.
const EXEC_DEADLINE: Duration = Duration::from_secs(17);
/// A create responds within 30 s, even if the sandbox has not started.
const CREATE_DEADLINE: Duration = Duration::from_secs(40);
/// Time allowed for the cluster to recover fully once all nodes are up.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(45);
pub const REGION: &str = "region/eu";
pub const CLUSTER: &str = "cluster";

pub struct World {
    pub cluster: DevCluster,
    pub history: Recorder,
    pub links: Links,
    http: reqwest::Client,
    scenario: String,
    /// Nodes that clients send requests to.
    live: Mutex<BTreeSet<usize>>,
    /// The name of every sandbox that a client tried to create, with its ID once known.
    names: Mutex<BTreeMap<String, Option<String>>>,
    next: AtomicU64,
    random: Mutex<StdRng>,
}

pub struct ApiResponse {
    pub status: u16,
    pub retry_after: Option<String>,
    pub body: Value,
}

/// A sandbox as a client sees it.
#[derive(Debug, Clone)]
pub struct Sandbox {
    pub name: String,
    pub id: String,
    pub owner: usize,
    pub state: String,
    pub error_reason: String,
}

impl World {
    pub fn new(cluster: DevCluster, scenario: &str, seed: u64) -> Result<Arc<World>> {
        // Keep later calls from hanging on a connection to a killed node.
        let http = reqwest::Client::builder().no_proxy().connect_timeout(Duration::from_secs(2)).build()?;
        let live = (0..cluster.ready.nodes.len()).collect();
        Ok(Arc::new(World {
            cluster,
            history: Recorder::default(),
            links: Links::default(),
            http,
            scenario: scenario.to_owned(),
            live: Mutex::new(live),
            names: Mutex::default(),
            next: AtomicU64::new(1),
            random: Mutex::new(StdRng::seed_from_u64(seed)),
        }))
    }

    pub fn log(&self, message: &str) {
        eprintln!("{} at {:.1} s: {message}", self.scenario, self.history.now().as_secs_f64());
    }

    pub fn random<T>(&self, choose: impl FnOnce(&mut StdRng) -> T) -> T {
        choose(&mut self.random.lock())
    }

    /// Derives a separate random number generator for a client.
    pub fn client_random(&self) -> StdRng {
        StdRng::seed_from_u64(self.random(|random| random.random()))
    }

    pub fn nodes(&self) -> Vec<usize> {
        (0..self.cluster.ready.nodes.len()).collect()
    }

    pub fn random_node(&self) -> usize {
        self.random(|random| random.random_range(0..self.cluster.ready.nodes.len()))
    }

    pub fn set_live(&self, node: usize, live: bool) {
        let mut all = self.live.lock();
        if live {
            all.insert(node)
        } else {
            all.remove(&node)
        };
    }

    pub fn live(&self) -> Vec<usize> {
        self.live.lock().iter().copied().collect()
    }

    pub fn others(&self, except: usize) -> Vec<usize> {
        self.live().into_iter().filter(|node| *node != except).collect()
    }

    pub fn names(&self) -> Vec<String> {
        self.names.lock().keys().cloned().collect()
    }

    /// Returns a unique number for use in a label or name.
    pub fn unique_number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Creates a sandbox. Returns `None` if the outcome is unknown.
    pub async fn create(&self, node: usize) -> Result<Option<Sandbox>> {
        self.create_with(node, &[]).await
    }

    async fn create_with(&self, node: usize, labels: &[(&str, &str)]) -> Result<Option<Sandbox>> {
        let label = self.unique_number();
        let name = format!("s{label}");
        self.names.lock().insert(name.clone(), None);
        let mut body = json!({ "name": name, "labels": { "w": label.to_string() } });
        for (key, value) in labels {
            body["labels"][key] = (*value).into();
        }
        let operation = Operation::Create { label };
        let response =
            self.send_recorded(node, &name, operation, Method::POST, "/sandbox".to_owned(), Some(body)).await;
        response.map(|response| self.sandbox(&name, &response.body)).transpose()
    }

    /// Creates a sandbox, and fails unless the response shows it as started.
    pub async fn create_started(&self, node: usize) -> Result<Sandbox> {
        self.create_started_with(node, &[]).await
    }

    pub async fn create_started_with(&self, node: usize, labels: &[(&str, &str)]) -> Result<Sandbox> {
        let sandbox = self.create_with(node, labels).await?.context("the create was not acknowledged")?;
        ensure!(sandbox.state == "started", "{sandbox:?}");
        Ok(sandbox)
    }

    pub async fn label(&self, node: usize, name: &str) -> bool {
        let label = self.unique_number();
        let path = format!("/sandbox/{}/labels", self.id_or_name(name));
        let body = json!({ "labels": { "w": label.to_string() } });
        self.send_recorded(node, name, Operation::Label(label), Method::PUT, path, Some(body)).await.is_some()
    }

    /// Reads a sandbox. Returns `None` if it does not exist or the request failed.
    pub async fn read(&self, node: usize, name: &str) -> Result<Option<Sandbox>> {
        let path = format!("/sandbox/{}", self.id_or_name(name));
        let response = self.send_recorded(node, name, Operation::Read, Method::GET, path, None).await;
        response.map(|response| self.sandbox(name, &response.body)).transpose()
    }

    /// Waits for the region to elect a leader. A second election round can outlast a single request's wait.
    pub async fn wait_for_leader(&self, node: usize, any: &Sandbox) -> Result<()> {
        let is_read = || async { self.read(node, &any.name).await.ok().flatten().map(drop) };
        poll_until(Duration::from_secs(20), "the region has a leader", is_read).await
    }

    pub async fn delete(&self, node: usize, name: &str) -> bool {
        let path = format!("/sandbox/{}", self.id_or_name(name));
        self.send_recorded(node, name, Operation::Delete, Method::DELETE, path, None).await.is_some()
    }

    /// Sends a request and records it in the history. Returns the response if it was successful.
    async fn send_recorded(
        &self,
        node: usize,
        name: &str,
        operation: Operation,
        method: Method,
        path: String,
        body: Option<Value>,
    ) -> Option<ApiResponse> {
        let started_at = self.history.now();
        let response = match self.api(node, method, &path, body).await {
            Ok(response) => response,
            // The request was never sent, so there is nothing to record.
            Err(error) if error.is_connect() => return None,
            Err(_) => {
                self.history.end(node, name, operation, started_at, Outcome::Unknown);
                return None;
            }
        };
        let observed = self.observed(name, &response.body);
        let outcome = match (response.status, operation, &observed) {
            (200..300, Operation::Read, Some(observed)) => observed.clone(),
            (200..300, Operation::Read, None) => {
                Outcome::Rejected(format!("{} is not a sandbox", response.body))
            }
            (200..300, ..) => {
                // The response to a write also counts as a read, made after the write or just before a
                // delete.
                if let Some(observed) = observed {
                    self.history.end(node, name, Operation::Read, started_at, observed);
                }
                Outcome::Acknowledged
            }
            (404, ..) => Outcome::Missing,
            // The sandbox is being deleted.
            (409, Operation::Label(_) | Operation::Delete, _) => Outcome::Missing,
            (408 | 500.., ..) => Outcome::Unknown,
            (status, ..) => Outcome::Rejected(format!("{status} {}", response.body)),
        };
        if response.status == 500 {
            self.log(&format!(
                "n{} returned {} for {operation:?} of {name}: {}",
                node + 1,
                response.status,
                response.body
            ));
        }
        self.history.end(node, name, operation, started_at, outcome);
        (200..300).contains(&response.status).then_some(response)
    }

    /// Extracts the observed ID and label from a response. The response to a label update contains only the
    /// labels.
    fn observed(&self, name: &str, body: &Value) -> Option<Outcome> {
        let known = || self.names.lock().get(name).cloned().flatten();
        let id = body["id"].as_str().map(str::to_owned).or_else(known)?;
        Some(Outcome::Observed { id, label: body["labels"]["w"].as_str()?.parse().ok()? })
    }

    fn sandbox(&self, name: &str, body: &Value) -> Result<Sandbox> {
        let text = |field: &str| body[field].as_str().with_context(|| format!("{field} in {body}"));
        let owner = text("runnerId")?;
        let (owner, _) = self.cluster.node_by_id(owner).context("the owner is one of the nodes")?;
        let sandbox = Sandbox {
            name: name.to_owned(),
            id: text("id")?.to_owned(),
            owner,
            state: text("state")?.to_owned(),
            error_reason: text("errorReason").unwrap_or_default().to_owned(),
        };
        self.names.lock().insert(name.to_owned(), Some(sandbox.id.clone()));
        Ok(sandbox)
    }

    /// Returns the sandbox's ID or name at random, to exercise both lookup paths.
    fn id_or_name(&self, name: &str) -> String {
        let id = self.names.lock().get(name).cloned().flatten();
        id.filter(|_| self.random(|random| random.random())).unwrap_or_else(|| name.to_owned())
    }

    /// Sends a request without recording it in the history.
    pub async fn api(
        &self,
        node: usize,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> reqwest::Result<ApiResponse> {
        let deadline = if path == "/sandbox" { CREATE_DEADLINE } else { CALL_DEADLINE };
        let request =
            self.http.request(method, format!("{}{path}", self.cluster.api(node))).timeout(deadline);
        let request = request.bearer_auth(&self.cluster.ready.api_key);
        send_request(body.iter().fold(request, |request, body| request.json(body))).await
    }

    /// Runs a command in the sandbox through `node` and returns its output. Fails on a non-zero exit code.
    pub async fn exec(&self, node: usize, sandbox_id: &str, command: &str) -> Result<String> {
        match self.try_exec(node, sandbox_id, command).await? {
            Ok(output) => Ok(output),
            Err(try_again) => bail!(try_again),
        }
    }

    /// Like `exec`, but retries on 503.
    pub async fn exec_with_retry(&self, node: usize, sandbox_id: &str, command: &str) -> Result<String> {
        let (started_at, retries) = (Instant::now(), AtomicU64::new(0));
        let description = format!("n{} runs a command in {sandbox_id}", node + 1);
        let poll = || async {
            match self.try_exec(node, sandbox_id, command).await {
                Ok(Ok(output)) => Some(Ok(output)),
                Ok(Err(_try_again)) => {
                    retries.fetch_add(1, Ordering::Relaxed);
                    None
                }
                Err(error) => Some(Err(error)),
            }
        };
        let result = poll_until(RECOVERY_TIMEOUT, &description, poll).await?;
        let retries = retries.into_inner();
        if retries > 0 {
            self.log(&format!(
                "{description} only after {retries} × 503, {} ms",
                started_at.elapsed().as_millis()
            ));
        }
        result
    }

    /// Runs a command once. The inner error means that the request can be retried.
    async fn try_exec(&self, node: usize, sandbox_id: &str, command: &str) -> Result<Result<String, String>> {
        let url = format!("{}/toolbox/{sandbox_id}/process/execute", self.cluster.node(node).http);
        let request = self.http.post(url).bearer_auth(&self.cluster.ready.api_key).timeout(EXEC_DEADLINE);
        let response = send_request(request.json(&json!({ "command": command }))).await.context("exec")?;
        let ApiResponse { status, body, .. } = response;
        if status == 503 {
            return Ok(Err(format!("exec through n{}: {status} {}", node + 1, body["message"])));
        }
        ensure!(status == 200 && body["exitCode"] == 0, "exec through n{}: {status} {body}", node + 1);
        Ok(Ok(body["result"].as_str().context("the response has no output")?.to_owned()))
    }

    pub async fn is_ready(&self, node: usize) -> bool {
        let request = self.http.get(format!("{}/health/ready", self.cluster.api(node)));
        send_request(request.timeout(CALL_DEADLINE)).await.is_ok_and(|response| response.status == 200)
    }

    async fn wait_until_ready(&self, node: usize) -> Result<()> {
        let description = format!("n{} is ready", node + 1);
        poll_until(RECOVERY_TIMEOUT, &description, || async { self.is_ready(node).await.then_some(()) }).await
    }

    /// Returns the group's leader as reported by a live node.
    pub async fn leader(&self, group: &str) -> Result<usize> {
        let nodes = self.live();
        let poll = || async {
            let cluster = self.api(*nodes.first()?, Method::GET, "/cluster", None).await.ok()?.body;
            let groups = cluster["groups"].as_array()?;
            let leader = groups.iter().find(|found| found["name"] == group)?["leader"].as_str()?;
            self.cluster.node_by_id(leader).map(|(index, _)| index)
        };
        poll_until(RECOVERY_TIMEOUT, &format!("{group} has a leader"), poll).await
    }

    pub async fn kill(self: &Arc<Self>, nodes: &[usize]) -> Result<Duration> {
        let (world, killed) = (Arc::clone(self), nodes.to_vec());
        let at = self.history.now();
        tokio::task::spawn_blocking(move || world.cluster.kill_all(&killed)).await??;
        for node in nodes {
            self.set_live(*node, false);
        }
        Ok(at)
    }

    /// Stops a node gracefully, as for maintenance.
    pub async fn stop(self: &Arc<Self>, node: usize) -> Result<()> {
        let world = Arc::clone(self);
        tokio::task::spawn_blocking(move || world.cluster.stop(node)).await??;
        self.set_live(node, false);
        Ok(())
    }

    /// Restarts killed nodes and waits until they are ready.
    pub async fn restart(&self, nodes: &[usize]) -> Result<()> {
        let started_at = Instant::now();
        for node in nodes {
            self.cluster.restart(*node)?;
        }
        for node in nodes {
            self.wait_until_ready(*node).await?;
            self.set_live(*node, true);
        }
        self.log(&format!("the restart took {} ms", started_at.elapsed().as_millis()));
        Ok(())
    }

    /// Sleeps for a seeded random time, so that faults interrupt operations at varying points.
    pub async fn random_delay(&self, max: Duration) {
        let fraction = self.random(|random| random.random_range(0.0..1.0));
        tokio::time::sleep(max.mul_f64(fraction)).await;
    }

    /// Checks the final state once all nodes are up:
    /// - Reads on every node are consistent with the history.
    /// - Every started sandbox runs exactly once, on its owner, and responds.
    /// - Deleted sandboxes have no containers.
    pub async fn check_invariants(self: &Arc<Self>) -> Result<()> {
        // A resumed node may accept writes before it knows the other group's leader.
        for node in self.nodes() {
            self.wait_until_ready(node).await?;
        }
        for node in self.nodes() {
            for name in self.names() {
                self.read_with_retry(node, &name).await?;
            }
        }
        let violations = check_history(&self.history.calls());
        let violations: Vec<String> = violations.iter().map(|violation| violation.to_string()).collect();
        ensure!(
            violations.is_empty(),
            "{} violations of the history:\n{}",
            violations.len(),
            violations.join("")
        );

        let started = self.all_started().await?;
        let mut execs = JoinSet::new();
        for sandbox in &started {
            for node in self.nodes() {
                let (world, id) = (Arc::clone(self), sandbox.id.clone());
                execs.spawn(async move { world.exec_with_retry(node, &id, "echo well").await });
            }
        }
        while let Some(result) = execs.join_next().await {
            let output = result??;
            ensure!(output == "well\n", "unexpected exec output: {output:?}");
        }

        let expected: Vec<Started> = started
            .iter()
            .map(|sandbox| Started {
                sandbox_id: sandbox.id.clone(),
                owner: self.cluster.node(sandbox.owner).id.clone(),
            })
            .collect();
        let problems = Mutex::new(Vec::new());
        let poll = || async {
            let found = containers::find_violations(&host_sandboxes::all(&self.cluster).ok()?, &expected);
            let is_valid = found.is_empty();
            *problems.lock() = found;
            is_valid.then_some(())
        };
        let result = poll_until(RECOVERY_TIMEOUT, "every sandbox has exactly one container", poll).await;
        result.map_err(|error| anyhow!("{error}:\n{}", problems.lock().join("\n")))
    }

    /// Waits until all existing sandboxes are started, and returns them.
    async fn all_started(&self) -> Result<Vec<Sandbox>> {
        let last = Mutex::new(Vec::new());
        let poll = || async {
            let mut found = Vec::new();
            for name in self.names() {
                found.extend(self.read_with_retry(0, &name).await.ok()?);
            }
            last.lock().clone_from(&found);
            // A create that coincides with a full disk fails visibly, and the user must start the sandbox again.
            for sandbox in found.iter().filter(|sandbox| {
                sandbox.state == "error" && sandbox.error_reason.contains("the disk is full")
            }) {
                self.api(0, Method::POST, &format!("/sandbox/{}/recover", sandbox.id), None).await.ok()?;
            }
            found.iter().all(|sandbox| sandbox.state == "started").then_some(found)
        };
        let result = poll_until(RECOVERY_TIMEOUT, "every sandbox is started", poll).await;
        result.map_err(|error| anyhow!("{error}: {:?}", last.lock()))
    }

    /// Retries a read until it gets a definite response. Returns `None` if the sandbox does not exist.
    async fn read_with_retry(&self, node: usize, name: &str) -> Result<Option<Sandbox>> {
        let description = format!("n{} serves a read", node + 1);
        let poll = || async {
            let path = format!("/sandbox/{}", self.id_or_name(name));
            let started_at = self.history.now();
            let response = self.api(node, Method::GET, &path, None).await.ok()?;
            let (outcome, found) = match response.status {
                200 => (self.observed(name, &response.body)?, Some(response)),
                404 => (Outcome::Missing, None),
                503 => return None,
                status => (Outcome::Rejected(format!("{status} {}", response.body)), None),
            };
            self.history.end(node, name, Operation::Read, started_at, outcome);
            Some(found)
        };
        let found = poll_until(RECOVERY_TIMEOUT, &description, poll).await?;
        found.map(|response| self.sandbox(name, &response.body)).transpose()
    }
}

async fn send_request(request: reqwest::RequestBuilder) -> reqwest::Result<ApiResponse> {
    let response = request.send().await?;
    let retry_after =
        response.headers().get("retry-after").and_then(|value| value.to_str().ok().map(str::to_owned));
    let status = response.status().as_u16();
    let text = response.text().await?;
    let body = serde_json::from_str(&text).unwrap_or(Value::String(text));
    Ok(ApiResponse { status, retry_after, body })
}
