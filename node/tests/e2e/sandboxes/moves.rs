//! Tests that gVisor sandboxes keep their memory when they move to another node.

use reqwest::Method;
use serde_json::json;

use crate::TestCase;
use crate::harness::world::World;

pub const EXCLUSIVE_TESTS: &[TestCase] = &[("processes_survive_a_node_drain", drain)];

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

    let output = world.atoll(&["node", "drain", &node.name]);
    world.api(0, Method::DELETE, &format!("/cluster/nodes/{}/cordon", node.id), None);

    let output = output.unwrap();
    assert!(output.contains(&sandbox.id), "{output}");
    let info = world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
    assert_ne!(info["runnerId"].as_str(), Some(node.id.as_str()), "the sandbox did not move: {info}");
    let response = session("/memory/exec", json!({ "command": "echo $remembered" })).expect(200);
    assert!(response.body.contains("42"), "{}", response.body);
    let token = world.preview_token(&sandbox, 7000);
    let page = world.preview(sandbox.owner, &format!("7000-{}", sandbox.id), Method::GET, "/");
    world.send(page.header("x-daytona-preview-token", token)).expect(200);
}
