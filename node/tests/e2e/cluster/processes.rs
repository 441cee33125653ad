//! Tests the privileges of the node and runner processes, and that sandboxes survive a crash of either.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use atoll_testkit::dev::{DevCluster, process_has_exited};
use atoll_testkit::host_sandboxes;
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::World;

pub const TESTS: &[TestCase] = &[
    ("node_runs_without_privileges", node_is_unprivileged),
    ("runner_locks_the_program_in_memory", program_is_locked),
    ("runner_socket_rejects_other_users", other_users),
    ("a_killed_dev_leaves_nothing_behind", killed_dev),
    ("dev_cleans_up_when_its_runner_is_not_listening", stale_runner_socket),
    ("a_command_outlives_its_client_and_its_node", outliving_command),
];
/// These tests run alone, because killing a runner affects all sandboxes of its node.
pub const EXCLUSIVE_TESTS: &[TestCase] = &[("sandboxes_survive_a_runner_crash", killed_runner)];

/// Shorter than the time that a node waits for an unavailable runner.
const MAX_LATENCY: Duration = Duration::from_secs(4);

/// Parses `/proc/<pid>/status` into a map.
fn status(pid: u32) -> BTreeMap<String, String> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process exists");
    let line = |line: &str| {
        let (name, value) = line.split_once(':')?;
        Some((name.to_owned(), value.trim().to_owned()))
    };
    text.lines().filter_map(line).collect()
}

fn node_is_unprivileged(world: &World) {
    for index in 0..world.cluster.ready.nodes.len() {
        let node = status(world.cluster.pid(index));
        let uids: Vec<&str> = node["Uid"].split_whitespace().collect();
        assert!(uids.iter().all(|uid| *uid == uids[0] && *uid != "0"), "{uids:?}");
        assert_eq!(node["Groups"], "");
        for set in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
            assert_eq!(u64::from_str_radix(&node[set], 16), Ok(0), "{set}");
        }
        assert_eq!(node["NoNewPrivs"], "1");
        // Only the runner is root.
        let runner = status(world.cluster.runner_pid(index).unwrap());
        assert_eq!(runner["Uid"].split_whitespace().next(), Some("0"));
        assert!(runner["Name"].contains("atoll") && node["Name"].contains("atoll"));
    }
}

fn program_is_locked(world: &World) {
    let pids = [world.cluster.pid(0), world.cluster.runner_pid(0).unwrap()];
    let inodes = pids.map(|pid| std::fs::metadata(format!("/proc/{pid}/exe")).unwrap().ino());
    let [node, runner] = pids.map(status);
    let kib = |value: &str| value.trim_end_matches(" kB").parse::<u64>().unwrap();

    assert_eq!(inodes[0], inodes[1], "the node must run the file that the runner has locked");
    assert!(kib(&runner["VmLck"]) >= kib(&node["VmExe"]) + kib(&node["VmLib"]), "{}", runner["VmLck"]);
    assert_eq!(kib(&status(world.cluster.runner_pid(1).unwrap())["VmLck"]), 0, "one lock is enough");
}

fn other_users(world: &World) {
    let socket = world.cluster.runner_socket(0);
    // Change the UID on a temporary thread, so that the rest of the process is unaffected.
    let connected = std::thread::spawn(move || {
        let nobody = rustix::process::Uid::from_raw(65_534);
        rustix::thread::set_thread_res_uid(nobody, nobody, nobody).unwrap();
        UnixStream::connect(socket).map(drop)
    });

    let rejected = connected.join().unwrap().unwrap_err();
    assert_eq!(rejected.kind(), ErrorKind::PermissionDenied);
}

fn killed_runner(world: &World) {
    let sandbox = world.create(0);
    let other = world.non_owner(&sandbox);
    let start_time =
        |process: &str| world.exec(other, &sandbox, &format!("cut -d' ' -f22 /proc/{process}/stat")).1;
    let before = start_time("1");
    world.serve(&sandbox, 7000, "python3 -m http.server 7000");

    world.cluster.kill_runner(sandbox.owner).unwrap();
    let requested_at = Instant::now();
    let state = world.get(other, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
    assert_eq!(state["state"], "started");
    assert!(requested_at.elapsed() < MAX_LATENCY, "the request must not wait for the runner");
    world.cluster.restart_runner(sandbox.owner).unwrap();
    world.eventually(TIMEOUT, || {
        let connected = UnixStream::connect(world.cluster.runner_socket(sandbox.owner));
        (connected.is_ok(), connected.err())
    });

    let reconnected_at = Instant::now();
    assert_eq!(world.exec(other, &sandbox, "echo still"), (0, "still\n".into()));
    assert!(
        reconnected_at.elapsed() < MAX_LATENCY,
        "exec took {:?} after the runner restarted",
        reconnected_at.elapsed()
    );
    assert_eq!(start_time("1"), before, "PID 1 must not have restarted");
    let served = world.exec(other, &sandbox, "curl -sf http://127.0.0.1:7000/ >/dev/null && echo served");
    assert_eq!(served, (0, "served\n".into()), "background processes must keep running");
    // The new runner monitors the sandbox and detects its exit.
    world.api(other, Method::POST, &format!("/sandbox/{}/stop", sandbox.id), None).expect(200);
    world.eventually(TIMEOUT, || {
        let state = world.get(other, &format!("/sandbox/{}", sandbox.id)).json()["state"].clone();
        (state == "stopped", state)
    });
}

/// Creates the first sandbox of a dedicated cluster and waits for it to start. Docker may have to reload the
/// image, because other clusters remove theirs on exit, and a create returns after 30 s in any state.
fn create_first_sandbox(world: &World, cluster: &DevCluster) -> Value {
    let send = |request: reqwest::RequestBuilder| {
        world.send(request.bearer_auth(&cluster.ready.api_key)).expect(200).json()
    };
    let sandboxes = format!("{}/sandbox", cluster.api(0));
    let created = send(world.http.post(&sandboxes).json(&json!({})));
    world.eventually(Duration::from_secs(240), || {
        let info = send(world.http.get(format!("{sandboxes}/{}", created["id"].as_str().expect("an id"))));
        assert_ne!(info["state"], "error", "{info}");
        (info["state"] == "started", info)
    })
}

fn killed_dev(world: &World) {
    let mut cluster =
        DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), world.cluster.runtime, 1, "local")
            .expect("the cluster starts");
    let id = create_first_sandbox(world, &cluster)["id"].as_str().expect("an id").to_owned();
    let run = host_sandboxes::current_run(&cluster, &id).expect("the sandbox is running");

    let pids = cluster.kill_dev().unwrap();

    world.eventually(TIMEOUT, || {
        let alive: Vec<u32> = pids.iter().copied().filter(|pid| !process_has_exited(*pid)).collect();
        (alive.is_empty(), alive)
    });
    assert!(process_has_exited(run.pid as u32), "the sandbox's PID 1 is still running");
    assert!(!host_sandboxes::exists(&cluster, &id).unwrap());
}

fn stale_runner_socket(world: &World) {
    let mut cluster =
        DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), world.cluster.runtime, 1, "local")
            .expect("the cluster starts");
    let id = create_first_sandbox(world, &cluster)["id"].as_str().expect("an id").to_owned();
    let run = host_sandboxes::current_run(&cluster, &id).expect("the sandbox is running");
    // Until a restarted runner listens, the socket of its killed predecessor refuses connections.
    std::fs::remove_file(cluster.runner_socket(0)).unwrap();
    drop(UnixListener::bind(cluster.runner_socket(0)).unwrap());

    cluster.stop_dev().unwrap();

    assert!(process_has_exited(run.pid as u32), "the sandbox's PID 1 is still running");
    assert!(!host_sandboxes::exists(&cluster, &id).unwrap());
}

/// Uses a separate cluster, so that killing a node does not affect other tests.
fn outliving_command(world: &World) {
    let cluster =
        DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), world.cluster.runtime, 3, "local")
            .expect("the cluster starts");
    let key = &cluster.ready.api_key;
    let post = |url: String, body: Value| world.send(world.http.post(url).bearer_auth(key).json(&body));
    let created = create_first_sandbox(world, &cluster);
    let (owner, _) = cluster
        .node_by_id(created["runnerId"].as_str().expect("an owner"))
        .expect("the owner is in the cluster");
    let other = (owner + 1) % 3;
    let session = |node: usize| {
        let sandbox = created["id"].as_str().expect("an id");
        format!("{}/toolbox/{sandbox}/process/session", cluster.node(node).http)
    };
    post(session(owner), json!({ "sessionId": "s" })).expect(201);
    let command = "for i in $(seq 60); do echo $i; sleep 0.05; done; exit 7";
    let started = post(format!("{}/s/exec", session(owner)), json!({ "command": command, "runAsync": true }));
    let id = started.expect(202).json()["cmdId"].as_str().expect("an id").to_owned();

    cluster.kill(owner).unwrap();
    std::thread::sleep(Duration::from_secs(1));
    cluster.restart(owner).unwrap();

    let command_url = format!("{}/s/command/{id}", session(other));
    let get = |url: &str| world.send(world.http.get(url).bearer_auth(key));
    world.eventually(TIMEOUT, || {
        let info = get(&command_url);
        (info.status == 200 && info.json()["exitCode"] == 7, info.body)
    });
    let logs = get(&format!("{command_url}/logs")).expect(200);
    let expected: String = (1..=60).map(|number| format!("{number}\n")).collect();
    assert_eq!(logs.body, expected, "the log must include output from while the node was down");

    // The node serves its peers before it opens its own ports.
    world.eventually(TIMEOUT, || {
        let health = world.try_send(world.http.get(format!("{}/health", cluster.api(owner))));
        let status = health.ok().map(|response| response.status);
        (status == Some(200), status)
    });
    // A node that stops cleanly also finishes a request that another node has relayed.
    let execute = |node: usize, command: &str| {
        post(session(node).replace("/session", "/execute"), json!({ "command": command })).expect(200).json()
    };
    std::thread::scope(|scope| {
        let relayed = scope.spawn(|| execute(other, "touch /tmp/started; sleep 1; echo finished"));
        execute(owner, "until [ -e /tmp/started ]; do sleep 0.02; done");
        cluster.stop(owner).unwrap();
        assert_eq!(relayed.join().unwrap()["result"], "finished\n");
    });
}
