//! Crashes a node while it installs a Raft snapshot, on a dedicated three-node cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use atoll_testkit::Suite;
use atoll_testkit::dev::DevCluster;
use atoll_wait::TIMEOUT;
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::json;

use crate::catch_panic;
use crate::harness::world::{TestSandbox, World};

/// Together, these updates are large enough to make the leader purge its log.
const UPDATES: usize = 60;

pub fn tests() -> Vec<Trial> {
    vec![Suite::Faults.test("raft_snapshots::a_node_starts_after_a_crash_during_an_installation", || {
        let cluster = DevCluster::start_on_faulty_disks(Path::new(env!("CARGO_BIN_EXE_atoll")), 3, &[]);
        let world = World::new(cluster.map_err(|error| format!("{error:#}"))?);
        catch_panic(|| crash_during_installation(&world))
            .inspect_err(|_| eprintln!("{}", world.cluster.logs()))
    })]
}

fn crash_during_installation(world: &World) {
    let sandbox = world.create(0);
    let (owner, other) = (sandbox.owner, world.non_owner(&sandbox));
    assert_eq!(world.exec(owner, &sandbox, "echo kept > file && sync").0, 0);

    world.cluster.stop(other).unwrap();
    update_labels(world, owner, &sandbox);
    // Slow syncs leave time to kill the node. It has one temporary file for receiving, and one for saving.
    world.cluster.disk(other).set_sync_latency(Duration::from_millis(300));
    world.cluster.restart(other).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while snapshot_files(world, other, "tmp").len() < 2 {
        assert!(Instant::now() < deadline, "the node did not install a snapshot");
        std::thread::sleep(Duration::from_millis(2));
    }
    world.cluster.kill(other).unwrap();
    world.cluster.disk(other).set_sync_latency(Duration::ZERO);
    world.cluster.restart(other).unwrap();
    wait_for_last_update(world, other, &sandbox);

    // Earlier releases could leave a purged log without its snapshot.
    world.cluster.stop(owner).unwrap();
    let snapshots = snapshot_files(world, owner, "snapshot");
    assert!(!snapshots.is_empty());
    snapshots.into_iter().for_each(|path| fs::remove_file(path).unwrap());
    world.cluster.restart(owner).unwrap();
    wait_for_last_update(world, owner, &sandbox);
    let log = fs::read_to_string(world.cluster.node(owner).data_dir.join("node.log")).unwrap();
    let (_, since_restart) = log.rsplit_once("the log lacks committed entries").expect("the gap is reported");
    assert!(since_restart.contains("the replica has received its missing entries"));
    world.eventually(TIMEOUT, || {
        let request = world.toolbox(owner, &sandbox, Method::POST, "/process/execute");
        let response = world.send(request.json(&json!({ "command": "cat file" })));
        (response.status == 200 && response.json()["result"] == "kept\n", response.status)
    });
}

fn update_labels(world: &World, node: usize, sandbox: &TestSandbox<'_>) {
    for update in 1..=UPDATES {
        let mut labels = json!({ "update": update.to_string() });
        (0..36).for_each(|number| labels[format!("padding-{number}")] = "x".repeat(1_000).into());
        let (path, body) = (format!("/sandbox/{}/labels", sandbox.id), json!({ "labels": labels }));
        world.eventually(TIMEOUT, || {
            let status = world.api(node, Method::PUT, &path, Some(body.clone())).status;
            (status == 200, status)
        });
        // The leader checks the size of its log on a timer.
        std::thread::sleep(Duration::from_millis(30));
    }
}

fn wait_for_last_update(world: &World, node: usize, sandbox: &TestSandbox<'_>) {
    world.eventually(TIMEOUT, || {
        let url = format!("{}/sandbox/{}", world.cluster.api(node), sandbox.id);
        let response = world.try_send(world.http.get(url).bearer_auth(&world.cluster.ready.api_key)).ok();
        let update = response.filter(|it| it.status == 200).map(|it| it.json()["labels"]["update"].take());
        (update == Some(json!(UPDATES.to_string())), update)
    });
}

fn snapshot_files(world: &World, node: usize, extension: &str) -> Vec<PathBuf> {
    let dir = world.cluster.node(node).data_dir.join("consensus/snapshots/region.eu");
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}
