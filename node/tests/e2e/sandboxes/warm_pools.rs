//! Tests warm pools on a dedicated cluster, because other tests' creates would claim the pooled sandboxes.

use std::path::Path;
use std::time::{Duration, Instant};

use atoll_testkit::dev::DevCluster;
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{EU, TestSandbox, US, World};

pub const TESTS: &[TestCase] = &[("warm_pools_fill_serve_refill_yield_capacity_and_drain", lifecycle)];

/// How long a pool may take to reach its target size.
const FILL_TIMEOUT: Duration = Duration::from_secs(60);

fn lifecycle(outer: &World) {
    let runtime = outer.cluster.runtime;
    let cluster = DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), runtime, 4, "eu,eu,eu,us");
    let world = World::new(cluster.expect("the cluster starts"));
    // Catch the panic to print this cluster's logs.
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let pool = fills(&world);
        serves_matching_requests(&world, &pool);
        concurrent_claims_differ(&world, &pool);
        failed_claim_matches_cold_create(&world, &pool);
        survives_node_restart(&world, &pool);
        yields_capacity(&world);
        drains(&world, &pool);
    }));
    if let Err(panic) = result {
        eprintln!("{}", world.cluster.logs());
        std::panic::resume_unwind(panic);
    }
}

fn pools(world: &World, node: usize) -> Vec<Value> {
    world.get(node, "/warm-pools").expect(200).json().as_array().expect("a list").clone()
}

fn wait_for_size(world: &World, pool: &str, size: u32) -> Value {
    world.eventually(FILL_TIMEOUT, || {
        let found = pools(world, 0).into_iter().find(|found| found["id"] == pool).expect("the pool exists");
        (found["currentSize"] == size, found)
    })
}

fn create_pool(world: &World, size: u32, target: &str) -> String {
    let snapshot = &world.cluster.ready.default_snapshot;
    let body = json!({ "snapshot": snapshot, "pool": size, "target": target });
    let pool = world.api(1, Method::POST, "/warm-pools", Some(body)).expect(201).json();
    assert_eq!((&pool["pool"], &pool["target"]), (&json!(size), &json!(target)));
    pool["id"].as_str().expect("an id").to_owned()
}

fn fills(world: &World) -> String {
    let pool = create_pool(world, 3, "eu");

    let full = wait_for_size(world, &pool, 3);

    assert_eq!(full["errorReason"], Value::Null, "{full}");
    for node in EU {
        assert_eq!(pools(world, node).len(), 1);
        let listed = world.get(node, "/sandbox").expect(200).json();
        assert_eq!(listed["items"], json!([]), "pool members must not be listed");
    }
    // The other region also lists the pool, and queries its size remotely.
    assert_eq!(pools(world, US)[0]["currentSize"], 3);
    let duplicate = json!({ "snapshot": world.cluster.ready.default_snapshot, "pool": 1, "target": "eu" });
    let rejected = world.api(0, Method::POST, "/warm-pools", Some(duplicate)).expect(409);
    assert!(rejected.body.contains(&pool), "{}", rejected.body);
    let unknown_region =
        json!({ "snapshot": world.cluster.ready.default_snapshot, "pool": 1, "target": "mars" });
    world.api(0, Method::POST, "/warm-pools", Some(unknown_region)).expect(400);
    let unknown = json!({ "snapshot": "no-such-snapshot", "pool": 1 });
    world.api(0, Method::POST, "/warm-pools", Some(unknown)).expect(404);
    pool
}

/// Claims a pooled sandbox with the options that a claim can apply, and checks them.
fn claim<'w>(world: &'w World, node: usize, pool: &str, name: &str) -> TestSandbox<'w> {
    let body = json!({
        "name": name, "env": { "COLOR": "blue" }, "user": "root", "labels": { "a": "b" }, "public": true,
        "autoStopInterval": 7, "networkBlockAll": true,
    });
    let created = world.api(node, Method::POST, "/sandbox", Some(body)).expect(200).json();
    assert_eq!(created["warmPoolId"], pool, "{created}");
    let expected = (&json!("started"), &json!(name), &json!("b"), &json!(true), &json!(true), &json!(7));
    let got = (
        &created["state"],
        &created["name"],
        &created["labels"]["a"],
        &created["public"],
        &created["networkBlockAll"],
        &created["autoStopInterval"],
    );
    assert_eq!(got, expected, "{created}");
    world.track(&created)
}

fn assert_claim_applied(world: &World, sandbox: &TestSandbox<'_>) {
    let command = "echo $COLOR $(whoami) $HOME $DAYTONA_SANDBOX_USER $DAYTONA_SANDBOX_ID $(hostname) $(pwd)";
    let expected = format!("blue root /root root {id} {id} /root\n", id = sandbox.id);
    for node in EU {
        assert_eq!(world.exec(node, sandbox, command), (0, expected.clone()));
    }
    // A new variable would reset the environment of the daemons that were started before an upgrade.
    assert_eq!(world.exec(EU[0], sandbox, "printenv ATOLL_SANDBOX_NAME"), (1, String::new()));
}

fn serves_matching_requests(world: &World, pool: &str) {
    let mut claimed = Vec::new();
    for node in EU {
        wait_for_size(world, pool, 3);
        let sandbox = claim(world, node, pool, &format!("mine-{node}"));
        assert_claim_applied(world, &sandbox);
        // A duplicate name is rejected without consuming a pool member.
        wait_for_size(world, pool, 3);
        let duplicate = json!({ "name": format!("mine-{node}") });
        world.api(node, Method::POST, "/sandbox", Some(duplicate)).expect(409);
        assert_eq!(wait_for_size(world, pool, 3)["currentSize"], 3);
        claimed.push(sandbox);
    }
    // A request with different resources bypasses the pool.
    let other = world.create_with(0, json!({ "memory": 2 }));
    assert_eq!(world.get(1, &format!("/sandbox/{}", other.id)).expect(200).json()["warmPoolId"], Value::Null);
    // The claim's settings survive a stop and a start.
    let first = &claimed[0];
    for operation in ["stop", "start"] {
        world.api(2, Method::POST, &format!("/sandbox/{}/{operation}", first.id), None).expect(200);
    }
    assert_claim_applied(world, first);
}

fn concurrent_claims_differ(world: &World, pool: &str) {
    wait_for_size(world, pool, 3);

    let created: Vec<Value> = std::thread::scope(|scope| {
        let create =
            |node| move || world.api(node, Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
        let creates: Vec<_> = EU.into_iter().map(|node| scope.spawn(create(node))).collect();
        creates.into_iter().map(|create| create.join().expect("the create succeeds")).collect()
    });

    let created: Vec<TestSandbox<'_>> = created.iter().map(|created| world.track(created)).collect();
    let ids: std::collections::BTreeSet<&str> = created.iter().map(|sandbox| sandbox.id.as_str()).collect();
    assert_eq!(ids.len(), 3);
    for sandbox in &created {
        assert_eq!(world.exec(0, sandbox, "whoami"), (0, "daytona\n".into()));
    }
}

fn failed_claim_matches_cold_create(world: &World, pool: &str) {
    wait_for_size(world, pool, 3);
    let create = |extra: Value| {
        let mut body = json!({ "user": "ghost", "env": { "COLOR": "blue" } });
        body.as_object_mut().expect("an object").extend(extra.as_object().expect("an object").clone());
        let created = world.api(0, Method::POST, "/sandbox", Some(body)).expect(200).json();
        let _guard = world.track(&created);
        (created["state"].clone(), created["errorReason"].clone(), created["warmPoolId"].clone())
    };

    let warm = create(json!({}));
    let cold = create(json!({ "memory": 2 }));

    assert_eq!(warm, cold, "warm and cold creates must fail identically");
    assert_eq!(warm.0, "error");
    wait_for_size(world, pool, 3);
}

fn survives_node_restart(world: &World, pool: &str) {
    wait_for_size(world, pool, 3);
    let sandbox = claim(world, 0, pool, "survivor");
    wait_for_size(world, pool, 3);
    // Kill the claimed sandbox's owner, which may not be the node that received the request.
    world.cluster.kill(sandbox.owner).unwrap();
    world.cluster.restart(sandbox.owner).unwrap();

    let other = world.non_owner(&sandbox);
    world.eventually(TIMEOUT, || {
        let request = world.http.get(format!("{}/health/ready", world.cluster.api(sandbox.owner)));
        let ready = world
            .block_on(async { request.send().await.is_ok_and(|response| response.status().is_success()) });
        (ready, ready)
    });
    // Each node detects its broken connection to the killed node independently.
    world.eventually(TIMEOUT, || {
        let statuses =
            EU.map(|node| world.send(world.toolbox(node, &sandbox, Method::GET, "/version")).status);
        (statuses == [200; 3], statuses)
    });
    assert_claim_applied(world, &sandbox);
    wait_for_size(world, pool, 3);
    let next = claim(world, other, pool, "after-the-restart");
    assert_claim_applied(world, &next);
}

/// Limits the only `us` node to four sandboxes, and checks that the pool leaves headroom and yields capacity.
fn yields_capacity(world: &World) {
    let config = world.cluster.node(US).restart_command.last().expect("a config").clone();
    let text = std::fs::read_to_string(&config).unwrap();
    let small = text.lines().filter(|line| !line.starts_with("sandboxes_max")).collect::<Vec<_>>().join("\n");
    let small = small.replace("[capacity]", "[capacity]\nsandboxes_max = 4");
    assert!(small.contains("sandboxes_max = 4"), "{text}");
    std::fs::write(&config, small).unwrap();
    world.cluster.kill(US).unwrap();
    world.cluster.restart(US).unwrap();
    world.eventually(TIMEOUT, || {
        let request = world.http.get(format!("{}/health/ready", world.cluster.api(US)));
        let ready = world
            .block_on(async { request.send().await.is_ok_and(|response| response.status().is_success()) });
        (ready, ready)
    });
    let pool = create_pool(world, 4, "us");

    let stuck = world.eventually(FILL_TIMEOUT, || {
        let found = pools(world, US).into_iter().find(|found| found["id"] == pool).expect("the pool exists");
        (found["currentSize"] == 3 && found["errorReason"].is_string(), found)
    });
    let reason = stuck["errorReason"].as_str().expect("a reason");
    assert!(reason.contains("is reserved") && reason.contains("is at its limit"), "{reason}");
    // These requests do not match the pool. The first uses the free capacity, and the others evict pool
    // members.
    let created: Vec<TestSandbox<'_>> =
        (0..4).map(|n| world.create_with(n % 3, json!({ "target": "us", "memory": 2 }))).collect();
    assert!(created.iter().all(|sandbox| sandbox.owner == US));
    world.api(0, Method::POST, "/sandbox", Some(json!({ "target": "us", "memory": 2 }))).expect(503);
    drop(created);
    world.api(0, Method::DELETE, &format!("/warm-pools/{pool}"), None).expect(204);
}

fn drains(world: &World, pool: &str) {
    wait_for_size(world, pool, 3);
    let claimed = claim(world, 1, pool, "kept");
    let path = format!("/warm-pools/{pool}");
    let smaller = world.api(2, Method::PATCH, &path, Some(json!({ "pool": 0 }))).expect(200).json();
    assert_eq!(smaller["pool"], 0);
    wait_for_size(world, pool, 0);
    world.api(0, Method::PATCH, &path, Some(json!({ "pool": 2 }))).expect(200);
    wait_for_size(world, pool, 2);

    world.api(0, Method::DELETE, &path, None).expect(204);

    for node in EU {
        assert_eq!(pools(world, node), Vec::<Value>::new());
    }
    world.api(1, Method::DELETE, &path, None).expect(404);
    world.api(1, Method::PATCH, &path, Some(json!({ "pool": 2 }))).expect(404);
    assert_claim_applied(world, &claimed);
    // Only the claimed sandbox remains.
    world.eventually(TIMEOUT, || {
        let cluster = world.get(0, "/cluster").expect(200).json();
        let count: u64 = EU.iter().map(|node| sandboxes_on(&cluster, &world.cluster.node(*node).id)).sum();
        (count == 1, count)
    });
    let start = Instant::now();
    let cold = world.create_with(0, json!({}));
    assert!(start.elapsed() < Duration::from_secs(30));
    assert_eq!(world.exec(1, &cold, "whoami"), (0, "daytona\n".into()));
}

fn sandboxes_on(cluster: &Value, node_id: &str) -> u64 {
    let nodes = cluster["nodes"].as_array().expect("nodes");
    let node = nodes.iter().find(|node| node["id"] == node_id).expect("the node is a member");
    node["sandboxes"].as_u64().expect("a number")
}
