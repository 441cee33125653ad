//! Tests linked sandboxes.

use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{TestSandbox, US, World};

pub const TESTS: &[TestCase] = &[
    ("linked_sandboxes_reach_each_other_and_are_deleted_when_the_parent_stops", linked),
    ("linked_sandbox_is_created_in_its_parents_region", across_regions),
    ("invalid_link_is_rejected_with_a_reason", invalid_links),
];

pub const DOCKER_TESTS: &[TestCase] = &[("docker_rejects_linked_sandboxes", no_links)];

// The exit statuses of curl.
const REACHED: i64 = 0;
const UNKNOWN_HOST: i64 = 6;
const REFUSED: i64 = 7;

fn link(parent: &str, extra: Value) -> Value {
    let mut body = json!({ "linkedSandbox": parent, "autoDeleteInterval": 0 });
    body.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    body
}

fn serve(world: &World, sandbox: &TestSandbox<'_>) {
    world.serve(sandbox, 3000, "python3 -m http.server --bind 0.0.0.0 3000");
}

/// The request has no time limit, because a busy host can keep a sandbox off the CPU for seconds.
#[track_caller]
fn assert_request(world: &World, from: &TestSandbox<'_>, host: &str, expected: i64) {
    let (status, error) = world.exec(0, from, &format!("curl -sSf -o /dev/null http://{host}:3000/"));
    assert_eq!(status, expected, "{host}: {error}");
}

fn linked(world: &World) {
    let app = world.create_with(0, json!({ "name": "Linked-app" }));
    // Most likely placed on the same node as `app`.
    let unlinked = world.create(app.owner);
    let other = world.non_owner(&app);
    let db =
        world.create_with(other, link("Linked-app", json!({ "name": "linked_db", "networkBlockAll": true })));
    let cache = world.create_with(other, link(&app.id, json!({})));

    for sandbox in [&db, &cache] {
        let info = world.get(2, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
        assert_eq!((sandbox.owner, &info["linkedSandboxId"]), (app.owner, &json!(app.id)));
    }
    for sandbox in [&app, &db, &cache] {
        serve(world, sandbox);
    }
    for (from, host) in [
        (&db, "Linked-app"),
        (&db, &*app.id),
        (&app, "linked_db"),
        (&app, &*db.id),
        (&cache, "linked-app"),
        (&cache, "linked_db"),
        (&db, &*cache.id),
    ] {
        assert_request(world, from, host, REACHED);
    }
    let address = world.exec(0, &app, "tail -1 /etc/hosts | cut -f1").1;
    assert_request(world, &db, address.trim(), REACHED);
    assert_request(world, &unlinked, address.trim(), REFUSED);
    for host in ["Linked-app", &app.id] {
        assert_request(world, &unlinked, host, UNKNOWN_HOST);
    }

    let response = world.api(1, Method::POST, &format!("/sandbox/{}/autodelete/60", db.id), None);
    assert!(response.expect(400).body.contains("ephemeral"));
    world.api(1, Method::POST, "/sandbox/Linked-app/stop", None).expect(200);
    for sandbox in [&db, &cache] {
        world.get(1, &format!("/sandbox/{}", sandbox.id)).expect(404);
    }
    world.api(2, Method::POST, "/sandbox/Linked-app/start", None).expect(200);
    let db = world.create_with(2, link("Linked-app", json!({ "name": "linked_db" })));
    serve(world, &db);
    assert_request(world, &app, "linked_db", REACHED);
}

fn across_regions(world: &World) {
    let remote = world.create_with(0, json!({ "name": "linked-far", "target": "us" }));
    for parent in ["linked-far", &remote.id] {
        assert_eq!(world.create_with(1, link(parent, json!({}))).owner, US);
    }
}

fn invalid_links(world: &World) {
    let app = world.create(0);
    let child = world.create_with(0, link(&app.id, json!({})));
    let stopped = world.create(0);
    world.api(0, Method::POST, &format!("/sandbox/{}/stop", stopped.id), None).expect(200);
    for (body, status, expected) in [
        (link("linked-to-nobody", json!({})), 404, "linked-to-nobody"),
        (link(&app.id, json!({ "autoDeleteInterval": -1 })), 400, "autoDeleteInterval"),
        (link(&app.id, json!({ "target": "us" })), 400, "region eu"),
        (link(&app.id, json!({ "memory": 4096 })), 409, "memory"),
        (link(&child.id, json!({})), 400, "itself linked"),
        (link(&stopped.id, json!({})), 400, "not running"),
    ] {
        let rejection = world.api(1, Method::POST, "/sandbox", Some(body)).expect(status).json();
        assert!(rejection["message"].as_str().unwrap().contains(expected), "{rejection}");
    }
}

fn no_links(world: &World) {
    let app = world.create(0);
    let rejection = world.api(1, Method::POST, "/sandbox", Some(link(&app.id, json!({})))).expect(400).json();
    assert!(rejection["message"].as_str().unwrap().contains("Docker"), "{rejection}");
}
