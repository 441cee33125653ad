//! Appends and file locks on a volume that several sandboxes mount.

use std::process::Command;

use atoll_api::warning;
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use super::{GVISOR, SHARED_KERNEL, python, request_with_volume, run};
use crate::harness::world::{TestSandbox, US, World};
use crate::storage::disks::post;
use crate::storage::volumes::Volume;

const PROGRAM: &str = include_str!("programs/shared_files.py");
const WARNING: &str = "file locks do not hold";
/// The locks that `probe` cannot take while `hold` runs.
const BLOCKED: &str = "read-file read-0 write-file write-directory write-0 write-10 ";
const BLOCKED_RANGES: &str = "read-0 write-0 write-10 ";

/// Sends a create or a fork through another region. Returns the sandbox, and whether the response had the warning.
fn create<'w>(world: &'w World, path: &str, body: Value) -> (TestSandbox<'w>, bool) {
    let response = world.api(US, Method::POST, path, Some(body)).expect(200);
    let warnings = response.headers.get_all(warning::HEADER);
    let has_warning = warnings.iter().any(|value| value.to_str().unwrap().contains(WARNING));
    (world.track(&response.json()), has_warning)
}

fn two_on_gvisor<'w>(world: &'w World, volume: &str) -> [TestSandbox<'w>; 2] {
    let sandboxes = [GVISOR; 2].map(|level| world.create_with(0, request_with_volume(level, volume)));
    run(world, &sandboxes[0], "cd /data && touch lines lock flock lockf");
    sandboxes
}

#[track_caller]
fn run_program(world: &World, sandbox: &TestSandbox<'_>, arguments: &str) -> String {
    run(world, sandbox, &format!("cd /data && {}", python(PROGRAM, arguments)))
}

fn run_in_both(world: &World, sandboxes: [&TestSandbox<'_>; 2], arguments: &str) {
    std::thread::scope(|scope| {
        for sandbox in sandboxes {
            scope.spawn(move || run_program(world, sandbox, arguments));
        }
    });
}

fn wait_until_unlocked(world: &World, sandbox: &TestSandbox<'_>) {
    world.eventually(TIMEOUT, || {
        let blocked = run_program(world, sandbox, "probe");
        (blocked.is_empty(), blocked)
    });
}

fn check_databases(world: &World, writers: [&TestSandbox<'_>; 2]) {
    for mode in ["delete", "wal"] {
        let sql = |statement: &str| run(world, writers[0], &format!("sqlite3 /data/{mode} '{statement}'"));
        assert_eq!(
            sql(&format!("pragma journal_mode = {mode}; create table t as select 0 as n")).trim(),
            mode
        );
        run_in_both(world, writers, &format!("sqlite 2 {mode}"));
        assert_eq!(sql("pragma integrity_check; select n from t"), "ok\n400\n", "{mode}");
    }
}

pub(super) fn appends(world: &World) {
    let _volume = Volume::new(world, 0, "appends");
    let [first, second] = two_on_gvisor(world, "appends");

    run_in_both(world, [&first, &second], "append 2");

    assert_eq!(run(world, &first, "sort -u /data/lines | grep -cxE '[0-9a-f]{32} [0-9]+'"), "10000\n");

    run_in_both(world, [&first, &second], "create 2");

    assert_eq!(run(world, &first, "cat /data/new-* | wc -c"), "1000\n");
}

pub(super) fn databases(world: &World) {
    let _volume = Volume::new(world, 0, "databases");
    let [first, second] = two_on_gvisor(world, "databases");

    check_databases(world, [&first, &second]);
}

pub(super) fn exclusion(world: &World) {
    let _volume = Volume::new(world, 0, "exclusion");
    let [holder, other] = two_on_gvisor(world, "exclusion");

    run_in_both(world, [&holder, &other], "count 2");
    assert_eq!(run(world, &other, "stat -c %s /data/flock /data/lockf"), "400\n400\n");

    let pid = run_program(world, &holder, "hold");
    assert_eq!(run_program(world, &other, "probe"), BLOCKED);
    assert_eq!(run_program(world, &holder, "probe"), BLOCKED);
    run(world, &holder, &format!("kill -KILL {pid}"));
    wait_until_unlocked(world, &other);

    run_program(world, &holder, "hold");
    drop(holder);
    wait_until_unlocked(world, &other);
}

pub(super) fn pause_and_fork(world: &World) {
    let _volume = Volume::new(world, 0, "paused-holder");
    let [holder, other] = two_on_gvisor(world, "paused-holder");
    let pid = run_program(world, &holder, "hold");
    let reason = "a process holds a file lock on the volume paused-holder";

    let paused = world.pause(0, &holder).body;
    assert!(paused.contains(reason), "{paused}");
    assert_eq!(run_program(world, &other, "probe"), BLOCKED);
    post(world, 0, &holder, "start", json!({})).expect(200);

    let refused = post(world, 0, &holder, "forks", json!({ "count": 1, "memory": true })).json();
    assert!(refused["results"][0]["error"].to_string().contains(reason), "{refused}");
    let (fork, _) = create(world, &format!("/sandbox/{}/fork", holder.id), json!({}));
    assert_eq!(run_program(world, &fork, "probe"), BLOCKED);

    run(world, &holder, &format!("kill -KILL {pid}"));
    wait_until_unlocked(world, &fork);
    let paused = world.pause(0, &holder).json();
    assert!(paused["errorReason"].is_null(), "{paused}");
}

pub(super) fn between_levels(world: &World) {
    let _volume = Volume::new(world, 0, "locks");
    let mount = |level: &str| create(world, "/sandbox", request_with_volume(level, "locks"));
    assert!([SHARED_KERNEL; 2].map(mount).iter().all(|(_, has_warning)| !has_warning));
    let [(gvisor, _), (_, has_warning)] = [GVISOR; 2].map(mount);
    assert!(!has_warning);

    let (shared_kernel, has_warning) = mount(SHARED_KERNEL);
    assert!(has_warning);
    run(world, &gvisor, "touch /data/lines /data/lock");
    check_databases(world, [&gvisor, &shared_kernel]);
    run_in_both(world, [&gvisor, &shared_kernel], "append 2");
    assert_eq!(run(world, &gvisor, "sort -u /data/lines | wc -l"), "10000\n");
    for (holder, other) in [(&gvisor, &shared_kernel), (&shared_kernel, &gvisor)] {
        let pid = run_program(world, holder, "hold");
        assert_eq!(run_program(world, other, "probe"), BLOCKED_RANGES);
        run(world, holder, &format!("kill -KILL {pid}"));
        wait_until_unlocked(world, other);
    }

    assert!(create(world, &format!("/sandbox/{}/fork", gvisor.id), json!({})).1);
    let cli = Command::new(env!("CARGO_BIN_EXE_atoll"))
        .args(["sandbox", "create", "--name", "locks-cli", "--volume", "locks:/data"])
        .args(["--api-url", &world.cluster.api(0), "--api-key", &world.cluster.ready.api_key])
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&cli.stderr);
    assert!(cli.status.success() && stderr.contains(WARNING), "{stderr}");
    world.api(0, Method::DELETE, "/sandbox/locks-cli", None).expect(200);
}
