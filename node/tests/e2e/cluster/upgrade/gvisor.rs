//! Tests that processes on gVisor survive an upgrade from an earlier release, and a later change of `runsc`.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use atoll_testkit::dev::{DevCluster, Runtime};
use reqwest::Method;
use serde_json::{Value, json};

use super::{READY_TIMEOUT, post, replace, replace_with, wait_for_state};
use crate::harness::world::{TestSandbox, World};

/// The releases that have no checkpoints with memory.
pub(super) const UNSUPPORTED_RELEASES: [&str; 2] = ["8a9a4c5", "72d8b7a"];

pub(super) fn memory_survives(released: &OsStr) {
    let own = tempfile::tempdir().unwrap();
    let path = std::env::var("PATH").unwrap();
    install_other_build(&path, own.path());
    let with_own = [("PATH", format!("{}:{path}", own.path().display()))];
    let cluster = DevCluster::start_with(Path::new(released), Runtime::Gvisor, 1, "eu", &with_own);
    let world = &World::new(cluster.expect("the cluster starts"));
    let [paused, running, checkpointed] = [(); 3].map(|()| with_process(world));
    let own_build = build_of(world, &paused);
    pause(world, &paused);
    let checkpoints = format!("/sandbox/{}/checkpoints", checkpointed.id);
    let checkpoint = world.api(0, Method::POST, &checkpoints, Some(json!({ "name": "before" })));
    assert_eq!(checkpoint.expect(200).json()["hasMemory"], true);
    assert_eq!(world.exec(0, &checkpointed, "kill $(cat /dev/shm/pid); rm /dev/shm/pid").0, 0);

    let current = Path::new(env!("CARGO_BIN_EXE_atoll"));
    replace_with(world, 0, current, &with_own);
    let copy = world.cluster.runner_dir(0).join("embedded/gvisor").join(&own_build);
    world.eventually(READY_TIMEOUT, || (copy.is_dir(), &copy));
    // The operator removes their own runsc, in favour of the included one.
    own.close().unwrap();
    replace(world, 0, current);

    wait_for_state(world, 0, &running, "started");
    pause(world, &running);
    for sandbox in [&paused, &running] {
        post(world, 0, sandbox, "start");
    }
    post(world, 0, &checkpointed, "checkpoints/before/restore");
    for sandbox in [&paused, &running, &checkpointed] {
        assert_eq!(wait_for_state(world, 0, sandbox, "started")["errorReason"], Value::Null);
        assert_eq!(world.exec(0, sandbox, "kill -0 $(cat /dev/shm/pid)"), (0, String::new()));
        assert_eq!(build_of(world, sandbox), own_build);
    }
    assert_ne!(build_of(world, &world.create(0)), own_build, "new sandboxes use the included build");
}

/// Copies the `runsc` in the search path to `dir`, and changes its digest.
fn install_other_build(path: &str, dir: &Path) {
    let included = std::env::split_paths(path).find(|dir| dir.join("runsc").is_file());
    let included = included.expect("runsc is on the PATH");
    let files = ["runsc", "gvisor-bin"].map(|name| included.join(name));
    assert!(Command::new("cp").arg("-r").args(files).arg(dir).status().unwrap().success());
    fs::set_permissions(dir, Permissions::from_mode(0o755)).unwrap();
    File::options().append(true).open(dir.join("runsc")).unwrap().write_all(b"own").unwrap();
}

/// Creates a sandbox with a process whose ID is only in memory.
fn with_process(world: &World) -> TestSandbox<'_> {
    let sandbox = world.create(0);
    assert_eq!(world.exec(0, &sandbox, "sleep 1000 >/dev/null 2>&1 & echo $! > /dev/shm/pid").0, 0);
    sandbox
}

fn pause(world: &World, sandbox: &TestSandbox<'_>) {
    post(world, 0, sandbox, "pause");
    let info = wait_for_state(world, 0, sandbox, "paused");
    assert_eq!(record(world, sandbox)["is_suspended"], true, "the memory is not on disk: {info}");
}

fn build_of(world: &World, sandbox: &TestSandbox<'_>) -> String {
    record(world, sandbox)["programs"]["gvisor"].as_str().expect("a release ID").to_owned()
}

/// Returns the runner's record of the sandbox's newest generation.
fn record(world: &World, sandbox: &TestSandbox<'_>) -> Value {
    let dirs = fs::read_dir(world.cluster.runner_dir(0).join("embedded/sandboxes")).unwrap();
    let dirs = dirs.flatten().filter(|dir| dir.file_name().to_string_lossy().contains(&sandbox.id));
    let newest = dirs.map(|dir| dir.path()).max().expect("the sandbox is on this node");
    serde_json::from_slice(&fs::read(newest.join("record.json")).unwrap()).unwrap()
}
