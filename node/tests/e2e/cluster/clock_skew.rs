//! Moves the wall clocks of individual node processes, on a dedicated three-node cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::json;

use crate::catch_panic;
use crate::harness::world::{TestSandbox, World};

const ATOLL: &str = env!("CARGO_BIN_EXE_atoll");
const TIMEOUT: Duration = Duration::from_secs(100);
/// Longer than two checks of the idle timers.
const OBSERVATION: Duration = Duration::from_secs(7);

/// A preloaded library that adds the size of the file `$CLOCK_OFFSET`, in seconds, to its process's wall clock.
const CLOCK_LIBRARY: &str = r#"
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    struct stat offset;
    int result = syscall(SYS_clock_gettime, clock, time);
    const char *path = clock == CLOCK_REALTIME ? getenv("CLOCK_OFFSET") : NULL;
    if (path && stat(path, &offset) == 0) time->tv_sec += offset.st_size;
    return result;
}
"#;

pub fn tests() -> Vec<Trial> {
    vec![Suite::Faults.test("clock_skew::clocks_that_jump_ahead_stop_and_delete_nothing_early", || {
        let cluster = DevCluster::start(Path::new(ATOLL), Runtime::Embedded, 3, "eu");
        let world = World::new(cluster.map_err(|error| format!("{error:#}"))?);
        catch_panic(|| jump_ahead(&world)).inspect_err(|_| eprintln!("{}", world.cluster.logs()))
    })]
}

fn jump_ahead(world: &World) {
    let dir = tempfile::tempdir().unwrap();
    restart_with_clock_library(world, dir.path());
    let set_offset =
        |node: usize, seconds| fs::write(dir.path().join(node.to_string()), vec![0; seconds]).unwrap();
    let state =
        |sandbox: &TestSandbox<'_>| world.get(0, &format!("/sandbox/{}", sandbox.id)).json()["state"].take();
    let idle = world.create_with(0, json!({ "autoStopInterval": 15 }));
    let limited = world.create_with(0, json!({ "autoStopInterval": 0, "ttlMinutes": 15 }));
    let stopped = world.create_with(0, json!({ "autoDeleteInterval": 15 }));
    world.api(0, Method::POST, &format!("/sandbox/{}/stop", stopped.id), None).expect(200);
    world.eventually(TIMEOUT, || (state(&stopped) == "stopped", ()));
    let assert_unchanged = || {
        std::thread::sleep(OBSERVATION);
        assert_eq!([&idle, &limited, &stopped].map(state), ["started", "started", "stopped"]);
    };

    set_offset(idle.owner, 3_600);
    world.eventually(TIMEOUT, || (metric(world, idle.owner, "atoll_timers_suspended") == Some(1.0), ()));
    let offset = metric(world, idle.owner, "atoll_clock_offset_seconds").unwrap();
    assert!((3_590.0..3_610.0).contains(&offset), "{offset}");
    assert_eq!(metric(world, world.non_owner(&idle), "atoll_timers_suspended"), Some(0.0));
    assert_unchanged();

    // The clocks agree again, so only their steps show that no hour has passed.
    (0..3).for_each(|node| set_offset(node, 3_600));
    wait_until_timers_run(world);
    let short_lived = world.create_with(0, json!({ "autoStopInterval": 0, "ttlMinutes": 1 }));
    assert_unchanged();
    world.eventually(TIMEOUT, || {
        let status = world.get(0, &format!("/sandbox/{}", short_lived.id)).status;
        (status == 404, status)
    });
}

fn restart_with_clock_library(world: &World, dir: &Path) {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(dir.join("clock.c"), CLOCK_LIBRARY).unwrap();
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", "-o", "clock.so", "clock.c"]).current_dir(dir).status();
    assert!(compiled.unwrap().success());
    for node in 0..3 {
        let (wrapper, dir) = (dir.join(format!("atoll-{node}")), dir.display());
        let script =
            format!("#!/bin/sh\nLD_PRELOAD={dir}/clock.so CLOCK_OFFSET={dir}/{node} exec {ATOLL} \"$@\"\n");
        fs::write(&wrapper, script).unwrap();
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
        world.cluster.stop(node).unwrap();
        world.cluster.restart_as(node, &wrapper).unwrap();
        wait_until_timers_run(world);
    }
}

fn wait_until_timers_run(world: &World) {
    world.eventually(TIMEOUT, || {
        let suspended = [0, 1, 2].map(|node| metric(world, node, "atoll_timers_suspended"));
        (suspended == [Some(0.0); 3], suspended)
    });
}

fn metric(world: &World, node: usize, name: &str) -> Option<f64> {
    let request = world.http.get(format!("{}/metrics", world.cluster.node(node).http));
    let response = world.try_send(request.bearer_auth(&world.cluster.ready.api_key)).ok()?;
    response.body.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}
