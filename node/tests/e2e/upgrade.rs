//! Tests upgrades from an earlier release. A rolling upgrade must preserve sandboxes in every state, and
//! nodes of either release must be able to join the other's cluster. `deploy/test.sh upgrade` runs these
//! tests once per release.

use std::ffi::OsStr;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_testkit::dev::{DevCluster, Runtime, signal};
use atoll_testkit::{Suite, fixture};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use crate::caught;
use crate::membership::remove_remains;
use crate::world::{EU, Made, World};

/// The variable with the path of the earlier release's binary.
const RELEASED: &str = "ATOLL_RELEASED";
/// Covers an election, node startup, and the runner's scan of running sandboxes.
const SERVES_WITHIN: Duration = Duration::from_secs(60);
const WRITTEN: &str = "written before the upgrade\n";

pub fn trials() -> Vec<Trial> {
    let test = |name, body: fn(&OsStr)| {
        Suite::Upgrade.test(name, move || caught(|| body(fixture(RELEASED).as_ref())))
    };
    vec![
        test("a_cluster_of_an_earlier_release_is_upgraded_node_by_node", node_by_node),
        test("nodes_of_both_releases_join_each_others_clusters", joined_by_the_other),
    ]
}

fn start(released: &OsStr) -> World {
    World::new(DevCluster::start(Path::new(released), Runtime::Embedded, EU.len(), "eu").expect("the cluster starts"))
}

fn post(world: &World, node: usize, sandbox: &Made<'_>, verb: &str) {
    world.api(node, Method::POST, &format!("/sandbox/{}/{verb}", sandbox.id), Some(json!({}))).expect(200);
}

fn reaches(world: &World, node: usize, sandbox: &Made<'_>, state: &str) -> Value {
    world.eventually(SERVES_WITHIN, || {
        let shown = world.get(node, &format!("/sandbox/{}", sandbox.id));
        (shown.status == 200 && shown.json()["state"] == state, shown.body.clone())
    });
    world.get(node, &format!("/sandbox/{}", sandbox.id)).json()
}

/// Creates a sandbox with a file that must survive the upgrade.
fn with_file<'w>(world: &'w World, name: &str) -> Made<'w> {
    let made = world.create_with(0, json!({ "name": name, "labels": { "since": "before" }, "user": "root" }));
    assert_eq!(world.exec(0, &made, &format!("printf '{WRITTEN}' > /srv/file")).0, 0);
    made
}

/// Restarts both the node and its runner with `program`, as an operator would.
fn replace(world: &World, node: usize, program: &Path) {
    if !world.cluster.is_gone(node) {
        world.cluster.kill(node).unwrap();
    }
    world.cluster.kill_runner(node).unwrap();
    world.cluster.restart_runner_as(node, program).unwrap();
    world.cluster.restart_as(node, program).unwrap();
    let _answer = world.eventually(SERVES_WITHIN, || {
        let answer = world.try_send(world.http.get(format!("{}/health/ready", world.cluster.api(node))));
        (answer.as_ref().is_ok_and(|answer| answer.status == 200), answer.map(|answer| answer.body))
    });
}

fn node_by_node(released: &OsStr) {
    let world = &start(released);
    let (busy, is_over) = (with_file(world, "busy"), AtomicBool::new(false));
    let (last, acknowledged) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write(world, &busy.id, &is_over));
        let upgraded = std::panic::catch_unwind(AssertUnwindSafe(|| upgrade(world, released)));
        is_over.store(true, Ordering::Relaxed);
        let written = writer.join().expect("join the writer thread");
        upgraded.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        written
    });
    // An unacknowledged write may still have been applied.
    let labels = &reaches(world, 1, &busy, "started")["labels"];
    let kept: u64 = labels["n"].as_str().and_then(|n| n.parse().ok()).expect("a number");
    assert!(acknowledged > 100 && kept >= last, "{acknowledged} writes, up to {last}: {labels}");
}

/// Writes increasing numbers through all nodes round-robin. Returns the last acknowledged number and the
/// count of acknowledged writes.
fn write(world: &World, sandbox_id: &str, is_over: &AtomicBool) -> (u64, u64) {
    let (mut number, mut last, mut acknowledged) = (0, 0, 0);
    while !is_over.load(Ordering::Relaxed) {
        number += 1;
        let node = EU[number as usize % EU.len()];
        let url = format!("{}/sandbox/{sandbox_id}/labels", world.cluster.api(node));
        let request = world.http.put(url).bearer_auth(&world.cluster.ready.api_key);
        let request = request.json(&json!({ "labels": { "n": number.to_string() } }));
        if world.try_send(request).is_ok_and(|answer| answer.status == 200) {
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
    reaches(world, 0, &stopped, "stopped");
    post(world, 0, &paused, "pause");
    reaches(world, 0, &paused, "paused");
    post(world, 0, &archived, "stop");
    reaches(world, 0, &archived, "stopped");
    post(world, 0, &archived, "archive");
    reaches(world, 0, &archived, "archived");
    let snapshot = json!({ "name": "of-before" });
    world.api(0, Method::POST, &format!("/sandbox/{}/snapshot", running.id), Some(snapshot)).expect(200);
    let token = world.preview_token(&running, 7000);
    let host = format!("7000-{}", running.id);
    let first = || world.exec(0, &running, "cut -d' ' -f22 /proc/1/stat").1;
    let began = first();

    let this = Path::new(env!("CARGO_BIN_EXE_atoll"));
    for node in EU {
        replace(world, node, this);
        if node == EU[0] {
            // Roll the node back, then upgrade it again.
            replace(world, node, Path::new(released));
            assert_eq!(world.exec(node, &running, "cat /srv/file"), (0, WRITTEN.to_owned()));
            replace(world, node, this);
        }
        if node == EU[1] {
            // Kill the last old node while an upgraded node is frozen.
            world.cluster.freeze(EU[0]).unwrap();
            world.cluster.kill(EU[2]).unwrap();
            std::thread::sleep(Duration::from_secs(2));
            world.cluster.thaw(EU[0]).unwrap();
            replace(world, EU[2], Path::new(released));
        }
        // Check the mixed-version cluster through every node.
        for door in EU {
            reaches(world, door, &running, "started");
            world.eventually(SERVES_WITHIN, || {
                let request = world.preview(door, &host, Method::GET, "/file");
                let answer = world.send(request.header("x-daytona-preview-token", &token));
                (answer.status == 200 && answer.body == WRITTEN, answer.body)
            });
            assert_eq!(world.exec(door, &running, "cat /srv/file"), (0, WRITTEN.to_owned()));
            let made = world.create(door);
            assert_eq!(world.exec(node, &made, "echo new"), (0, "new\n".to_owned()));
        }
    }

    assert_eq!(first(), began, "PID 1 must not have restarted");
    assert_eq!(reaches(world, 1, &running, "started")["labels"], json!({ "since": "before" }));
    for sandbox in [&stopped, &paused, &archived, &running] {
        if sandbox.id == running.id {
            post(world, 2, sandbox, "stop");
            reaches(world, 2, sandbox, "stopped");
        }
        post(world, 1, sandbox, "start");
        reaches(world, 1, sandbox, "started");
        assert_eq!(world.exec(2, sandbox, "cat /srv/file"), (0, WRITTEN.to_owned()));
    }
    let copy = world.create_with(1, json!({ "snapshot": "of-before", "user": "root" }));
    assert_eq!(world.exec(0, &copy, "cat /srv/file"), (0, WRITTEN.to_owned()));
    // Use a feature that requires the upgrade.
    let resized =
        world.api(0, Method::POST, &format!("/sandbox/{}/resize", running.id), Some(json!({ "cpu": 2 })));
    assert_eq!(resized.expect(200).json()["cpu"], 2);
}

/// A node of the earlier release joins a cluster of this release, and vice versa. It must serve sandboxes
/// that other nodes own.
fn joined_by_the_other(released: &OsStr) {
    let this = Path::new(env!("CARGO_BIN_EXE_atoll"));
    for (cluster_program, joining_program) in [(this, Path::new(released)), (Path::new(released), this)] {
        let cluster = DevCluster::start(cluster_program, Runtime::Embedded, EU.len(), "eu");
        let world = &World::new(cluster.expect("the cluster starts"));
        let made = world.create(0);
        let joined = Joined::start(world, joining_program);

        let request = world.http.get(format!("{}/sandbox/{}", joined.api(), made.id));
        let shown = world.send(request.bearer_auth(&world.cluster.ready.api_key)).expect(200).json();
        assert_eq!(shown["state"], "started");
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
struct Joined {
    process: Child,
    dir: tempfile::TempDir,
}

impl Joined {
    const BASE_PORT: u16 = 30_600;

    fn start(world: &World, program: &Path) -> Joined {
        let dir = tempfile::tempdir().unwrap();
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        let process = Command::new(program)
            .args(&world.cluster.ready.join_command[1..])
            .args(["--base-port", &Joined::BASE_PORT.to_string(), "--name", "joined", "--data-dir"])
            .arg(dir.path().join("data"))
            .stderr(log)
            .spawn()
            .expect("atoll runs");
        let joined = Joined { process, dir };
        world.eventually(SERVES_WITHIN, || {
            let answer = world.try_send(world.http.get(format!("{}/health/ready", joined.api())));
            let log = std::fs::read_to_string(joined.dir.path().join("log")).unwrap_or_default();
            (answer.is_ok_and(|answer| answer.status == 200), log)
        });
        joined
    }

    fn api(&self) -> String {
        format!("http://127.0.0.1:{}/api", Joined::BASE_PORT)
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        let _ = signal(self.process.id(), "TERM");
        let _ = self.process.wait();
        let _ = remove_remains(&self.dir.path().join("data"));
    }
}
