//! Tests queued creates on a cluster with no free capacity.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use atoll_testkit::dev::DevCluster;
use atoll_testkit::{Suite, fixture};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use crate::caught;
use crate::world::{Answer, EU, World};

const PLACED_WITHIN: Duration = Duration::from_secs(30);
/// The shortest queue timeout is one minute.
const GIVEN_UP_WITHIN: Duration = Duration::from_secs(75);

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

pub fn trials() -> Vec<Trial> {
    vec![Suite::Default.test("queue::queued_creates_are_placed_in_order_or_time_out", || {
        caught(|| {
            let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
            let world = World::new(DevCluster::start_small(atoll, EU.len(), 1).expect("the cluster starts"));
            let story = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| wait(&world)));
            if let Err(panic) = story {
                eprintln!("{}", world.cluster.logs());
                std::panic::resume_unwind(panic);
            }
        })
    })]
}

fn create(world: &World, node: usize, body: Value) -> Answer {
    world.api(node, Method::POST, "/sandbox", Some(body))
}

fn shown(world: &World, node: usize, id: &str) -> Value {
    world.get(node, &format!("/sandbox/{id}")).expect(200).json()
}

fn is_waiting(sandbox: &Value, minutes: u32) -> String {
    let shown = (&sandbox["state"], &sandbox["queueTimeout"], &sandbox["runnerId"]);
    assert_eq!(shown, (&json!("creating"), &json!(minutes), &Value::Null), "{sandbox}");
    sandbox["id"].as_str().expect("an id").to_owned()
}

fn wait(world: &World) {
    let runs: Vec<Value> = EU.iter().map(|node| create(world, *node, json!({})).expect(200).json()).collect();
    let refused = create(world, 0, json!({ "name": "hasty" })).expect(503);
    assert!(refused.body.contains("no node can take this sandbox"), "{}", refused.body);
    // A request that fits on no node is rejected instead of queued.
    create(world, 0, json!({ "cpu": 200, "queueTimeout": 5 })).expect(503);

    let python = Command::new(fixture("ATOLL_PYTHON"))
        .args(["-c", SDK, &world.cluster.ready.api_key, &world.cluster.api(1)])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("Python runs");
    let in_vain = is_waiting(&create(world, 0, json!({ "queueTimeout": 1 })).expect(200).json(), 1);
    let asked_at = Instant::now();
    let first =
        is_waiting(&create(world, 1, json!({ "name": "first", "queueTimeout": 9 })).expect(200).json(), 9);

    // Requests without a queue timeout use the organization's default.
    let organization = format!("/organizations/{}", world.cluster.ready.organization_id);
    let default = format!("{organization}/default-queue-timeout");
    world.api(2, Method::PATCH, &default, Some(json!({ "defaultQueueTimeout": 0 }))).expect(400);
    world.api(2, Method::PATCH, &default, Some(json!({ "defaultQueueTimeout": 7 }))).expect(204);
    world.eventually(PLACED_WITHIN, || {
        let shown = world.get(0, &organization).expect(200).json()["defaultQueueTimeout"].clone();
        (shown == 7, shown)
    });
    let second = is_waiting(&create(world, 0, json!({ "name": "second" })).expect(200).json(), 7);
    let third = is_waiting(&create(world, 2, json!({ "name": "third" })).expect(200).json(), 7);
    let stop = world.api(0, Method::POST, &format!("/sandbox/{third}/stop"), None).expect(409);
    assert!(stop.body.contains("still queued"), "{}", stop.body);
    world.api(1, Method::DELETE, &format!("/sandbox/{third}"), None).expect(200);
    world.eventually(PLACED_WITHIN, || {
        let gone = world.get(2, &format!("/sandbox/{third}")).status;
        (gone == 404, gone)
    });

    let given_up = world.eventually(GIVEN_UP_WITHIN, || {
        let shown = shown(world, 2, &in_vain);
        (shown["state"] == "destroyed", shown)
    });
    assert!(given_up["queueTimedOutAt"].is_string() && given_up["queueTimeout"] == 1, "{given_up}");
    assert!(asked_at.elapsed() > Duration::from_secs(55), "{given_up}");
    let output = python.wait_with_output().expect("wait for Python");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.contains("waiting 1 minute for a runner"), "{said}");

    // The queue and its order survive a leader change.
    let leader = world.eventually(PLACED_WITHIN, || {
        let groups = world.get(0, "/cluster").expect(200).json()["groups"].clone();
        let region =
            groups.as_array().into_iter().flatten().find(|group| group["name"] == "region/eu").cloned();
        let leader = region.and_then(|region| region["leader"].as_str().map(str::to_owned));
        (leader.is_some(), leader)
    });
    let (leader, _) = world.cluster.node_by_id(&leader.expect("the region has a leader")).expect("one of the nodes");
    world.cluster.kill(leader).expect("kill the leader");
    let alive = EU.into_iter().find(|node| *node != leader).expect("three nodes");
    // The killed node can still receive placements until it is marked down.
    world.eventually(PLACED_WITHIN, || {
        let nodes = world.get(alive, "/cluster").expect(200).json()["nodes"].clone();
        let is_down = |node: &Value| node["id"] == world.cluster.node(leader).id && node["health"] == "down";
        (nodes.as_array().into_iter().flatten().any(is_down), nodes)
    });
    let is_lost = |sandbox: &&Value| {
        let owner = sandbox["runnerId"].as_str().expect("an owner");
        world.cluster.node_by_id(owner).is_some_and(|(node, _)| node == leader)
    };
    // Also delete the killed node's sandbox, which would otherwise take the freed capacity first.
    let ends = [runs.iter().find(is_lost), runs.iter().find(|sandbox| !is_lost(sandbox))];
    for sandbox in ends.map(|sandbox| sandbox.expect("a matching sandbox")["id"].as_str().expect("an id")) {
        world.eventually(PLACED_WITHIN, || {
            let status = world.api(alive, Method::DELETE, &format!("/sandbox/{sandbox}"), None).status;
            (status == 200, status)
        });
    }

    let placed = world.eventually(PLACED_WITHIN, || {
        let shown = shown(world, alive, &first);
        (shown["state"] == "started", shown)
    });
    assert!(placed["runnerId"].is_string() && placed["queueTimeout"].is_null(), "{placed}");
    is_waiting(&shown(world, alive, &second), 7);
}
