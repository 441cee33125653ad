//! Tests that gVisor sandboxes keep their memory when they move to another node.

use reqwest::Method;
use serde_json::json;

use crate::TestCase;
use crate::harness::world::World;
use crate::storage::disks::post;

pub const EXCLUSIVE_TESTS: &[TestCase] = &[
    ("processes_survive_a_node_drain", drain),
    ("edits_to_etc_hosts_stay_with_resumed_memory", etc_files),
    ("a_node_with_sandboxes_is_not_removed_without_force", refused_removal),
];

fn refused_removal(world: &World) {
    let sandbox = world.create_with(0, json!({ "labels": { "atoll/checkpoint-interval": "0" } }));
    let node_id = &world.cluster.node(sandbox.owner).id;
    let refuses = |reason: &str| {
        // Node 3 is in another region.
        for (node, path) in [(0, "/cluster/nodes"), (3, "/runners")] {
            let body = world
                .api(node, Method::DELETE, &format!("{path}/{node_id}?force=false"), None)
                .expect(409)
                .body;
            assert!(body.contains(&format!("{}: {reason}", sandbox.id)), "{body}");
        }
    };

    refuses("its files have no other replica");
    world.pause(0, &sandbox);
    refuses("it is running or paused");

    post(world, 0, &sandbox, "start", json!({})).expect(200);
}

fn etc_files(world: &World) {
    let sandbox = world.create_with(0, json!({ "user": "root" }));
    let edit = "echo 192.0.2.7 db >> /etc/hosts && echo options ndots:3 >> /etc/resolv.conf";
    assert_eq!(world.exec(0, &sandbox, edit).0, 0);
    let count = "cat /etc/hosts /etc/resolv.conf | grep -c -e 192.0.2.7 -e ndots:3 -e $(cat /etc/hostname)";
    // The two added lines, and the two lines with the sandbox's own name.
    let kept = (0, "4\n".to_owned());

    world.pause(0, &sandbox);
    post(world, 0, &sandbox, "start", json!({})).expect(200);
    assert_eq!(world.exec(0, &sandbox, count), kept);

    post(world, 0, &sandbox, "checkpoints", json!({ "name": "edited" })).expect(200);
    assert_eq!(world.exec(0, &sandbox, edit).0, 0);
    post(world, 0, &sandbox, "checkpoints/edited/restore", json!({ "memory": true })).expect(200);
    assert_eq!(world.exec(0, &sandbox, count), kept);

    let forks = post(world, 0, &sandbox, "forks", json!({ "count": 1, "memory": true })).expect(200).json();
    let fork = world.track(&forks["results"][0]["sandbox"]);
    assert_eq!(world.exec(0, &fork, count), kept);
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
