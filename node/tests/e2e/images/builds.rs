//! Tests Dockerfile builds for sandboxes and snapshots, without Docker.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use atoll_testkit::dev::DevCluster;
use atoll_testkit::host_sandboxes;
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::clients::sdk;
use crate::harness::world::{EU, TestSandbox, US, World};

pub const TESTS: &[TestCase] = &[
    ("sandbox_builds_from_a_dockerfile_and_the_build_is_reused", sandbox_build),
    ("build_log_streams_through_any_node_and_survives_disconnects", live_log),
    ("failed_build_reports_its_error_and_can_be_retried", failure),
    ("built_snapshot_works_in_every_region", snapshot_build),
    ("build_fails_over_to_another_node", failover),
    ("sandbox_can_be_deleted_during_its_build", delete_during_build),
    ("abandoned_build_is_cancelled_and_can_be_restarted", abandoned),
    ("python_sdk_builds_images", python),
    ("npm_sdk_builds_images", npm),
];

/// A build is cancelled within this time after its last waiter leaves.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(30);

fn build_info(dockerfile: &str) -> Value {
    json!({ "buildInfo": { "dockerfileContent": dockerfile } })
}

/// Returns a unique marker that defeats the build cache.
fn unique() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

fn base(world: &World) -> &str {
    &world.cluster.ready.default_snapshot
}

fn create_sandbox(world: &World, node: usize, body: Value) -> Value {
    world.api(node, Method::POST, "/sandbox", Some(body)).expect(200).json()
}

fn wait_for_build(world: &World, node: usize, id: &str) -> Value {
    world.eventually(TIMEOUT, || {
        let info = world.get(node, &format!("/sandbox/{id}")).expect(200).json();
        let state = info["state"].as_str().expect("a state").to_owned();
        (!["pending_build", "building_snapshot", "creating"].contains(&state.as_str()), info)
    })
}

/// Follows the build log with curl, using the same endpoint as the CLI.
fn follow(world: &World, node: usize, path: &str) -> std::process::Child {
    let url = format!("{}/api{path}/build-logs?follow=true", world.cluster.node(node).http);
    let mut curl = Command::new("curl");
    curl.args(["-sS", "-N", "--fail", "-H"])
        .arg(format!("Authorization: Bearer {}", world.cluster.ready.api_key));
    curl.arg(url).stdout(Stdio::piped()).spawn().expect("curl is installed")
}

fn full_log(world: &World, node: usize, path: &str) -> String {
    let output = follow(world, node, path).wait_with_output().expect("wait for curl");
    assert!(output.status.success(), "curl: {}", output.status);
    String::from_utf8(output.stdout).expect("text")
}

fn sandbox_build(world: &World) {
    let marker = unique();
    let dockerfile = format!(
        "FROM {}\nENV MARK={marker}\nRUN mkdir -p /srv/app && echo built by $(id -un) > /srv/app/proof\n\
         WORKDIR /srv/app\nUSER daytona\n",
        base(world)
    );
    let created = create_sandbox(world, EU[0], build_info(&dockerfile));
    let id = created["id"].as_str().unwrap();
    assert_eq!(created["state"], "pending_build", "{created}");
    assert_eq!(created["buildInfo"]["dockerfileContent"], dockerfile);
    assert_eq!(created.get("snapshot"), None);

    let info = wait_for_build(world, EU[2], id);
    assert_eq!(info["state"], "started", "{info}");
    assert_eq!((&info["user"], info["errorReason"].is_null()), (&json!("daytona"), true), "{info}");
    let sandbox = world.track(&info);
    let expected_output = (0, format!("built by root\n{marker}\n/srv/app\n"));
    assert_eq!(world.exec(EU[1], &sandbox, "cat proof; echo $MARK; pwd"), expected_output);
    let log = full_log(world, US, &format!("/sandbox/{id}"));
    assert!(log.contains("Step 3/5 : RUN mkdir") && log.ends_with("Built\n"), "{log}");
    let url = world.get(1, &format!("/sandbox/{id}/build-logs-url")).expect(200).json();
    assert_eq!(url["url"], format!("{}/api/sandbox/{id}/build-logs", world.cluster.node(1).http));

    // A finished build is reused like a snapshot, in any region.
    for node in [EU[1], US] {
        let again = create_sandbox(world, node, build_info(&dockerfile));
        assert_eq!((&again["state"], &again["user"]), (&json!("started"), &json!("daytona")), "{again}");
        assert_eq!(again["buildInfo"]["dockerfileContent"], dockerfile);
        assert_eq!(world.exec(EU[0], &world.track(&again), "cat proof; echo $MARK; pwd"), expected_output);
    }
    let listed = world.get(0, "/snapshots?limit=200").expect(200);
    assert!(!listed.body.contains(&marker), "a sandbox's build must not be listed as a snapshot");
}

fn live_log(world: &World) {
    let marker = unique();
    let dockerfile = format!(
        "FROM {}\nRUN echo first-{marker}\nRUN for i in $(seq 20); do echo tick $i; sleep 0.2; done; echo last-{marker}\n",
        base(world)
    );
    let created = create_sandbox(world, EU[0], build_info(&dockerfile));
    let path = format!("/sandbox/{}", created["id"].as_str().unwrap());
    let mut viewer = follow(world, US, &path);
    let mut lines = BufReader::new(viewer.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "tick 3"));
    // The log line arrived while the build was still running. This node's replica may lag behind the log.
    let state = world.eventually(TIMEOUT, || {
        let state = world.get(EU[1], &path).expect(200).json();
        (state["state"] != "pending_build", state)
    });
    assert_eq!(state["state"], "building_snapshot", "{state}");
    viewer.kill().unwrap();
    viewer.wait().unwrap();

    let log = full_log(world, EU[1], &path);

    assert!(
        log.contains(&format!("first-{marker}\n")) && log.contains(&format!("\nlast-{marker}\n")),
        "{log}"
    );
    assert_eq!(log.matches("tick 3\n").count(), 1, "{log}");
    assert_eq!(wait_for_build(world, US, created["id"].as_str().unwrap())["state"], "started");
    let _keep: TestSandbox<'_> = world.track(&created);
}

fn failure(world: &World) {
    let marker = unique();
    let dockerfile = format!("FROM {}\nRUN echo it broke: {marker}; exit 7\n", base(world));
    let created = create_sandbox(world, EU[0], build_info(&dockerfile));
    let sandbox = world.track(&created);
    let info = wait_for_build(world, EU[1], &sandbox.id);
    assert_eq!(info["state"], "build_failed", "{info}");
    let reason = info["errorReason"].as_str().unwrap();
    assert!(
        reason.contains("line 2") && reason.contains("exit code 7") && reason.contains(&marker),
        "{reason}"
    );
    let rejected = world.api(0, Method::POST, &format!("/sandbox/{}/start", sandbox.id), None).expect(400);
    assert!(rejected.body.contains("not built"), "{}", rejected.body);
    let log = full_log(world, US, &format!("/sandbox/{}", sandbox.id));
    assert!(log.contains(&format!("it broke: {marker}\n")), "{log}");

    let again = world.track(&create_sandbox(world, EU[2], build_info(&dockerfile)));
    assert_eq!(wait_for_build(world, EU[1], &again.id)["state"], "build_failed");

    let missing = format!("FROM registry.invalid/{marker}:1\n");
    let missing = world.track(&create_sandbox(world, EU[0], build_info(&missing)));
    let info = wait_for_build(world, EU[0], &missing.id);
    assert!(info["errorReason"].as_str().unwrap().contains("registry.invalid"), "{info}");
    for (dockerfile, expected) in [("RUN true\n", "line 1"), ("FROM a\nNONSENSE\n", "line 2")] {
        let rejected = world.api(0, Method::POST, "/sandbox", Some(build_info(dockerfile))).expect(400);
        assert!(rejected.body.contains(expected), "{}", rejected.body);
    }
    let foreign = format!("FROM atoll.internal/{}/x:1\n", uuid::Uuid::nil());
    let foreign = world.track(&create_sandbox(world, EU[0], build_info(&foreign)));
    let info = wait_for_build(world, EU[0], &foreign.id);
    assert!(info["errorReason"].as_str().unwrap().contains("your organization"), "{info}");
}

fn snapshot_build(world: &World) {
    let marker = unique();
    let name = format!("e2e-built-{marker}");
    let dockerfile = format!(
        "FROM {} AS tools\nRUN echo {marker} > /tool\nFROM {}\nCOPY --from=tools /tool /usr/local/share/tool\n\
         ENTRYPOINT [\"sleep\", \"infinity\"]\n",
        base(world),
        base(world)
    );
    let request = json!({
        "name": name, "cpu": 2, "buildInfo": { "dockerfileContent": dockerfile, "contextHashes": [] },
    });
    let created = world.api(EU[0], Method::POST, "/snapshots", Some(request)).expect(200).json();
    assert!(["pending", "building"].contains(&created["state"].as_str().unwrap()), "{created}");
    let path = format!("/snapshots/{}", created["id"].as_str().unwrap());
    let log = full_log(world, EU[1], &path);
    assert!(log.ends_with("Built\n"), "{log}");
    let active = world.eventually(TIMEOUT, || {
        let info = world.get(US, &path).expect(200).json();
        (info["state"] == "active", info)
    });
    assert_eq!(active["entrypoint"], json!(["sleep", "infinity"]));
    assert_eq!(active["buildInfo"]["dockerfileContent"], dockerfile);
    for node in [EU[2], US] {
        let sandbox = world.create_with(node, json!({ "snapshot": name }));
        assert_eq!(world.exec(EU[0], &sandbox, "cat /usr/local/share/tool"), (0, format!("{marker}\n")));
    }
    world.api(1, Method::DELETE, &path, None).expect(200);
}

/// Uses a separate cluster, so that killing a node does not affect other tests.
fn failover(outer: &World) {
    let runtime = outer.cluster.runtime;
    let cluster = DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), runtime, 3, "eu,eu,eu");
    let world = &World::new(cluster.expect("the cluster starts"));
    let marker = unique();
    let name = format!("e2e-orphan-{marker}");
    let dockerfile = format!("FROM {}\nRUN echo {marker}; sleep 8\n", base(world));
    let request = json!({ "name": name, "regionId": "eu", "buildInfo": { "dockerfileContent": dockerfile } });
    let created = world.api(0, Method::POST, "/snapshots", Some(request)).expect(200).json();
    let path = format!("/snapshots/{}", created["id"].as_str().unwrap());
    let building = world.eventually(TIMEOUT, || {
        let info = world.get(0, &path).expect(200).json();
        (info["state"] == "building", info)
    });
    let worker = building["initialRunnerId"].as_str().unwrap().to_owned();
    let index =
        EU.into_iter().find(|index| world.cluster.node(*index).id == worker).expect("a node of the region");
    let other = (index + 1) % EU.len();
    let viewer = follow(world, other, &path);

    world.cluster.kill(index).expect("the node is killed");

    let active = world.eventually(TIMEOUT, || {
        let info = world.get(other, &path).expect(200).json();
        (info["state"] == "active", info)
    });
    assert_ne!(active["initialRunnerId"], worker, "{active}");
    let log = viewer.wait_with_output().expect("wait for curl");
    let log = String::from_utf8(log.stdout).expect("text");
    assert!(log.ends_with("Built\n"), "the viewer saw the other node's attempt: {log}");
}

fn python(world: &World) {
    sdk::run_python_with_tls(world, concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/builds.py"));
}

fn npm(world: &World) {
    sdk::run_npm_with_tls(world, concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/builds.mjs"));
}

fn abandoned(world: &World) {
    let marker = format!("var/tmp/began-{}", unique());
    // This build only finishes by being cancelled.
    let dockerfile = format!("FROM {}\nRUN touch /{marker}; sleep 600\n", base(world));
    // Start the build in one region, and add a waiter in the other.
    let created = create_sandbox(world, EU[0], build_info(&dockerfile));
    let path = format!("/sandbox/{}", created["id"].as_str().unwrap());
    let remote = create_sandbox(world, US, build_info(&dockerfile));
    let remote_path = format!("/sandbox/{}", remote["id"].as_str().unwrap());
    let state = |path: &str| world.get(US, path).expect(200).json()["state"].as_str().unwrap().to_owned();
    world.eventually(TIMEOUT, || (state(&remote_path) == "building_snapshot", state(&remote_path)));
    let steps = || sandboxes_with_file(world, &marker);
    world.eventually(TIMEOUT, || (steps() > 0, "the step has not started".to_owned()));

    world.api(EU[1], Method::DELETE, &path, None).expect(200);
    std::thread::sleep(ABANDON_TIMEOUT);
    assert!(steps() > 0, "the other region still waits");
    world.api(US, Method::DELETE, &remote_path, None).expect(200);
    let abandoned_at = std::time::Instant::now();
    world.eventually(2 * ABANDON_TIMEOUT, || (steps() == 0, "the step is still running".to_owned()));
    assert!(
        abandoned_at.elapsed() > Duration::from_secs(5),
        "the build was cancelled without a grace period"
    );

    let _again = world.track(&create_sandbox(world, EU[2], build_info(&dockerfile)));
    world.eventually(TIMEOUT, || (steps() > 0, "the build has not restarted".to_owned()));
}

/// Counts the sandboxes of all nodes, including those of build steps, that have created the file at this relative path.
fn sandboxes_with_file(world: &World, path: &str) -> usize {
    (0..world.cluster.ready.nodes.len())
        .flat_map(|node| host_sandboxes::instances(&world.cluster, node).expect("sandboxes are listed"))
        .filter(|(_, _, dir)| dir.join("fs/upper").join(path).exists())
        .count()
}

fn delete_during_build(world: &World) {
    let dockerfile = format!("FROM {}\nRUN echo {}; sleep 5\n", base(world), unique());
    let created = create_sandbox(world, EU[0], build_info(&dockerfile));
    let path = format!("/sandbox/{}", created["id"].as_str().unwrap());

    world.api(EU[1], Method::DELETE, &path, None).expect(200);

    world.eventually(TIMEOUT, || {
        let response = world.get(EU[2], &path);
        (response.status == 404, response.body)
    });
    let again = world.track(&create_sandbox(world, EU[2], build_info(&dockerfile)));
    assert_eq!(
        wait_for_build(world, EU[0], &again.id)["state"],
        "started",
        "the build must continue after the delete"
    );
}
