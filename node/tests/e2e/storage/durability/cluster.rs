//! A cluster whose nodes can join, leave and be killed.

use std::path::PathBuf;
use std::process::Command;

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::extra_node::ExtraNode;
pub use atoll_wait::TIMEOUT;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use crate::harness::small_disk::SmallDisk;
use crate::harness::world::{TestResponse, World};

pub struct Cluster {
    /// The running members. Requests go to the first one.
    pub nodes: Vec<Node>,
    pub world: World,
    joins: usize,
    /// The environment of the initial nodes, which they keep when they restart.
    variables: Vec<(&'static str, String)>,
}

pub struct Node {
    pub name: String,
    pub mesh: String,
    pub data_dir: PathBuf,
    pub http: String,
    process: Process,
}

enum Process {
    Dev(usize),
    Extra(ExtraNode),
}

/// Returns the binary under test. `ATOLL_BINARY` selects another build.
fn binary() -> PathBuf {
    std::env::var_os("ATOLL_BINARY").map_or(env!("CARGO_BIN_EXE_atoll").into(), PathBuf::from)
}

impl Cluster {
    /// Starts one node for each of the comma-separated regions.
    pub fn start(regions: &str) -> Cluster {
        Cluster::new(
            DevCluster::start(&binary(), Runtime::Embedded, regions.split(',').count(), regions).unwrap(),
        )
    }

    pub fn start_on_gvisor(nodes: usize) -> Cluster {
        Cluster::new(DevCluster::start(&binary(), Runtime::Gvisor, nodes, "eu").unwrap())
    }

    /// Starts nodes that consider their disk full enough to evict every idle sandbox.
    pub fn start_evicting(nodes: usize) -> Cluster {
        let variables = vec![("ATOLL_CAPACITY_EVICT_ABOVE_PERCENT", "0".to_owned())];
        let dev = DevCluster::start_with(&binary(), Runtime::Gvisor, nodes, "eu", &variables).unwrap();
        let mut cluster = Cluster::new(dev);
        cluster.variables = variables;
        cluster
    }

    pub fn start_small_on_gvisor(nodes: usize, sandboxes_max: u32) -> Cluster {
        Cluster::new(DevCluster::start_small(&binary(), Runtime::Gvisor, nodes, sandboxes_max).unwrap())
    }

    /// Starts nodes that must fetch image content from each other, as on separate machines.
    pub fn start_with_separate_layers(nodes: usize) -> Cluster {
        Cluster::new(
            DevCluster::start_with_separate_layers(&binary(), Runtime::Embedded, nodes, &[]).unwrap(),
        )
    }

    /// Starts nodes that share a small disk. Nodes that join later do not use it.
    pub fn start_on(disk: &SmallDisk, nodes: usize) -> Cluster {
        Cluster::new(DevCluster::start_below(&disk.path(), &binary(), nodes).unwrap())
    }

    pub fn new(dev: DevCluster) -> Cluster {
        let nodes = dev.ready.nodes.iter().enumerate().map(|(index, node)| Node {
            name: node.name.clone(),
            mesh: node.mesh.clone(),
            data_dir: node.data_dir.clone(),
            http: node.http.clone(),
            process: Process::Dev(index),
        });
        Cluster { nodes: nodes.collect(), world: World::new(dev), joins: 0, variables: Vec::new() }
    }

    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let url = format!("{}{path}", self.nodes[0].http);
        let (request, key) = (self.world.http.request(method, url), &self.world.cluster.ready.api_key);
        if path.starts_with("/e2b/") { request.header("x-api-key", key) } else { request.bearer_auth(key) }
    }

    pub fn try_post(&self, path: &str, body: &Value) -> TestResponse {
        self.world.send(self.request(Method::POST, path).json(body))
    }

    /// Repeats a request while the response is 503, as the API asks clients to. The request must succeed.
    #[track_caller]
    pub fn call(&self, method: Method, path: &str, body: Option<Value>) -> Value {
        let (status, body) = self.world.eventually(TIMEOUT, || {
            let request = self.request(method.clone(), path);
            let response = self.world.send(body.iter().fold(request, RequestBuilder::json));
            (response.status != 503, (response.status, response.body))
        });
        assert!((200..300).contains(&status), "{method} {path}: {status} {body}");
        if body.is_empty() { Value::Null } else { serde_json::from_str(&body).unwrap() }
    }

    #[track_caller]
    pub fn post(&self, path: &str, body: Value) -> Value {
        self.call(Method::POST, path, Some(body))
    }

    #[track_caller]
    pub fn get(&self, path: &str) -> Value {
        self.call(Method::GET, path, None)
    }

    pub fn volume(&self, name: &str) -> Value {
        self.get(&format!("/api/volumes/by-name/{name}"))
    }

    pub fn create(&self, body: Value) -> String {
        let id = self.post("/api/sandbox", body)["id"].as_str().unwrap().to_owned();
        self.wait_for(&id, "started");
        id
    }

    #[track_caller]
    pub fn act(&self, id: &str, action: &str) -> Value {
        self.post(&format!("/api/sandbox/{id}/{action}"), json!({}))
    }

    pub fn sandbox(&self, id: &str) -> Value {
        self.get(&format!("/api/sandbox/{id}"))
    }

    #[track_caller]
    pub fn wait_for(&self, id: &str, state: &str) -> Value {
        self.world.eventually(TIMEOUT, || {
            let sandbox = self.sandbox(id);
            (sandbox["state"] == state, sandbox)
        })
    }

    /// Runs an idempotent shell command, which must succeed.
    #[track_caller]
    pub fn exec(&self, id: &str, command: &str) -> String {
        let response = self.post(&format!("/toolbox/{id}/process/execute"), json!({ "command": command }));
        assert_eq!(response["exitCode"], 0, "{command}: {response}");
        response["result"].as_str().unwrap().to_owned()
    }

    /// Returns the name of the sandbox's node, or `None` if that node has left.
    pub fn owner(&self, id: &str) -> Option<String> {
        self.node_name(&self.sandbox(id)["runnerId"])
    }

    /// Returns `None` if the node has left.
    /// Waits until no runner of the initial nodes has the sandbox.
    pub fn wait_for_eviction(&self, id: &str) {
        self.world.eventually(TIMEOUT, || {
            let dirs = self.nodes.iter().filter_map(|node| match node.process {
                Process::Dev(index) => Some(self.world.cluster.runner_dir(index).join("embedded/sandboxes")),
                Process::Extra(_) => None,
            });
            let entries = dirs.flat_map(|dir| std::fs::read_dir(dir).unwrap().flatten());
            let left = entries.map(|entry| entry.path()).find(|path| path.to_string_lossy().contains(id));
            (left.is_none(), left)
        });
    }

    pub fn node_name(&self, node_id: &Value) -> Option<String> {
        let status = self.get("/api/cluster");
        let node = status["nodes"].as_array().unwrap().iter().find(|node| node["id"] == *node_id)?;
        Some(node["name"].as_str().unwrap().to_owned())
    }

    pub fn try_atoll(&self, arguments: &[&str]) -> std::process::Output {
        let ready = &self.world.cluster.ready;
        Command::new(&ready.join_command[0])
            .args(arguments)
            .env("DAYTONA_API_URL", format!("{}/api", self.nodes[0].http))
            .env("DAYTONA_API_KEY", &ready.api_key)
            .output()
            .unwrap()
    }

    /// Runs a command that must succeed, and returns its standard output and standard error.
    #[track_caller]
    pub fn atoll(&self, arguments: &[&str]) -> (String, String) {
        let output = self.try_atoll(arguments);
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(output.status.success(), "{arguments:?}: {stdout}{stderr}");
        (stdout, stderr)
    }

    pub fn join_token(&self) -> String {
        self.atoll(&["cluster", "token", "create"]).0.trim().to_owned()
    }

    pub fn join(&mut self) {
        let (peer, token) = (self.nodes[0].mesh.clone(), self.join_token());
        self.add(&["node", "join", "--no-start", "--region", "eu", "--peer", &peer, "--token", &token])
            .unwrap();
        self.wait_for_voters();
    }

    /// Adds the node that the command `atoll ARGUMENTS…` creates.
    pub fn add(&mut self, arguments: &[&str]) -> anyhow::Result<()> {
        self.joins += 1;
        let name = format!("extra-{}", self.joins);
        let extra = ExtraNode::create(&self.world.cluster, &name, arguments)?;
        self.admit(Node {
            name,
            mesh: extra.mesh(),
            data_dir: extra.data_dir(),
            http: extra.http(),
            process: Process::Extra(extra),
        });
        Ok(())
    }

    pub fn leave(&mut self, name: &str) {
        let mut node = self.take(name);
        self.atoll(&["node", "leave", name]);
        self.wait_for_voters();
        self.kill_process(&mut node);
    }

    pub fn kill(&mut self, name: &str) -> Node {
        let mut node = self.take(name);
        self.kill_process(&mut node);
        node
    }

    pub fn restart(&mut self, mut node: Node) {
        match &mut node.process {
            Process::Dev(index) => {
                self.world.cluster.restart_with(*index, &binary(), &self.variables).unwrap()
            }
            Process::Extra(extra) => extra.start().unwrap(),
        }
        self.admit(node);
        self.wait_for_voters();
    }

    /// Stops sending requests to a node, until [`Cluster::admit`].
    pub fn take(&mut self, name: &str) -> Node {
        self.nodes.remove(self.nodes.iter().position(|node| node.name == name).unwrap())
    }

    fn kill_process(&self, node: &mut Node) {
        match &mut node.process {
            Process::Dev(index) if self.world.cluster.has_exited(*index) => {}
            Process::Dev(index) => self.world.cluster.kill(*index).unwrap(),
            Process::Extra(extra) => extra.kill(),
        }
    }

    pub fn admit(&mut self, node: Node) {
        let _response = self.world.eventually(TIMEOUT, || {
            let response =
                self.world.try_send(self.world.http.get(format!("{}/api/health/ready", node.http)));
            (
                response.as_ref().is_ok_and(|response| response.status == 200),
                response.map(|response| response.body),
            )
        });
        self.nodes.push(node);
    }

    /// Waits until a single-region cluster has adapted its Raft groups to its members.
    pub fn wait_for_voters(&self) {
        self.world.eventually(TIMEOUT, || {
            let status = self.get("/api/cluster");
            let ready: Vec<&Value> = status["nodes"]
                .as_array()
                .unwrap()
                .iter()
                .filter(|node| node["health"] == "ready")
                .map(|node| &node["id"])
                .collect();
            let is_settled = |group: &Value| {
                let voters = group["voters"].as_array().unwrap();
                (voters.len() >= 3 || ready.len() < 3)
                    && voters.iter().chain([&group["leader"]]).all(|id| ready.contains(&id))
            };
            (
                ready.len() == self.nodes.len()
                    && status["groups"].as_array().unwrap().iter().all(is_settled),
                status,
            )
        });
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.world.cluster.logs());
        }
    }
}
