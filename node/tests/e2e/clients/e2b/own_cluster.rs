//! E2B tests that need a simulated internet host, delete shared snapshots or kill a node, and therefore cannot share a cluster.

use std::path::Path;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime, signal};
use atoll_wait::TIMEOUT;
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use super::{call, run_client, run_client_with, run_feature};
use crate::auth::organizations::Tenant;
use crate::catch_panic;
use crate::harness::internet::{self, Internet};
use crate::harness::world::{EU, World};

/// The only node in the EU.
const OWNER: usize = 0;
const INTERNET_TESTS: &[internet::TestCase] =
    &[("e2b_network_rules_are_enforced", network_rules), ("e2b_sdk_header_rules_on_gvisor", header_rules)];

pub fn tests() -> Vec<Trial> {
    let mut tests = internet::tests(Suite::E2b, INTERNET_TESTS);
    tests.push(Suite::E2b.test("interrupted_create_leaves_one_sandbox", || catch_panic(interrupted_create)));
    tests.push(Suite::E2b.test("file_metadata_and_host_mask_survive_failover", || catch_panic(failover)));
    tests.push(Suite::E2b.test("snapshot_add_provides_a_template", || catch_panic(snapshot_add)));
    tests.push(Suite::E2b.test("e2b_templates", || catch_panic(templates)));
    tests.push(Suite::E2b.test("derived_template_outlives_its_region", || catch_panic(mirrored_template)));
    tests.push(Suite::E2b.test("e2b_sdk_node_loss_on_gvisor", || catch_panic(outage)));
    tests.push(Suite::E2b.test("e2b_sdk_failover_on_gvisor", || catch_panic(stream_failover)));
    tests
}

fn start() -> World {
    let cluster = DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), Runtime::Embedded, 2, "eu,us");
    World::new(cluster.unwrap_or_else(|error| panic!("{error:#}")))
}

/// Starts a cluster like one whose machines have only the default snapshot.
fn start_without_templates() -> World {
    let world = start();
    for snapshot in ["atoll-e2b", "atoll-e2b-interpreter"] {
        let status = world.api(OWNER, Method::DELETE, &format!("/snapshots/{snapshot}"), None).status;
        assert!([200, 404].contains(&status), "{status}");
    }
    world
}

fn templates() {
    run_client(&start_without_templates(), "ATOLL_E2B_PYTHON", "templates.py", "templates");
}

fn mirrored_template() {
    let (world, us) = (start_without_templates(), 1);
    let create = |node: usize| {
        let request = world.http.post(format!("{}/e2b/v2/sandboxes", world.cluster.node(node).http));
        let request = request.header("x-api-key", &world.cluster.ready.api_key);
        world.send(request.json(&json!({ "templateID": "base" }))).expect(201).json()
    };
    let path = format!("/v2/sandboxes/{}", create(us)["sandboxID"].as_str().unwrap());
    let build = world.get(us, &path).expect(200).json()["image_build_id"].clone();
    let path = format!("/snapshots/{}?locate=true", build.as_str().unwrap());
    world.eventually(TIMEOUT, || {
        let snapshot = world.get(OWNER, &path).expect(200).json();
        (snapshot["storedIn"] == json!(["eu", "us"]), snapshot)
    });

    world.cluster.kill(us).unwrap();

    create(OWNER);
}

fn snapshot_add() {
    let world = start_without_templates();
    let id = world.atoll(&["snapshot", "add", "e2b"]).unwrap();
    assert_eq!(world.atoll(&["snapshot", "add", "e2b"]).unwrap(), id);

    let key = &world.cluster.ready.api_key;
    let created =
        call(&world, key, Method::POST, "/v2/sandboxes", json!({ "templateID": "base" })).expect(201);
    let path = format!("/sandbox/{}", created.json()["sandboxID"].as_str().unwrap());
    let sandbox = world.get(OWNER, &path).json();
    assert_eq!([&sandbox["snapshot"], &sandbox["user"]], ["atoll-e2b", "user"]);
}

fn network_rules(internet: &Internet) {
    internet.use_as_nameserver();
    run_client(&start(), "ATOLL_E2B_PYTHON", "network.py", "network");
}

/// `regions` names the region of each node.
fn start_on_gvisor(regions: &str, variables: &[(&str, String)]) -> World {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let cluster =
        DevCluster::start_with(atoll, Runtime::Gvisor, regions.split(',').count(), regions, variables);
    World::new(cluster.unwrap_or_else(|error| panic!("{error:#}")))
}

fn header_rules(internet: &Internet) {
    internet.use_as_nameserver();
    let authorities = [("SSL_CERT_FILE", internet.path("authorities.pem").display().to_string())];
    let world = start_on_gvisor("eu,us", &authorities);
    let log = [("REQUEST_LOG", internet.path("seen").display().to_string())];
    run_client_with(&world, "ATOLL_E2B_PYTHON", "header_rules.py", "headers", &log);
}

fn outage() {
    run_feature(&start_on_gvisor("eu,us", &[]), "outage");
}

fn stream_failover() {
    run_feature(&start_on_gvisor("eu,eu,eu,us", &[]), "failover");
}

/// A stopped process, which continues on drop.
struct Frozen(u32);

impl Frozen {
    fn new(pid: u32) -> Frozen {
        signal(pid, "STOP").unwrap();
        Frozen(pid)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = signal(self.0, "CONT");
    }
}

/// The owner dies after it has committed a create and before it responds, so the US node does not know the outcome.
fn interrupted_create() {
    let world = start();
    let tenant = Tenant::new(&world, "retries");
    let body = json!({ "templateID": world.cluster.ready.default_snapshot });
    let create = || call(&world, &tenant.key, Method::POST, "/v2/sandboxes", body.clone());
    let wait_for_sandboxes = || {
        world.eventually(TIMEOUT, || {
            let page = call(&world, &tenant.key, Method::GET, "/v2/sandboxes", Value::Null).json();
            let ids: Vec<Value> =
                page.as_array().into_iter().flatten().map(|sandbox| sandbox["sandboxID"].clone()).collect();
            (!ids.is_empty(), ids)
        })
    };

    let (committed, response) = std::thread::scope(|scope| {
        // The sandbox cannot start without the runner, which holds back the response.
        let runner = Frozen::new(world.cluster.runner_pid(OWNER).unwrap());
        let request = scope.spawn(create);
        let committed = wait_for_sandboxes();
        assert!(!request.is_finished(), "the create returned before it could be interrupted");
        world.cluster.kill(OWNER).unwrap();
        drop(runner);
        world.cluster.restart(OWNER).unwrap();
        (committed, request.join().unwrap())
    });

    if response.status == 201 {
        assert_eq!(response.json()["sandboxID"], committed[0]);
    } else {
        // A slow restart outlasts the US node's retries. Clients must not retry in its place.
        let error = response.expect(500).body;
        assert!(error.contains("if a sandbox was created"), "{error}");
    }
    assert_eq!(wait_for_sandboxes(), committed[..1]);
}

const ECHO_HOST: &str = r#"
from wsgiref.simple_server import make_server
make_server("", 8000, lambda request, start: start("200 OK", []) and [request["HTTP_HOST"].encode()]).serve_forever()
"#;

fn failover() {
    let cluster =
        DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), Runtime::Embedded, EU.len(), "eu");
    let world = World::new(cluster.unwrap_or_else(|error| panic!("{error:#}")));
    let (ready, value) = (&world.cluster.ready, "v".repeat(4000));
    let body = json!({ "templateID": ready.default_snapshot, "network": { "maskRequestHost": "example.org:${PORT}" } });
    let created = call(&world, &ready.api_key, Method::POST, "/v2/sandboxes", body).expect(201).json();
    let [id, token] = ["sandboxID", "envdAccessToken"].map(|name| created[name].as_str().unwrap());
    let owner = world.get(0, &format!("/sandbox/{id}")).expect(200).json()["runnerId"].clone();
    let (owner, _) = world.cluster.node_by_id(owner.as_str().unwrap()).unwrap();
    let survivor = (owner + 1) % EU.len();
    let envd = |path: &str| {
        world.preview(survivor, &format!("49983-{id}"), Method::POST, path).header("x-access-token", token)
    };
    world.send(envd("/files?path=/tmp/echo.py").header("x-metadata-key", &value).body(ECHO_HOST)).expect(200);
    // A pause saves the files on another node.
    for action in ["pause", "connect"] {
        let response =
            call(&world, &ready.api_key, Method::POST, &format!("/sandboxes/{id}/{action}"), json!({}));
        assert!(response.status < 300, "{}", response.body);
    }

    world.cluster.kill(owner).unwrap();

    let moved = world.eventually(TIMEOUT, || {
        let sandbox = world.get(survivor, &format!("/sandbox/{id}")).json();
        (sandbox["state"] == "started" && sandbox["runnerId"] != world.cluster.node(owner).id, sandbox)
    });
    let stat = envd("/filesystem.Filesystem/Stat").json(&json!({ "path": "/tmp/echo.py" }));
    assert_eq!(world.send(stat).expect(200).json()["entry"]["metadata"], json!({ "key": value }));
    let sandbox = world.track(&moved);
    world.exec(survivor, &sandbox, "python3 /tmp/echo.py >/dev/null 2>&1 &");
    world.eventually(TIMEOUT, || {
        let host = world.send(world.preview(survivor, &format!("8000-{id}"), Method::GET, "/")).body;
        (host == "example.org:8000", host)
    });
}
