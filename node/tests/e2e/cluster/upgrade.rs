//! Tests upgrades from an earlier release. A rolling upgrade must preserve sandboxes in every state, and
//! nodes of either release must be able to join the other's cluster. `deploy/test.sh upgrade` runs these
//! tests once per release.

mod gvisor;

use std::ffi::OsStr;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_common::config::Timing;
use atoll_testkit::dev::{DevCluster, Runtime, signal};
use atoll_testkit::{Suite, fixture};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use crate::catch_panic;
use crate::cluster::membership::clean_up_runtime;
use crate::harness::world::{EU, TestSandbox, World};

/// The variable with the path of the earlier release's binary.
const RELEASED: &str = "ATOLL_RELEASED";
/// The variable with the earlier release's commit.
const RELEASED_COMMIT: &str = "ATOLL_RELEASED_COMMIT";
/// Covers an election, node startup, and the runner's scan of running sandboxes.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const CONTENTS: &str = "written before the upgrade\n";

pub fn tests() -> Vec<Trial> {
    let test = |name, body: fn(&OsStr)| {
        Suite::Upgrade.test(name, move || catch_panic(|| body(fixture(RELEASED).as_ref())))
    };
    let mut tests = vec![
        test("a_cluster_of_an_earlier_release_is_upgraded_node_by_node", rolling_upgrade),
        test("nodes_of_both_releases_join_each_others_clusters", mixed_version_join),
    ];
    let commit = std::env::var(RELEASED_COMMIT).unwrap_or_default();
    if !gvisor::UNSUPPORTED_RELEASES.contains(&commit.as_str()) {
        tests
            .push(test("gvisor_processes_survive_an_upgrade_and_a_change_of_runsc", gvisor::memory_survives));
    }
    tests
}

fn start(released: &OsStr) -> World {
    World::new(
        DevCluster::start(Path::new(released), Runtime::Embedded, EU.len(), "eu")
            .expect("the cluster starts"),
    )
}

fn post(world: &World, node: usize, sandbox: &TestSandbox<'_>, operation: &str) {
    world
        .api(node, Method::POST, &format!("/sandbox/{}/{operation}", sandbox.id), Some(json!({})))
        .expect(200);
}

fn wait_for_state(world: &World, node: usize, sandbox: &TestSandbox<'_>, state: &str) -> Value {
    world.eventually(READY_TIMEOUT, || {
        let info = world.get(node, &format!("/sandbox/{}", sandbox.id));
        (info.status == 200 && info.json()["state"] == state, info.body.clone())
    });
    world.get(node, &format!("/sandbox/{}", sandbox.id)).json()
}

/// Creates a sandbox with a file that must survive the upgrade.
fn with_file<'w>(world: &'w World, name: &str) -> TestSandbox<'w> {
    let sandbox =
        world.create_with(0, json!({ "name": name, "labels": { "since": "before" }, "user": "root" }));
    assert_eq!(world.exec(0, &sandbox, &format!("printf '{CONTENTS}' > /srv/file")).0, 0);
    sandbox
}

/// Restarts both the node and its runner with `program`, as an operator would.
fn replace(world: &World, node: usize, program: &Path) {
    replace_with(world, node, program, &[]);
}

/// Like [`replace`], with additional environment variables for the runner.
fn replace_with(world: &World, node: usize, program: &Path, variables: &[(&str, String)]) {
    if !world.cluster.has_exited(node) {
        world.cluster.kill(node).unwrap();
    }
    world.cluster.kill_runner(node).unwrap();
    world.cluster.restart_runner_with(node, program, variables).unwrap();
    world.cluster.restart_as(node, program).unwrap();
    let _response = world.eventually(READY_TIMEOUT, || {
        let response = world.try_send(world.http.get(format!("{}/health/ready", world.cluster.api(node))));
        (
            response.as_ref().is_ok_and(|response| response.status == 200),
            response.map(|response| response.body),
        )
    });
}

fn rolling_upgrade(released: &OsStr) {
    let world = &start(released);
    let (busy, is_done) = (with_file(world, "busy"), AtomicBool::new(false));
    let (last, acknowledged) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write(world, &busy.id, &is_done));
        let upgraded = std::panic::catch_unwind(AssertUnwindSafe(|| upgrade(world, released)));
        is_done.store(true, Ordering::Relaxed);
        let written = writer.join().expect("join the writer thread");
        if let Err(panic) = upgraded {
            eprintln!("{}", world.cluster.logs());
            std::panic::resume_unwind(panic);
        }
        written
    });
    // An unacknowledged write may still have been applied.
    let labels = &wait_for_state(world, 1, &busy, "started")["labels"];
    let stored: u64 = labels["n"].as_str().and_then(|n| n.parse().ok()).expect("a number");
    assert!(acknowledged > 100 && stored >= last, "{acknowledged} writes, up to {last}: {labels}");
}

/// Writes increasing numbers through all nodes round-robin. Returns the last acknowledged number and the
/// count of acknowledged writes.
fn write(world: &World, sandbox_id: &str, is_done: &AtomicBool) -> (u64, u64) {
    let (mut number, mut last, mut acknowledged) = (0, 0, 0);
    while !is_done.load(Ordering::Relaxed) {
        number += 1;
        let node = EU[number as usize % EU.len()];
        let url = format!("{}/sandbox/{sandbox_id}/labels", world.cluster.api(node));
        let request = world.http.put(url).bearer_auth(&world.cluster.ready.api_key);
        let request = request.json(&json!({ "labels": { "n": number.to_string() } }));
        if world.try_send(request).is_ok_and(|response| response.status == 200) {
            (last, acknowledged) = (number, acknowledged + 1);
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    (last, acknowledged)
}

fn upgrade(world: &World, released: &OsStr) {
    let [running, stopped, paused, archived] =
        ["running", "stopped", "paused", "archived"].map(|name| with_file(world, name));
    world.serve(&running, 7000, "python3 -m http.server 7000 --directory /srv");
    post(world, 0, &stopped, "stop");
    wait_for_state(world, 0, &stopped, "stopped");
    post(world, 0, &paused, "pause");
    wait_for_state(world, 0, &paused, "paused");
    post(world, 0, &archived, "stop");
    wait_for_state(world, 0, &archived, "stopped");
    post(world, 0, &archived, "archive");
    wait_for_state(world, 0, &archived, "archived");
    let snapshot = json!({ "name": "of-before" });
    world.api(0, Method::POST, &format!("/sandbox/{}/snapshot", running.id), Some(snapshot)).expect(200);
    let token = world.preview_token(&running, 7000);
    let host = format!("7000-{}", running.id);
    let wait_for_preview = |entry_node| {
        world.eventually(READY_TIMEOUT, || {
            let request = world.preview(entry_node, &host, Method::GET, "/file");
            let response = world.send(request.header("x-daytona-preview-token", &token));
            (response.status == 200 && response.body == CONTENTS, response.body)
        });
    };
    let init_start_time = || world.exec(0, &running, "cut -d' ' -f22 /proc/1/stat").1;
    let original_start_time = init_start_time();

    let current = Path::new(env!("CARGO_BIN_EXE_atoll"));
    for node in EU {
        replace(world, node, current);
        if node == EU[0] {
            // Roll the node back, then upgrade it again.
            replace(world, node, Path::new(released));
            // An earlier release may be ready before it can reach the sandbox.
            wait_for_preview(node);
            assert_eq!(world.exec(node, &running, "cat /srv/file"), (0, CONTENTS.to_owned()));
            replace(world, node, current);
        }
        if node == EU[1] {
            // Kill the last old node while an upgraded node is frozen.
            world.cluster.freeze(EU[0]).unwrap();
            world.cluster.kill(EU[2]).unwrap();
            std::thread::sleep(Duration::from_secs(2));
            world.cluster.thaw(EU[0]).unwrap();
            replace(world, EU[2], Path::new(released));
            // A lease from before the outage can still expire, which closes the connections to its node's sandboxes.
            std::thread::sleep(Duration::from_millis(Timing::default().self_fence_after_ms));
        }
        // Check the mixed-version cluster through every node.
        for entry_node in EU {
            eprintln!("checking through node {entry_node} after the upgrade of node {node}");
            wait_for_state(world, entry_node, &running, "started");
            wait_for_preview(entry_node);
            assert_eq!(world.exec(entry_node, &running, "cat /srv/file"), (0, CONTENTS.to_owned()));
            let sandbox = world.create(entry_node);
            assert_eq!(world.exec(node, &sandbox, "echo new"), (0, "new\n".to_owned()));
        }
    }

    assert_eq!(init_start_time(), original_start_time, "PID 1 must not have restarted");
    assert_eq!(wait_for_state(world, 1, &running, "started")["labels"], json!({ "since": "before" }));
    for sandbox in [&stopped, &paused, &archived, &running] {
        if sandbox.id == running.id {
            post(world, 2, sandbox, "stop");
            wait_for_state(world, 2, sandbox, "stopped");
        }
        post(world, 1, sandbox, "start");
        wait_for_state(world, 1, sandbox, "started");
        assert_eq!(world.exec(2, sandbox, "cat /srv/file"), (0, CONTENTS.to_owned()));
    }
    let copy = world.create_with(1, json!({ "snapshot": "of-before", "user": "root" }));
    assert_eq!(world.exec(0, &copy, "cat /srv/file"), (0, CONTENTS.to_owned()));
    // Use a feature that requires the upgrade.
    let resized =
        world.api(0, Method::POST, &format!("/sandbox/{}/resize", running.id), Some(json!({ "cpu": 2 })));
    assert_eq!(resized.expect(200).json()["cpu"], 2);
}

/// A node of the earlier release joins a cluster of this release, and vice versa. It must serve sandboxes
/// that other nodes own.
fn mixed_version_join(released: &OsStr) {
    let current = Path::new(env!("CARGO_BIN_EXE_atoll"));
    for (cluster_program, joining_program) in [(current, Path::new(released)), (Path::new(released), current)]
    {
        let cluster = DevCluster::start(cluster_program, Runtime::Embedded, EU.len(), "eu");
        let world = &World::new(cluster.expect("the cluster starts"));
        let sandbox = world.create(0);
        let joined = JoinedNode::start(world, joining_program);

        let request = world.http.get(format!("{}/sandbox/{}", joined.api(), sandbox.id));
        let info = world.send(request.bearer_auth(&world.cluster.ready.api_key)).expect(200).json();
        assert_eq!(info["state"], "started");
        // The new member also replicates this write, and may receive the sandbox.
        let later = world.api(1, Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
        let url = format!(
            "{}/toolbox/{}/process/execute",
            world.cluster.node(2).http,
            later["id"].as_str().unwrap()
        );
        let request = world.http.post(url).bearer_auth(&world.cluster.ready.api_key);
        assert_eq!(
            world.send(request.json(&json!({ "command": "echo new" }))).expect(200).json()["result"],
            "new\n"
        );
    }
}

/// A joined node that is terminated on drop.
struct JoinedNode {
    process: Child,
    dir: tempfile::TempDir,
}

impl JoinedNode {
    const BASE_PORT: u16 = 30_600;

    fn start(world: &World, program: &Path) -> JoinedNode {
        let dir = tempfile::tempdir().unwrap();
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let process = Command::new(program)
            .args(&world.cluster.ready.join_command[1..])
            .args(["--base-port", &JoinedNode::BASE_PORT.to_string(), "--name", "joined", "--data-dir"])
            .arg(dir.path().join("data"))
            .stderr(log)
            .spawn()
            .expect("atoll runs");
        let joined = JoinedNode { process, dir };
        world.eventually(READY_TIMEOUT, || {
            let response = world.try_send(world.http.get(format!("{}/health/ready", joined.api())));
            let log = std::fs::read_to_string(joined.dir.path().join("log")).unwrap_or_default();
            (response.is_ok_and(|response| response.status == 200), log)
        });
        joined
    }

    fn api(&self) -> String {
        format!("http://127.0.0.1:{}/api", JoinedNode::BASE_PORT)
    }
}

impl Drop for JoinedNode {
    fn drop(&mut self) {
        let _ = signal(self.process.id(), "TERM");
        let _ = self.process.wait();
        let _ = clean_up_runtime(&self.dir.path().join("data"));
    }
}
