//! E2B tests that need a simulated internet host or kill a node, and therefore cannot share a cluster.

use std::path::Path;
use std::time::Duration;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime, signal};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use super::{call, run_client};
use crate::auth::organizations::Tenant;
use crate::catch_panic;
use crate::harness::internet::{self, Internet};
use crate::harness::world::World;

/// The only node in the EU.
const OWNER: usize = 0;
const TIMEOUT: Duration = Duration::from_secs(60);
const INTERNET_TESTS: &[internet::TestCase] = &[("e2b_network_rules_are_enforced", network_rules)];

pub fn tests() -> Vec<Trial> {
    let mut tests = internet::tests(Suite::E2b, INTERNET_TESTS);
    tests.push(Suite::E2b.test("interrupted_create_leaves_one_sandbox", || catch_panic(interrupted_create)));
    tests
}

fn start() -> World {
    let cluster = DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), Runtime::Embedded, 2, "eu,us");
    World::new(cluster.unwrap_or_else(|error| panic!("{error:#}")))
}

fn network_rules(internet: &Internet) {
    internet.use_as_nameserver();
    run_client(&start(), "ATOLL_E2B_PYTHON", "network.py", "network");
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
