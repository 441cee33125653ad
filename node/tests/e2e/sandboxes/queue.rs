//! Tests queued creates on a cluster with no free capacity.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::{Suite, fixture};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use crate::catch_panic;
use crate::harness::world::{EU, TestResponse, World};

const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const BUILD_TIMEOUT: Duration = Duration::from_secs(180);
/// The shortest queue timeout is one minute.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(75);

/// Checks that a recent SDK raises its queue timeout error.
const SDK: &str = "
import sys
from daytona import CreateSandboxFromSnapshotParams, Daytona, DaytonaConfig, DaytonaQueueTimeoutError
daytona = Daytona(DaytonaConfig(api_key=sys.argv[1], api_url=sys.argv[2]))
try:
    daytona.create(CreateSandboxFromSnapshotParams(name='of-sdk', queue_timeout=1), timeout=100)
except DaytonaQueueTimeoutError as error:
    print(error)
else:
    sys.exit('there was room')
";

pub fn tests() -> Vec<Trial> {
    vec![
        Suite::Default.test("queue::queued_creates_are_placed_in_order_or_time_out", || {
            catch_panic(|| {
                let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
                let world = World::new(
                    DevCluster::start_small(atoll, Runtime::Embedded, EU.len(), 1)
                        .expect("the cluster starts"),
                );
                let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| queueing(&world)));
                if let Err(panic) = result {
                    eprintln!("{}", world.cluster.logs());
                    std::panic::resume_unwind(panic);
                }
            })
        }),
        Suite::Faults
            .test("queue::queued_create_is_built_on_a_full_node", || catch_panic(queued_create_is_built)),
    ]
}

fn create(world: &World, node: usize, body: Value) -> TestResponse {
    world.api(node, Method::POST, "/sandbox", Some(body))
}

fn get_sandbox(world: &World, node: usize, id: &str) -> Value {
    world.get(node, &format!("/sandbox/{id}")).expect(200).json()
}

fn assert_queued(sandbox: &Value, minutes: u32) -> String {
    let info = (&sandbox["state"], &sandbox["queueTimeout"], &sandbox["runnerId"]);
    assert_eq!(info, (&json!("creating"), &json!(minutes), &Value::Null), "{sandbox}");
    sandbox["id"].as_str().expect("an id").to_owned()
}

/// Builds have their own slots, so the image is ready while the create is still queued.
fn queued_create_is_built() {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let world =
        &World::new(DevCluster::start_small(atoll, Runtime::Embedded, 1, 1).expect("the cluster starts"));
    let running = world.create(0);
    let dockerfile = format!("FROM {}\nRUN true", world.cluster.ready.default_snapshot);
    let request = json!({ "queueTimeout": 5, "buildInfo": { "dockerfileContent": dockerfile } });
    let id = create(world, 0, request).expect(200).json()["id"].as_str().expect("an id").to_owned();
    world.eventually(BUILD_TIMEOUT, || {
        let log = world.get(0, &format!("/sandbox/{id}/build-logs")).body;
        (log.ends_with("Built\n"), log)
    });

    drop(running);

    world.eventually(BUILD_TIMEOUT, || {
        let info = get_sandbox(world, 0, &id);
        (info["state"] == "started", info)
    });
}

fn queueing(world: &World) {
    let running: Vec<Value> =
        EU.iter().map(|node| create(world, *node, json!({})).expect(200).json()).collect();
    let rejected = create(world, 0, json!({ "name": "hasty" })).expect(503);
    assert!(rejected.body.contains("no node can take this sandbox"), "{}", rejected.body);
    // A request that fits on no node is rejected instead of queued.
    create(world, 0, json!({ "cpu": 200, "queueTimeout": 5 })).expect(503);

    let python = Command::new(fixture("ATOLL_PYTHON"))
        .args(["-c", SDK, &world.cluster.ready.api_key, &world.cluster.api(1)])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("Python runs");
    let expiring = assert_queued(&create(world, 0, json!({ "queueTimeout": 1 })).expect(200).json(), 1);
    let queued_at = Instant::now();
    let first =
        assert_queued(&create(world, 1, json!({ "name": "first", "queueTimeout": 9 })).expect(200).json(), 9);

    // Requests without a queue timeout use the organization's default.
    let organization = format!("/organizations/{}", world.cluster.ready.organization_id);
    let default = format!("{organization}/default-queue-timeout");
    world.api(2, Method::PATCH, &default, Some(json!({ "defaultQueueTimeout": 0 }))).expect(400);
    world.api(2, Method::PATCH, &default, Some(json!({ "defaultQueueTimeout": 7 }))).expect(204);
    world.eventually(PLACEMENT_TIMEOUT, || {
        let info = world.get(0, &organization).expect(200).json()["defaultQueueTimeout"].clone();
        (info == 7, info)
    });
    let second = assert_queued(&create(world, 0, json!({ "name": "second" })).expect(200).json(), 7);
    let third = assert_queued(&create(world, 2, json!({ "name": "third" })).expect(200).json(), 7);
    let stop = world.api(0, Method::POST, &format!("/sandbox/{third}/stop"), None).expect(409);
    assert!(stop.body.contains("still queued"), "{}", stop.body);
    world.api(1, Method::DELETE, &format!("/sandbox/{third}"), None).expect(200);
    world.eventually(PLACEMENT_TIMEOUT, || {
        let status = world.get(2, &format!("/sandbox/{third}")).status;
        (status == 404, status)
    });

    let timed_out = world.eventually(EXPIRY_TIMEOUT, || {
        let info = get_sandbox(world, 2, &expiring);
        (info["state"] == "destroyed", info)
    });
    assert!(timed_out["queueTimedOutAt"].is_string() && timed_out["queueTimeout"] == 1, "{timed_out}");
    assert!(queued_at.elapsed() > Duration::from_secs(55), "{timed_out}");
    let output = python.wait_with_output().expect("wait for Python");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains("waiting 1 minute for a runner"), "{stdout}");

    // The queue and its order survive a leader change.
    let leader = world.eventually(PLACEMENT_TIMEOUT, || {
        let groups = world.get(0, "/cluster").expect(200).json()["groups"].clone();
        let region =
            groups.as_array().into_iter().flatten().find(|group| group["name"] == "region/eu").cloned();
        let leader = region.and_then(|region| region["leader"].as_str().map(str::to_owned));
        (leader.is_some(), leader)
    });
    let (leader, _) =
        world.cluster.node_by_id(&leader.expect("the region has a leader")).expect("one of the nodes");
    world.cluster.kill(leader).expect("kill the leader");
    let alive = EU.into_iter().find(|node| *node != leader).expect("three nodes");
    // The killed node can still receive placements until it is marked down.
    world.eventually(PLACEMENT_TIMEOUT, || {
        let nodes = world.get(alive, "/cluster").expect(200).json()["nodes"].clone();
        let is_down = |node: &Value| node["id"] == world.cluster.node(leader).id && node["health"] == "down";
        (nodes.as_array().into_iter().flatten().any(is_down), nodes)
    });
    let is_lost = |sandbox: &&Value| {
        let owner = sandbox["runnerId"].as_str().expect("an owner");
        world.cluster.node_by_id(owner).is_some_and(|(node, _)| node == leader)
    };
    // Also delete the killed node's sandbox, which would otherwise take the freed capacity first.
    let to_delete = [running.iter().find(is_lost), running.iter().find(|sandbox| !is_lost(sandbox))];
    for sandbox in
        to_delete.map(|sandbox| sandbox.expect("a matching sandbox")["id"].as_str().expect("an id"))
    {
        world.eventually(PLACEMENT_TIMEOUT, || {
            let status = world.api(alive, Method::DELETE, &format!("/sandbox/{sandbox}"), None).status;
            (status == 200, status)
        });
    }

    let placed = world.eventually(PLACEMENT_TIMEOUT, || {
        let info = get_sandbox(world, alive, &first);
        (info["state"] == "started", info)
    });
    assert!(placed["runnerId"].is_string() && placed["queueTimeout"].is_null(), "{placed}");
    assert_queued(&get_sandbox(world, alive, &second), 7);
}
