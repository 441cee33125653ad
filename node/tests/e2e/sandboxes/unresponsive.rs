//! Tests that a hung daemon is reported and its sandbox stays manageable, and that a busy daemon is not reported.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime, signal};
use libtest_mimic::Trial;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use crate::catch_panic;
use crate::harness::world::{TestResponse, TestSandbox, World};
use crate::network::data_path::Ssh;

/// The documented time within which a hung daemon is reported.
const DETECTION: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(60);
const HINT: &str = "restart the sandbox";

pub fn tests() -> Vec<Trial> {
    let test = |name: &str, runtime: Runtime, body: fn(&World)| {
        Suite::Faults.test(name, move || {
            let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
            let cluster = DevCluster::start(atoll, runtime, 2, "eu").map_err(|error| format!("{error:#}"))?;
            let world = World::new(cluster);
            catch_panic(|| body(&world)).inspect_err(|_| eprintln!("{}", world.cluster.logs()))
        })
    };
    vec![
        test(
            "unresponsive::a_hung_daemon_is_reported_and_its_sandbox_stays_manageable",
            Runtime::Embedded,
            hung,
        ),
        test("unresponsive::busy_and_throttled_sandboxes_are_not_reported", Runtime::Embedded, busy),
        test(
            "unresponsive::a_hung_gvisor_is_reported_and_its_sandbox_stays_manageable",
            Runtime::Gvisor,
            hung,
        ),
        test("unresponsive::a_strict_pause_leaves_a_hung_sandbox_running", Runtime::Gvisor, strict_pause),
        test("unresponsive::commands_wait_for_a_throttled_gvisor", Runtime::Gvisor, busy),
    ]
}

/// Returns the host's ID of the sandbox's first process: its daemon, or `runsc` on gVisor.
fn first_pid(world: &World, sandbox: &TestSandbox<'_>) -> u32 {
    let dirs = fs::read_dir(world.cluster.runner_dir(sandbox.owner).join("embedded/sandboxes")).unwrap();
    let dir = dirs.flatten().find(|dir| dir.file_name().to_string_lossy().contains(&sandbox.id)).unwrap();
    let record: Value = serde_json::from_slice(&fs::read(dir.path().join("record.json")).unwrap()).unwrap();
    u32::try_from(record["run"]["pid"].as_u64().unwrap()).unwrap()
}

/// Signals the daemon. On gVisor, it signals the children of `runsc`, which include the kernel that runs the daemon.
fn signal_daemon(world: &World, sandbox: &TestSandbox<'_>, name: &str) {
    let pid = first_pid(world, sandbox);
    if world.cluster.runtime != Runtime::Gvisor {
        return signal(pid, name).unwrap();
    }
    for thread in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        for child in fs::read_to_string(thread.unwrap().path().join("children")).unwrap().split_whitespace() {
            signal(child.parse().unwrap(), name).unwrap();
        }
    }
}

fn other_node(sandbox: &TestSandbox<'_>) -> usize {
    1 - sandbox.owner
}

fn info(world: &World, sandbox: &TestSandbox<'_>) -> Value {
    world.get(other_node(sandbox), &format!("/sandbox/{}", sandbox.id)).expect(200).json()
}

fn is_reported(world: &World, sandbox: &TestSandbox<'_>) -> bool {
    info(world, sandbox)["unresponsive"] == true
}

/// Returns the sum of the metric over both nodes.
fn metric(world: &World) -> f64 {
    let of_node = |node: usize| {
        let request = world.http.get(format!("{}/metrics", world.cluster.node(node).http));
        let text = world.send(request.bearer_auth(&world.cluster.ready.api_key)).expect(200).body;
        let value = text.lines().find_map(|line| line.strip_prefix("atoll_sandboxes_unresponsive "));
        value.unwrap().parse::<f64>().unwrap()
    };
    of_node(0) + of_node(1)
}

fn post(world: &World, sandbox: &TestSandbox<'_>, action: &str, body: Value) -> TestResponse {
    world.api(other_node(sandbox), Method::POST, &format!("/sandbox/{}/{action}", sandbox.id), Some(body))
}

fn execute(world: &World, node: usize, sandbox: &TestSandbox<'_>, command: &str) -> RequestBuilder {
    let body = json!({ "command": command, "timeout": 300 });
    world.toolbox(node, sandbox, Method::POST, "/process/execute").json(&body)
}

#[track_caller]
fn assert_refused(response: TestResponse) {
    assert!(response.status == 503 && response.body.contains(HINT), "{}: {}", response.status, response.body);
}

/// Makes one request to a sandbox whose daemon is hung, and checks its error.
type Client = fn(&World, &TestSandbox<'_>);

const CLIENTS: [Client; 6] = [
    |world, sandbox| assert_refused(world.send(execute(world, sandbox.owner, sandbox, "true"))),
    |world, sandbox| {
        let response = world.send(execute(world, other_node(sandbox), sandbox, "true"));
        assert_eq!(response.json()["code"], "SANDBOX_UNRESPONSIVE", "{}", response.body);
        assert_refused(response);
    },
    |world, sandbox| assert_refused(world.send(envd(world, sandbox.owner, sandbox))),
    |world, sandbox| assert_refused(world.send(envd(world, other_node(sandbox), sandbox))),
    |world, sandbox| {
        let output = Ssh::new(world, sandbox, other_node(sandbox)).run(&["true"]);
        assert!(String::from_utf8_lossy(&output.stderr).contains(HINT), "{output:?}");
    },
    |world, sandbox| {
        let path = format!("/sandbox/{}/services", sandbox.id);
        assert_refused(world.api(other_node(sandbox), Method::GET, &path, None));
    },
];

/// Returns a request to E2B's envd API at a preview host, which takes the edge's fast path.
fn envd(world: &World, node: usize, sandbox: &TestSandbox<'_>) -> RequestBuilder {
    let url = format!("{}/e2b/v2/sandboxes/{}/connect", world.cluster.node(node).http, sandbox.id);
    let connect = world.http.post(url).header("x-api-key", &world.cluster.ready.api_key);
    let connected = world.send(connect.json(&json!({ "timeout": 3600 }))).expect(200).json();
    let request = world.preview(node, &format!("49983-{}", sandbox.id), Method::GET, "/envs");
    request.header("x-access-token", connected["envdAccessToken"].as_str().unwrap())
}

fn hung(world: &World) {
    let sandboxes = CLIENTS.map(|_| world.create_and_wait(0, json!({})));
    let idle = world.create(0);
    for sandbox in sandboxes.iter().chain([&idle]) {
        assert_eq!(world.exec(0, sandbox, "echo kept > ~/file").0, 0);
        signal_daemon(world, sandbox, "STOP");
    }

    // Each client has its own sandbox, which shows that each one alone leads to the detection.
    thread::scope(|scope| {
        for (client, sandbox) in CLIENTS.into_iter().zip(&sandboxes) {
            scope.spawn(move || {
                let started = Instant::now();
                client(world, sandbox);
                let remaining = DETECTION.checked_sub(started.elapsed()).expect("the request fails in time");
                world.eventually(remaining, || (is_reported(world, sandbox), ()));
            });
        }
    });
    assert_eq!(metric(world), 6.0);
    assert!(!is_reported(world, &idle), "an idle sandbox is not probed");
    let [recovered, restarted, deleted, rolled_back, moved, paused] = &sandboxes;
    let v1 = info(world, recovered);
    assert!(v1["state"] == "started" && v1["errorReason"].as_str().unwrap().contains(HINT), "{v1}");
    let v2 = world.get(0, &format!("/v2/sandboxes/{}", recovered.id)).expect(200).json();
    assert_eq!((&v2["unresponsive"], &v2["error"]), (&json!(true), &v1["errorReason"]), "{v2}");
    assert!(world.atoll(&["sandbox", "info", &recovered.id]).unwrap().contains(HINT));
    for client in CLIENTS {
        let started = Instant::now();
        client(world, recovered);
        assert!(started.elapsed() < Duration::from_secs(10), "later requests do not wait for a probe");
    }

    let assert_healthy = |sandbox: &TestSandbox<'_>| {
        world.eventually(TIMEOUT, || {
            let info = info(world, sandbox);
            (
                info["state"] == "started" && info["unresponsive"].is_null() && info["errorReason"].is_null(),
                info,
            )
        });
        assert_eq!(world.exec(0, sandbox, "cat ~/file"), (0, "kept\n".to_owned()));
    };
    let restart = |sandbox: &TestSandbox<'_>| {
        let stopped = post(world, sandbox, "stop", json!({})).expect(200).json();
        assert!(stopped["state"] == "stopped" && stopped["unresponsive"].is_null(), "{stopped}");
        post(world, sandbox, "start", json!({})).expect(200);
        assert_healthy(sandbox);
    };
    signal_daemon(world, recovered, "CONT");
    assert_healthy(recovered);
    restart(restarted);
    restart(&idle);
    let path = format!("/sandbox/{}", deleted.id);
    world.api(0, Method::DELETE, &path, None).expect(200);
    world.eventually(TIMEOUT, || (world.get(0, &path).status == 404, ()));
    post(world, rolled_back, "checkpoints", json!({ "name": "hung" })).expect(200);
    assert!(is_reported(world, rolled_back), "a checkpoint does not clear the condition");
    world.atoll(&["checkpoint", "restore", &rolled_back.id, "hung"]).unwrap();
    assert_healthy(rolled_back);
    post(world, paused, "pause", json!({})).expect(200);
    assert!(!is_reported(world, paused));
    restart(paused);
    assert_eq!(metric(world), 1.0);
    world.atoll(&["node", "drain", &world.cluster.node(moved.owner).name]).unwrap();
    assert_healthy(moved);
    assert_eq!(metric(world), 0.0);
}

fn strict_pause(world: &World) {
    let sandbox = world.create_and_wait(0, json!({}));
    let pause = || {
        let node = world.cluster.node(other_node(&sandbox));
        let request = world.http.post(format!("{}/e2b/sandboxes/{}/pause", node.http, sandbox.id));
        let request = request.header("x-api-key", &world.cluster.ready.api_key);
        world.send(request.json(&json!({ "requireHealthyGuest": true })))
    };

    signal_daemon(world, &sandbox, "STOP");
    pause().expect(503);
    assert_eq!(info(world, &sandbox)["state"], "started");

    signal_daemon(world, &sandbox, "CONT");
    world.eventually(TIMEOUT, || {
        let response = pause();
        (response.status == 204, response.body)
    });
    assert_eq!(info(world, &sandbox)["state"], "paused");
}

/// Limits a sandbox to a millisecond of CPU time per second until it is dropped.
struct Throttle(Vec<(PathBuf, String)>);

impl Throttle {
    fn new(pid: u32) -> Throttle {
        let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
        let path_of = |controller: &str| {
            cgroups.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
                controllers.split(',').any(|name| name == controller).then_some(path)
            })
        };
        let limits = match path_of("cpu") {
            Some(path) => vec![
                (format!("cpu{path}/cpu.cfs_quota_us"), "1000"),
                (format!("cpu{path}/cpu.cfs_period_us"), "1000000"),
            ],
            None => vec![(format!(".{}/cpu.max", path_of("").unwrap()), "1000 1000000")],
        };
        let replace = |(file, limit): (String, &str)| {
            let file = Path::new("/sys/fs/cgroup").join(file);
            let before = fs::read_to_string(&file).unwrap();
            fs::write(&file, limit).unwrap();
            (file, before)
        };
        Throttle(limits.into_iter().map(replace).collect())
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        for (file, before) in self.0.iter().rev() {
            let _ = fs::write(file, before);
        }
    }
}

fn busy(world: &World) {
    const DURATION: Duration = Duration::from_secs(40);
    let [sleeping, busy, throttled] = [(); 3].map(|()| world.create_and_wait(0, json!({})));
    let spin =
        |count: u32| format!("for i in $(seq {count}); do timeout 45 sh -c 'while :; do :; done' & done");
    let background = format!("({}) >/dev/null 2>&1", spin(4));
    assert_eq!(world.exec(0, &throttled, &background).0, 0);
    let throttle = Throttle::new(first_pid(world, &throttled));
    // Beside more loops, gVisor would take minutes to start them all.
    let busy_loops = if world.cluster.runtime == Runtime::Gvisor { 16 } else { 100 };
    let commands = [
        (&sleeping, format!("sleep {}; echo done", DURATION.as_secs())),
        (&busy, format!("{}; wait; echo done", spin(busy_loops))),
        (&throttled, "echo done".to_owned()),
    ];

    thread::scope(|scope| {
        for (sandbox, command) in &commands {
            scope.spawn(move || {
                let request = execute(world, other_node(sandbox), sandbox, command).timeout(3 * TIMEOUT);
                assert_eq!(world.send(request).expect(200).json()["result"], "done\n");
            });
        }
        let started = Instant::now();
        while started.elapsed() < DURATION {
            assert_eq!(metric(world), 0.0);
            thread::sleep(Duration::from_secs(1));
        }
        drop(throttle);
    });

    assert!(commands.iter().all(|(sandbox, _)| info(world, sandbox)["errorReason"].is_null()));
}
