//! A failover as the clients of another region see it.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_wait::TIMEOUT;
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::json;

use crate::catch_panic;
use crate::harness::world::{EU, US, World};
use crate::network::data_path::Ssh;

/// A request may fail after waiting for this long, because a loaded machine can exceed the dialer's deadline.
const FULL_WAIT: Duration = Duration::from_secs(14);

pub fn tests() -> Vec<Trial> {
    vec![Suite::Faults.test("requests_through_another_region_wait_for_a_failover", || {
        let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
        let cluster = DevCluster::start(atoll, Runtime::Embedded, 4, "eu,eu,eu,us")
            .map_err(|error| format!("{error:#}"))?;
        let world = World::new(cluster);
        catch_panic(|| requests_wait(&world)).inspect_err(|_| eprintln!("{}", world.cluster.logs()))
    })]
}

fn requests_wait(world: &World) {
    // The region's first node serves the other region's lookups, and is usually the leader too.
    let mut others = Vec::new();
    let sandbox = loop {
        let sandbox = world.create(EU[0]);
        if sandbox.owner == EU[0] {
            break sandbox;
        }
        others.push(sandbox);
        assert!(others.len() < 20, "no sandbox was placed on the first node");
    };
    drop(others);
    let path = format!("/sandbox/{}", sandbox.id);
    let service = json!({ "command": "python3 -m http.server 8000", "port": 8000 });
    world.api(US, Method::PUT, &format!("{path}/services/web"), Some(service)).expect(200);
    world.api(US, Method::POST, &format!("{path}/backup"), Some(json!({}))).expect(200);
    let ssh = Ssh::new(world, &sandbox, US);
    let host = format!("8000-{}", sandbox.id);
    let preview = || {
        let request = world.preview(US, &host, Method::POST, "/").bearer_auth(&world.cluster.ready.api_key);
        // Python's server responds to a POST with 501. A GET would leave a pooled connection to the old owner.
        let response = world.send(request);
        (response.status == 501, response.body)
    };
    let toolbox = || {
        let response = world.send(world.toolbox(US, &sandbox, Method::GET, "/version"));
        (response.status == 200, response.body)
    };
    let shell = || {
        let output = ssh.run(&["true"]);
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    world.eventually(TIMEOUT, preview);

    world.cluster.kill(EU[0]).unwrap();

    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let clients = [
            scope.spawn(|| succeeds_or_waits(world, preview)),
            scope.spawn(|| succeeds_or_waits(world, toolbox)),
            scope.spawn(|| succeeds_or_waits(world, shell)),
        ];
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let response = world.get(EU[1], &path);
                assert!(response.status != 200 || response.json()["state"] != "error", "{}", response.body);
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        let results = clients.map(|client| client.join());
        is_done.store(true, Ordering::Relaxed);
        assert!(results.iter().all(Result::is_ok), "a client has failed");
    });
}

fn succeeds_or_waits(world: &World, request: impl Fn() -> (bool, String)) {
    world.eventually(TIMEOUT, || {
        let started = Instant::now();
        let (succeeded, message) = request();
        assert!(
            succeeded || started.elapsed() >= FULL_WAIT,
            "failed after {:?}: {message}",
            started.elapsed()
        );
        assert!(!message.contains("Is the Sandbox started?"), "{message}");
        (succeeded, message)
    });
}
