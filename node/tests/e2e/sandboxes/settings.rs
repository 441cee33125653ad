//! Tests that a setting deletes or resets nothing unless that was requested.

use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::World;

pub const TESTS: &[TestCase] = &[
    ("sandbox_with_an_idle_deletion_policy_survives_a_stop", deletion_policy),
    ("background_job_is_activity_until_it_ends", job_activity),
    ("settings_given_as_fields_survive_a_label_replacement", pinned_labels),
    ("concurrent_label_commands_all_take_effect", concurrent_labels),
];

fn deletion_policy(world: &World) {
    let policy = json!({ "idle_expiry_seconds": 604_800, "on_idle_timeout": "delete" });
    let body = json!({ "persistent": true, "lifecycle_policy": policy });
    let created = world.api(0, Method::POST, "/v2/sandboxes", Some(body)).expect(202).json();
    let id = created["id"].as_str().unwrap();
    let (v1, v2) = (format!("/sandbox/{id}"), format!("/v2/sandboxes/{id}"));
    let sandbox = world.track(&world.get(0, &v1).expect(200).json());
    let update = |body: Value| {
        let response = world.api(1, Method::PATCH, &format!("{v2}/lifecycle-policy"), Some(body));
        response.expect(200).json()["lifecycle_policy"].take()
    };
    assert_eq!(world.exec(0, &sandbox, "touch kept").0, 0);

    world.api(0, Method::POST, &format!("{v2}/stop"), None).expect(202);

    assert_eq!(world.get(0, &v1).expect(200).json()["autoDeleteInterval"], 10_080);
    let policy = update(json!({ "idle_expiry_seconds": 3600 }));
    assert!(policy["on_idle_timeout"] == "delete" && policy["idle_timeout_at"].is_string(), "{policy}");
    assert_eq!(world.get(0, &v1).expect(200).json()["autoDeleteInterval"], 60);
    world.api(0, Method::POST, &format!("{v2}/start"), None).expect(202);
    assert_eq!(world.exec(0, &sandbox, "cat kept").0, 0);

    world.api(0, Method::POST, &format!("{v1}/autostop/5"), None).expect(200);
    assert_eq!(update(json!({}))["on_idle_timeout"], "stop");
}

/// The test in `auto_stop` waits for the timer itself.
fn job_activity(world: &World) {
    let sandbox = world.create(0);
    let start = |body: Value| {
        world.send(world.toolbox(0, &sandbox, Method::POST, "/v2/processes").json(&body)).expect(201);
    };
    let idle_seconds = || {
        world.send(world.toolbox(0, &sandbox, Method::GET, "/job-idle-seconds")).expect(200).json().as_u64()
    };

    start(json!({ "kind": "pty", "shellCommand": "sleep 600" }));
    start(json!({ "kind": "session" }));
    assert_eq!(idle_seconds(), None);

    start(json!({ "shellCommand": "true" }));
    world.eventually(Duration::from_secs(20), || {
        let seconds = idle_seconds();
        (seconds > Some(0), seconds)
    });

    start(json!({ "shellCommand": "sleep 600" }));
    assert_eq!(idle_seconds(), Some(0));
}

fn pinned_labels(world: &World) {
    let body = json!({ "onNodeLoss": "keep", "copies": 2, "labels": { "atoll/checkpoint-interval": "30" } });
    let sandbox = world.create_with(0, body);
    let (v1, v2) = (format!("/sandbox/{}", sandbox.id), format!("/v2/sandboxes/{}", sandbox.id));
    let relabel = |method: Method, path: &str, body: Value| {
        world.api(1, method, &format!("{path}/labels"), Some(body)).expect(200);
        world.get(0, &v1).json()["labels"].take()
    };
    let wake = json!({ "wake_on_request": true });
    world.api(0, Method::PATCH, &format!("{v2}/lifecycle-policy"), Some(wake)).expect(200);

    let expected = json!({
        "team": "a", "atoll/on-node-loss": "keep", "atoll/copies": "2", "atoll/wake-on-request": "true",
    });
    for path in [&v1, &v2] {
        assert_eq!(relabel(Method::PUT, path, json!({ "labels": { "team": "a" } })), expected);
    }

    relabel(Method::PUT, &v1, json!({ "labels": { "atoll/copies": "1" } }));
    let remove = json!({ "remove": ["atoll/on-node-loss", "atoll/wake-on-request"] });
    assert_eq!(relabel(Method::PATCH, &v1, remove), json!({ "atoll/copies": "1" }));
    for set in [json!({ "atoll/isolaton": "gvisor" }), json!({ "atoll/docker": "true" })] {
        world.api(1, Method::PATCH, &format!("{v1}/labels"), Some(json!({ "set": set }))).expect(400);
    }
}

fn concurrent_labels(world: &World) {
    let sandbox = world.create(0);
    let id = sandbox.id.as_str();

    std::thread::scope(|scope| {
        for number in 0..8 {
            scope.spawn(move || world.atoll(&["sandbox", "label", id, &format!("key{number}=x")]).unwrap());
        }
    });

    let labels = world.get(0, &format!("/sandbox/{id}")).json()["labels"].take();
    assert_eq!(labels.as_object().unwrap().len(), 8, "{labels}");
}
