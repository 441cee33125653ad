//! File locks on a volume that several sandboxes mount.

use std::process::Command;

use atoll_api::warning;
use reqwest::Method;
use serde_json::{Value, json};

use super::{GVISOR, SHARED_KERNEL, request_with_volume, run};
use crate::harness::world::{TestSandbox, US, World};
use crate::storage::volumes::Volume;

const WARNING: &str = "file locks do not hold";
const SET_UP: &str =
    "sqlite3 /data/db 'pragma journal_mode = wal; create table if not exists t as select 0 as n'";
const ADD_100: &str =
    "yes 'update t set n = n + 1;' | head -n 100 | sqlite3 -bail -cmd '.timeout 30000' /data/db";

/// Sends a create or a fork through another region. Returns the sandbox, and whether the response had the warning.
fn create<'w>(world: &'w World, path: &str, body: Value) -> (TestSandbox<'w>, bool) {
    let response = world.api(US, Method::POST, path, Some(body)).expect(200);
    let warnings = response.headers.get_all(warning::HEADER);
    let has_warning = warnings.iter().any(|value| value.to_str().unwrap().contains(WARNING));
    (world.track(&response.json()), has_warning)
}

/// Updates the database from both sandboxes at once, and returns the total.
fn update_concurrently(world: &World, writers: [&TestSandbox<'_>; 2]) -> String {
    run(world, writers[0], SET_UP);
    std::thread::scope(|scope| {
        for writer in writers {
            scope.spawn(move || run(world, writer, ADD_100));
        }
    });
    run(world, writers[0], "sqlite3 /data/db 'select n from t'")
}

pub(super) fn shared_database(world: &World) {
    let _volume = Volume::new(world, 0, "locks");
    let mount = |level: &str| create(world, "/sandbox", request_with_volume(level, "locks"));
    {
        let [(first, _), (second, has_warning)] = [SHARED_KERNEL; 2].map(mount);
        assert!(!has_warning);
        assert_eq!(update_concurrently(world, [&first, &second]), "200\n");
    }

    let (only, has_warning) = mount(GVISOR);
    assert!(!has_warning);
    assert_eq!(update_concurrently(world, [&only, &only]), "400\n");

    assert!(mount(GVISOR).1 && mount(SHARED_KERNEL).1);
    assert!(create(world, &format!("/sandbox/{}/fork", only.id), json!({})).1);
    let cli = Command::new(env!("CARGO_BIN_EXE_atoll"))
        .args(["sandbox", "create", "--name", "locks-cli", "--volume", "locks:/data"])
        .args(["--api-url", &world.cluster.api(0), "--api-key", &world.cluster.ready.api_key])
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&cli.stderr);
    assert!(cli.status.success() && stderr.contains(WARNING), "{stderr}");
    world.api(0, Method::DELETE, "/sandbox/locks-cli", None).expect(200);
}
