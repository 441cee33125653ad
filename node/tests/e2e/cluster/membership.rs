//! Tests cluster membership: exhausted join tokens, tokens that pin another CA, and node removal.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Output};

use atoll_api::ids::NodeId;
use atoll_common::config::Config;
use atoll_runtime::Runtime;
use atoll_runtime::docker::{DockerConfig, DockerRuntime};
use atoll_testkit::dev;
use atoll_testkit::extra_node::ExtraNode;
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::World;

pub const TESTS: &[TestCase] = &[
    ("exhausted_join_token_is_rejected", exhausted_token),
    ("join_token_for_another_ca_is_rejected", wrong_pin),
    ("node_exits_cleanly_when_stopped_during_startup", stopped_early),
];

pub const EMBEDDED_TESTS: &[TestCase] =
    &[("only_new_clusters_deny_private_networks_by_default", private_networks)];

/// These tests run alone, because their extra node would receive other tests' sandboxes.
pub const EXCLUSIVE_TESTS: &[TestCase] =
    &[("node_joins_with_the_ready_file_and_loses_access_when_removed", join_and_remove)];

pub(super) fn token(world: &World, ttl_s: u64, uses: u32) -> String {
    let body = json!({ "ttlSeconds": ttl_s, "uses": uses });
    let response = world.api(0, Method::POST, "/cluster/tokens", Some(body));
    assert!(response.status < 300, "{}", response.body);
    response.json()["token"].as_str().expect("a token").to_owned()
}

pub(super) fn join(world: &World, token: &str, dir: &Path, base_port: u16) -> Output {
    Command::new(env!("CARGO_BIN_EXE_atoll"))
        .args(["node", "join", "--peer", &world.cluster.node(0).mesh, "--token", token, "--region", "eu"])
        .args([
            "--no-start",
            "--base-port",
            &base_port.to_string(),
            "--name",
            &format!("joiner-{base_port}"),
            "--data-dir",
        ])
        .arg(dir)
        .output()
        .expect("atoll runs")
}

pub(super) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Runs an `atoll` command, and returns its combined output and whether it succeeded.
pub(super) fn run_atoll(world: &World, command: &[&str]) -> (String, bool) {
    let ready = &world.cluster.ready;
    let output = Command::new(env!("CARGO_BIN_EXE_atoll"))
        .args(command)
        .args(["--api-url", &format!("{}/api", world.cluster.node(0).http), "--api-key", &ready.api_key])
        .output()
        .expect("atoll runs");
    (format!("{}{}", String::from_utf8_lossy(&output.stdout), stderr(&output)), output.status.success())
}

/// Removes a node that joined but never ran, which would otherwise remain a member.
fn remove(world: &World, name: &str) {
    let id = wait_for_member(world, name);
    let response = world.api(1, Method::DELETE, &format!("/cluster/nodes/{id}?force=true"), None);
    assert!(response.status < 300, "{}", response.body);
}

fn node_id(world: &World, name: &str) -> Option<String> {
    let cluster = world.get(1, "/cluster").expect(200).json();
    let nodes = cluster["nodes"].as_array().unwrap();
    let found = nodes.iter().find(|node| node["name"] == name)?;
    Some(found["id"].as_str().unwrap().to_owned())
}

/// Waits for the named node to appear, since the queried node may lag, and returns its ID.
fn wait_for_member(world: &World, name: &str) -> String {
    let found = world.eventually(TIMEOUT, || {
        let id = node_id(world, name);
        (id.is_some(), id)
    });
    found.expect("the node is a member")
}

/// Joins a new node without starting it, and returns its ID.
pub fn join_without_starting(world: &World, base_port: u16) -> String {
    let dir = tempfile::tempdir().unwrap();
    let joined = join(world, &token(world, 60, 1), &dir.path().join("data"), base_port);
    assert!(joined.status.success(), "{}", stderr(&joined));
    wait_for_member(world, &format!("joiner-{base_port}"))
}

fn exhausted_token(world: &World) {
    let token = token(world, 60, 1);
    let dir = tempfile::tempdir().unwrap();

    let first = join(world, &token, &dir.path().join("a"), 40_000);
    let second = join(world, &token, &dir.path().join("b"), 40_010);

    assert!(first.status.success(), "{}", stderr(&first));
    assert!(!second.status.success());
    assert!(stderr(&second).contains("used up"), "{}", stderr(&second));
    remove(world, "joiner-40000");
}

fn wrong_pin(world: &World) {
    let dir = tempfile::tempdir().unwrap();
    let foreign = Command::new(env!("CARGO_BIN_EXE_atoll"))
        .args([
            "cluster",
            "init",
            "--isolation=shared-kernel",
            "--region",
            "eu",
            "--base-port",
            "40020",
            "--data-dir",
        ])
        .arg(dir.path().join("other"))
        .output()
        .expect("atoll runs");
    assert!(foreign.status.success(), "{}", stderr(&foreign));
    let ca = std::fs::read_to_string(dir.path().join("other/ca.pem")).unwrap();
    let ca = atoll_certs::ca::CaCertificate::from_pem(&ca).unwrap();
    let token = atoll_certs::join_token::JoinToken::generate(ca.fingerprint()).reveal();

    let rejected = join(world, &token, &dir.path().join("c"), 40_030);

    assert!(!rejected.status.success());
    assert!(stderr(&rejected).contains("CA"), "{}", stderr(&rejected));
    let garbage = join(world, "atl1.nonsense", &dir.path().join("d"), 40_040);
    assert!(!garbage.status.success() && stderr(&garbage).contains("token"), "{}", stderr(&garbage));
}

/// Terminates the child on drop, even if the test fails.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = dev::signal(self.0.id(), "TERM");
        let _ = self.0.wait();
    }
}

fn join_and_remove(world: &World) {
    let dir = tempfile::tempdir().unwrap();
    let command = &world.cluster.ready.join_command;
    let log = std::fs::File::create(dir.path().join("log")).unwrap();
    let node = Command::new(&command[0])
        .args(&command[1..])
        .args(["--base-port", "30500", "--name", "late", "--data-dir"])
        .arg(dir.path().join("data"))
        .stderr(log)
        .spawn()
        .map(ChildGuard)
        .expect("atoll runs");
    let logged = || std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();

    let ready = "http://127.0.0.1:30500/api/health/ready";
    world.eventually(TIMEOUT, || {
        let request = world.http.get(ready);
        let up = world
            .block_on(async { request.send().await.is_ok_and(|response| response.status().is_success()) });
        (up, logged())
    });
    let id = wait_for_member(world, "late");
    let list = world.http.get("http://127.0.0.1:30500/api/sandbox").bearer_auth(&world.cluster.ready.api_key);
    world.send(list).expect(200);

    let (output, ok) = run_atoll(world, &["node", "cordon", "late"]);
    assert!(ok && output.contains("late takes no new sandboxes"), "{output}");
    world.eventually(TIMEOUT, || {
        let cluster = world.get(1, "/cluster").expect(200).json();
        let late = cluster["nodes"].as_array().unwrap().iter().find(|node| node["name"] == "late").cloned();
        (late.as_ref().is_some_and(|late| late["health"] == "cordoned"), late)
    });
    let first = &world.cluster.node(0).name;
    let (output, ok) = run_atoll(world, &["node", "uncordon", first]);
    assert!(ok && output.contains(&format!("{first} takes new sandboxes")), "{output}");
    let (output, ok) = run_atoll(world, &["node", "cordon", "nobody"]);
    assert!(!ok && output.contains("there is no node nobody") && output.contains("late"), "{output}");
    let (output, ok) = run_atoll(world, &["cluster", "remove-node", "late"]);
    assert!(!ok && output.contains("late is cordoned") && output.contains("--force"), "{output}");

    let (output, ok) = run_atoll(world, &["cluster", "remove-node", "--force", "--dry-run", "late"]);
    assert!(ok && output.contains("would be removed"), "{output}");

    let (output, ok) = run_atoll(world, &["cluster", "remove-node", "--force", "late"]);
    assert!(ok, "{output}");
    let after_removal = world.eventually(TIMEOUT, || {
        let cluster: Value = world.get(1, "/cluster").expect(200).json();
        (!cluster.to_string().contains(&id), cluster)
    });
    // Concurrent tests may add and remove other nodes.
    assert!(
        world.cluster.ready.nodes.iter().all(|node| after_removal.to_string().contains(&node.id)),
        "{after_removal}"
    );
    // The removed node learns of its removal, and stops serving its stale state.
    for path in ["sandbox", "cluster", "health", "health/ready"] {
        world.eventually(TIMEOUT, || {
            let request = world.http.get(format!("http://127.0.0.1:30500/api/{path}"));
            let response = world.try_send(request.bearer_auth(&world.cluster.ready.api_key));
            let is_rejected = response
                .as_ref()
                .is_ok_and(|response| response.status == 503 && response.body.contains("NODE_REMOVED"));
            (is_rejected, response.map_or_else(|error| error.to_string(), |response| response.body))
        });
    }
    assert!(std::net::TcpStream::connect("127.0.0.1:30502").is_err(), "the SSH port is still open");
    assert!(logged().contains("run `atoll node reset` on this machine"), "{}", logged());
    drop(node);
    // A stopped node keeps its network and firewall rules for the next start, so remove them here.
    match world.cluster.runtime {
        dev::Runtime::Docker => {
            let config = DockerConfig::for_node(id.parse::<NodeId>().unwrap());
            world.block_on(async { DockerRuntime::new(config).unwrap().teardown().await.unwrap() });
        }
        dev::Runtime::Embedded | dev::Runtime::Gvisor | dev::Runtime::Vm => {
            assert!(clean_up_runtime(&dir.path().join("data")).unwrap().status.success());
            let link = std::path::PathBuf::from(format!("/sys/class/net/atl{}", &id[..8]));
            assert!(!link.exists(), "{} was not removed", link.display());
        }
    }
}

fn stopped_early(world: &World) {
    let dir = tempfile::tempdir().unwrap();
    let atoll = || Command::new(env!("CARGO_BIN_EXE_atoll"));
    let init = [
        "cluster",
        "init",
        "--isolation=shared-kernel",
        "--region",
        "eu",
        "--base-port",
        "30520",
        "--data-dir",
    ];
    assert!(atoll().args(init).arg(dir.path()).output().unwrap().status.success());
    // The node blocks during startup, because there is no runner.
    let start = ["node", "start", "--config"];
    let mut node = atoll().args(start).arg(dir.path().join("node.toml")).spawn().unwrap();
    let pid_file = dir.path().join("node.pid");
    world.eventually(TIMEOUT, || (pid_file.exists(), "no pid file"));

    dev::signal(node.id(), "TERM").unwrap();

    assert_eq!(node.wait().unwrap().code(), Some(0));
}

fn private_networks(world: &World) {
    let denied = |config: &Path| Config::load(config).unwrap().denied().unwrap().networks.len();
    let first = ExtraNode::create(
        &world.cluster,
        "first",
        &["cluster", "init", "--isolation=shared-kernel", "--region", "eu"],
    )
    .unwrap();
    let token = world.eventually(TIMEOUT, || {
        let request = world.http.post(format!("{}/api/cluster/tokens", first.http()));
        let response = world.try_send(request.bearer_auth(first.output.trim()).json(&json!({})));
        let token = response.ok().filter(|response| response.status == 201).map(|response| response.json());
        (token.is_some(), token.unwrap_or_default())
    });
    let dir = tempfile::tempdir().unwrap();
    let joined = Command::new(env!("CARGO_BIN_EXE_atoll"))
        .args(["node", "join", "--no-start", "--region", "eu", "--peer", &first.mesh()])
        .args(["--name", "second", "--token", token["token"].as_str().unwrap(), "--data-dir"])
        .arg(dir.path())
        .output()
        .unwrap();

    assert!(joined.status.success(), "{}", stderr(&joined));
    assert_eq!([denied(&first.config()), denied(&dir.path().join("node.toml"))], [4, 4]);
    assert_eq!(denied(Path::new(world.cluster.node(0).restart_command.last().unwrap())), 0, "atoll dev");
}

/// Removes the network and firewall rules of an embedded-runtime node that will not start again.
fn clean_up_runtime(data_dir: &Path) -> std::io::Result<Output> {
    let state = data_dir.with_extension("runner");
    // Wait for the node's runner to exit, since only one runner may run at a time.
    File::open(state.join("runner.lock"))?.lock()?;
    // Start a runner and let its parent exit once it is ready, which makes it clean up. `output` returns when
    // the runner exits.
    let runner = "rm -f \"$2\"; \"$0\" runner --remove-with-parent --config \"$1\" --parent $$ &
        for i in $(seq 600); do [ -S \"$2\" ] && exit; sleep 0.1; done; exit 1";
    let mut parent = Command::new("sh");
    parent.args(["-c", runner, env!("CARGO_BIN_EXE_atoll")]);
    parent.arg(data_dir.join("node.toml")).arg(state.join("runner.sock")).output()
}
