//! A client for the cluster's REST and toolbox APIs, configured from the ready file. Each call selects the
//! node to send the request to.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use reqwest::{Method, RequestBuilder};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::harness::host_resources::HostResources;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Exceeds every node's capacity, so the create fails with an error that lists each node's free memory.
const OVERSIZED_GIB: u64 = 4_096;

/// The fields of the ready file that the benchmarks use.
#[derive(Debug, Deserialize)]
struct ReadyFile {
    api_key: String,
    preview_domain: String,
    default_snapshot: String,
    nodes: Vec<Node>,
}

#[derive(Debug, Deserialize)]
pub struct Node {
    pub id: String,
    pub name: String,
    pub region: String,
    pub pid: i32,
    pub http: String,
    /// `host:port`.
    pub ssh: String,
    pub data_dir: PathBuf,
    pub restart_command: Vec<String>,
}

impl Node {
    /// Returns the runner's state directory, as laid out by `atoll dev`.
    pub fn state_dir(&self) -> PathBuf {
        let mut name = self.data_dir.clone().into_os_string();
        name.push(".runner");
        name.into()
    }

    /// Returns the embedded runtime's directory, if the node uses that runtime.
    pub fn embedded_dir(&self) -> Option<PathBuf> {
        Some(self.state_dir().join("embedded")).filter(|dir| dir.is_dir())
    }
}

#[derive(Clone, Debug)]
pub struct Sandbox {
    pub id: String,
    /// Index of the owner's node.
    pub owner: usize,
    /// The sandbox's allocation, used to give a baseline container the same limits.
    pub cpu: u32,
    pub memory_gib: u32,
}

pub struct Cluster {
    http: reqwest::Client,
    ready: ReadyFile,
}

/// Returns a keep-alive client that ignores proxy environment variables.
pub fn http_client() -> Result<reqwest::Client> {
    reqwest::Client::builder()
        .timeout(REQUEST_TIMEOUT)
        .no_proxy()
        .tcp_nodelay(true)
        .build()
        .context("build an HTTP client")
}

/// Sends the request and returns the response body. Fails unless the status is 2xx.
pub async fn send_ok(request: RequestBuilder) -> Result<String> {
    let response = request.send().await?;
    let (status, url) = (response.status(), response.url().clone());
    let body = response.text().await?;
    ensure!(status.is_success(), "{url} returned {status}: {body}");
    Ok(body)
}

impl Cluster {
    pub fn open(ready_file: &Path) -> Result<Cluster> {
        let text = std::fs::read_to_string(ready_file)
            .with_context(|| format!("read the ready file {}", ready_file.display()))?;
        let ready: ReadyFile = serde_json::from_str(&text).context("parse the ready file")?;
        ensure!(ready.nodes.len() >= 2, "at least two nodes are required to measure forwarding");
        let first = &ready.nodes[0].region;
        ensure!(ready.nodes.iter().all(|node| node.region == *first), "all nodes must be in the same region");
        Ok(Cluster { http: http_client()?, ready })
    }

    pub fn nodes(&self) -> &[Node] {
        &self.ready.nodes
    }

    pub fn preview_domain(&self) -> &str {
        &self.ready.preview_domain
    }

    pub fn default_snapshot(&self) -> &str {
        &self.ready.default_snapshot
    }

    /// Returns a directory on the same disk as the nodes' Raft logs.
    pub fn disk_dir(&self) -> Result<PathBuf> {
        let node_dir = &self.ready.nodes[0].data_dir;
        Ok(node_dir.parent().context("the node's data directory has no parent")?.to_owned())
    }

    pub fn next_node(&self, node: usize) -> usize {
        (node + 1) % self.ready.nodes.len()
    }

    pub fn api(&self, node: usize, method: Method, path: &str) -> RequestBuilder {
        self.authorized(method, format!("{}/api{path}", self.ready.nodes[node].http))
    }

    pub fn toolbox(&self, node: usize, sandbox_id: &str, method: Method, path: &str) -> RequestBuilder {
        self.authorized(method, format!("{}/toolbox/{sandbox_id}{path}", self.ready.nodes[node].http))
    }

    /// Returns the node's HTTP address (`host:port`) and the API key.
    pub fn endpoint(&self, node: usize) -> Result<(&str, &str)> {
        let http = &self.ready.nodes[node].http;
        let address = http.strip_prefix("http://").context("the node's address is not an http:// URL")?;
        Ok((address, &self.ready.api_key))
    }

    fn authorized(&self, method: Method, url: String) -> RequestBuilder {
        self.http.request(method, url).bearer_auth(&self.ready.api_key)
    }

    pub async fn create(&self, node: usize) -> Result<Sandbox> {
        self.create_with(node, json!({})).await
    }

    /// Creates a sandbox with additional fields in the request body.
    pub async fn create_with(&self, node: usize, mut body: Value) -> Result<Sandbox> {
        body["autoStopInterval"] = json!(0);
        let created: Value =
            serde_json::from_str(&send_ok(self.api(node, Method::POST, "/sandbox").json(&body)).await?)?;
        self.started(&created)
    }

    /// Parses a sandbox in a response, and fails unless it has started.
    pub fn started(&self, created: &Value) -> Result<Sandbox> {
        ensure!(created["state"] == "started", "the sandbox did not start: {created}");
        let owner = created["runnerId"].as_str().context("the response has no runnerId")?;
        let owner = self.ready.nodes.iter().position(|node| node.id == owner);
        let number = |field: &str| created[field].as_u64().and_then(|number| u32::try_from(number).ok());
        Ok(Sandbox {
            id: created["id"].as_str().context("the response has no id")?.to_owned(),
            owner: owner.context("the owner is not a known node")?,
            cpu: number("cpu").context("the response has no cpu field")?,
            memory_gib: number("memory").context("the response has no memory field")?,
        })
    }

    /// Creates a sandbox that reserves all of the node's free memory. Nodes prefer local placement, so this
    /// is needed to force later creates onto other nodes.
    pub async fn fill(&self, node: usize) -> Result<Sandbox> {
        let body = json!({ "memory": OVERSIZED_GIB });
        let response = self.api(node, Method::POST, "/sandbox").json(&body).send().await?;
        let message = response.text().await?;
        let free = parse_free_memory(&message, &self.ready.nodes[node].name);
        let free =
            free.with_context(|| format!("the error does not report the node's free memory: {message}"))?;
        let filler = self.create_with(node, json!({ "memory": free })).await?;
        if filler.owner != node {
            remove(self, &filler).await?;
            bail!("the filler sandbox for node {node} was placed on node {}", filler.owner);
        }
        Ok(filler)
    }

    pub async fn delete(&self, sandbox: &Sandbox) -> Result<()> {
        send_ok(self.api(sandbox.owner, Method::DELETE, &format!("/sandbox/{}", sandbox.id))).await.map(drop)
    }

    /// Runs a command to completion. A nonzero exit code is an error.
    pub async fn exec(&self, node: usize, sandbox_id: &str, command: &str) -> Result<String> {
        let request = self.toolbox(node, sandbox_id, Method::POST, "/process/execute");
        let response: Value =
            serde_json::from_str(&send_ok(request.json(&json!({ "command": command }))).await?)?;
        ensure!(response["exitCode"] == 0, "{command:?} failed: {response}");
        Ok(response["result"].as_str().unwrap_or_default().to_owned())
    }

    /// Returns the index of the region's Raft leader.
    pub async fn region_leader(&self) -> Result<usize> {
        let status: Value = serde_json::from_str(&send_ok(self.api(0, Method::GET, "/cluster")).await?)?;
        let name = format!("region/{}", self.ready.nodes[0].region);
        let groups = status["groups"].as_array().context("the status has no groups")?;
        let group = groups.iter().find(|group| group["name"] == name.as_str());
        let leader = group.with_context(|| format!("no group {name}"))?["leader"].as_str();
        let leader = leader.with_context(|| format!("{name} has no leader"))?;
        let node = self.ready.nodes.iter().position(|node| node.id == leader);
        node.context("the leader is not a known node")
    }
}

/// Deletes a sandbox and waits for its asynchronous cleanup, which would otherwise skew the next measurement.
pub async fn remove(cluster: &Cluster, sandbox: &Sandbox) -> Result<()> {
    let resources = HostResources::find(cluster, sandbox).await?;
    cluster.delete(sandbox).await?;
    resources.wait_for_release().await.map(drop)
}

/// Parses a node's free memory from an error such as `n1: 3 of 92 GiB memory free; n2: …`.
fn parse_free_memory(message: &str, node: &str) -> Option<u64> {
    let (_, rest) = message.split_once(&format!("{node}: "))?;
    let (free, total) = rest.split_once(" of ")?;
    let (_, unit) = total.split_once(' ')?;
    unit.starts_with("GiB memory free").then(|| free.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_free_memory_from_placement_error() {
        let message = "no node can take this sandbox: n1: 3 of 92 GiB memory free; n2: 2 of 32 CPUs free";

        assert_eq!(parse_free_memory(message, "n1"), Some(3));
        assert_eq!(parse_free_memory(message, "n2"), None);
        assert_eq!(parse_free_memory(message, "n3"), None);
    }
}
