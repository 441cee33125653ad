//! Tests requests that involve the data of two regions.

use reqwest::Method;
use serde_json::json;

use crate::TestCase;
use crate::harness::world::{EU, US, World};

pub const TESTS: &[TestCase] = &[("mounting_volumes_of_two_regions_names_both_regions", scattered_volumes)];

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
