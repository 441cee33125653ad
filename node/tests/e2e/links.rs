//! Tests linked sandboxes.

use reqwest::Method;
use serde_json::{Value, json};

use crate::Rule;
use crate::world::{Made, US, World};

pub const RULES: &[Rule] = &[
    ("linked_sandboxes_reach_each_other_and_are_deleted_when_the_parent_stops", linked),
    ("linked_sandbox_is_created_in_its_parents_region", across_regions),
    ("invalid_link_is_rejected_with_a_reason", refused),
];

pub const ON_DOCKER: &[Rule] = &[("docker_rejects_linked_sandboxes", no_links)];

fn link(to: &str, more: Value) -> Value {
    let mut body = json!({ "linkedSandbox": to, "autoDeleteInterval": 0 });
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

fn serve(world: &World, sandbox: &Made<'_>) {
    world.serve(sandbox, 3000, "python3 -m http.server --bind 0.0.0.0 3000");
}

fn reaches(world: &World, from: &Made<'_>, host: &str) -> bool {
    world.exec(0, from, &format!("curl -sf -m 5 -o /dev/null http://{host}:3000/")).0 == 0
}

fn linked(world: &World) {
    let app = world.create_with(0, json!({ "name": "Linked-app" }));
    // Most likely placed on the same node as `app`.
    let stranger = world.create(app.owner);
    let other = world.other_than(&app);
    let db =
        world.create_with(other, link("Linked-app", json!({ "name": "linked_db", "networkBlockAll": true })));
    let cache = world.create_with(other, link(&app.id, json!({})));

    for sandbox in [&db, &cache] {
        let shown = world.get(2, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
        assert_eq!((sandbox.owner, &shown["linkedSandboxId"]), (app.owner, &json!(app.id)));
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
        assert!(reaches(world, from, host), "{host}");
    }
    let address = world.exec(0, &app, "tail -1 /etc/hosts | cut -f1").1;
    assert!(reaches(world, &db, address.trim()), "{address}");
    for host in [address.trim(), "Linked-app", &app.id] {
        assert!(!reaches(world, &stranger, host), "{host}");
    }

    let keep = world.api(1, Method::POST, &format!("/sandbox/{}/autodelete/60", db.id), None);
    assert!(keep.expect(400).body.contains("ephemeral"));
    world.api(1, Method::POST, "/sandbox/Linked-app/stop", None).expect(200);
    for sandbox in [&db, &cache] {
        world.get(1, &format!("/sandbox/{}", sandbox.id)).expect(404);
    }
    world.api(2, Method::POST, "/sandbox/Linked-app/start", None).expect(200);
    let db = world.create_with(2, link("Linked-app", json!({ "name": "linked_db" })));
    serve(world, &db);
    assert!(reaches(world, &app, "linked_db"));
}

fn across_regions(world: &World) {
    let far = world.create_with(0, json!({ "name": "linked-far", "target": "us" }));
    for to in ["linked-far", &far.id] {
        assert_eq!(world.create_with(1, link(to, json!({}))).owner, US);
    }
}

fn refused(world: &World) {
    let app = world.create(0);
    let child = world.create_with(0, link(&app.id, json!({})));
    let stopped = world.create(0);
    world.api(0, Method::POST, &format!("/sandbox/{}/stop", stopped.id), None).expect(200);
    for (body, status, word) in [
        (link("linked-to-nobody", json!({})), 404, "linked-to-nobody"),
        (link(&app.id, json!({ "autoDeleteInterval": -1 })), 400, "autoDeleteInterval"),
        (link(&app.id, json!({ "target": "us" })), 400, "region eu"),
        (link(&app.id, json!({ "memory": 4096 })), 409, "memory"),
        (link(&child.id, json!({})), 400, "itself linked"),
        (link(&stopped.id, json!({})), 400, "not running"),
    ] {
        let refusal = world.api(1, Method::POST, "/sandbox", Some(body)).expect(status).json();
        assert!(refusal["message"].as_str().unwrap().contains(word), "{refusal}");
    }
}

fn no_links(world: &World) {
    let app = world.create(0);
    let refusal = world.api(1, Method::POST, "/sandbox", Some(link(&app.id, json!({})))).expect(400).json();
    assert!(refusal["message"].as_str().unwrap().contains("Docker"), "{refusal}");
}
