//! Tests that gVisor sandboxes keep their memory when they move to another node. Uses a dedicated two-node
//! cluster.

use std::path::Path;
use std::process::Command;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::json;

use crate::catch_panic;
use crate::harness::world::World;

pub fn tests() -> Vec<Trial> {
    vec![Suite::Gvisor.test("moves::processes_survive_a_node_drain", || {
        let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
        let cluster =
            DevCluster::start(atoll, Runtime::Gvisor, 2, "eu").map_err(|error| format!("{error:#}"))?;
        let world = World::new(cluster);
        let result = catch_panic(|| drain(&world));
        if result.is_err() {
            eprintln!("{}", world.cluster.logs());
        }
        result
    })]
}

fn drain(world: &World) {
    let sandbox = world.create(0);
    world.serve(&sandbox, 7000, "python3 -m http.server 7000");
    let session = |path: &str, body| {
        let request = world.toolbox(1, &sandbox, Method::POST, &format!("/process/session{path}"));
        world.send(request.json(&body))
    };
    session("", json!({ "sessionId": "memory" })).expect(201);
    session("/memory/exec", json!({ "command": "remembered=42" })).expect(200);
    let node = world.cluster.node(sandbox.owner);

    let output = Command::new(&world.cluster.ready.join_command[0])
        .args(["node", "drain", &node.name, "--api-url", &world.cluster.api(sandbox.owner)])
        .args(["--api-key", &world.cluster.ready.api_key])
        .output()
        .unwrap();

    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.contains(&sandbox.id), "{output}");
    let info = world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
    assert_ne!(info["runnerId"].as_str(), Some(node.id.as_str()), "the sandbox did not move: {info}");
    let response = session("/memory/exec", json!({ "command": "echo $remembered" })).expect(200);
    assert!(response.body.contains("42"), "{}", response.body);
    let token = world.preview_token(&sandbox, 7000);
    let page = world.preview(sandbox.owner, &format!("7000-{}", sandbox.id), Method::GET, "/");
    world.send(page.header("x-daytona-preview-token", token)).expect(200);
}
