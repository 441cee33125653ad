//! Tests requests that involve the data of two regions.

use reqwest::Method;
use serde_json::json;

use crate::TestCase;
use crate::harness::world::{EU, US, World};

pub const TESTS: &[TestCase] = &[
    ("mounting_volumes_of_two_regions_names_both_regions", scattered_volumes),
    ("snapshot_is_stored_in_another_region_only_on_request", snapshot_copy),
    ("fork_into_another_region_keeps_files_and_restrictions", fork),
];

fn scattered_volumes(world: &World) {
    let ids = [(EU[0], "scattered-eu"), (US, "scattered-us")].map(|(node, name)| {
        let volume = world.api(node, Method::POST, "/volumes", Some(json!({ "name": name, "size": 1 })));
        volume.expect(200).json()["id"].as_str().unwrap().to_owned()
    });
    let mounts =
        json!([{ "volumeId": ids[0], "mountPath": "/one" }, { "volumeId": ids[1], "mountPath": "/two" }]);

    let error =
        world.api(EU[0], Method::POST, "/sandbox", Some(json!({ "volumes": mounts }))).expect(400).body;

    assert!(error.contains("is in region us") && error.contains("run in region eu"), "{error}");
    for id in ids {
        world.api(EU[0], Method::DELETE, &format!("/volumes/{id}"), None);
    }
}

fn snapshot_copy(world: &World) {
    let source = world.create(EU[0]);
    assert_eq!(world.exec(EU[0], &source, "echo copied >file").0, 0);
    let body = json!({ "name": "travelling" });
    world.api(EU[0], Method::POST, &format!("/sandbox/{}/snapshot", source.id), Some(body)).expect(200);
    let stored_in = || world.get(US, "/snapshots/travelling?locate=true").json()["storedIn"].clone();
    let wait_for = |regions: &[&str]| {
        world.eventually(atoll_wait::TIMEOUT, || {
            let found = stored_in();
            (found == json!(regions), found)
        })
    };
    wait_for(&["eu"]);

    world.atoll(&["snapshot", "warm", "travelling", "--region", "us"]).unwrap();

    wait_for(&["eu", "us"]);
    world.api(US, Method::DELETE, "/snapshots/travelling", None).expect(200);
}

fn fork(world: &World) {
    let parent = world.create_with(EU[0], json!({ "env": { "KEPT": "yes" }, "networkBlockAll": true }));
    assert_eq!(world.exec(EU[0], &parent, "echo forked >file").0, 0);
    let path = format!("/sandbox/{}", parent.id);
    let post = |route: &str, body| world.api(EU[1], Method::POST, &format!("{path}/{route}"), Some(body));
    post("fork", json!({ "target": "mars" })).expect(400);
    post("forks", json!({ "target": "us", "count": 2 })).expect(400);

    let created = post("fork", json!({ "target": "us", "name": "emigrant" })).expect(200).json();

    let fork = world.track(&created);
    assert_eq!((fork.owner, &created["networkBlockAll"]), (US, &json!(true)));
    world.api(EU[0], Method::DELETE, &path, None).expect(200);
    assert_eq!(world.exec(US, &fork, "echo $KEPT $(cat file)").1.trim(), "yes forked");
}
