//! Tests image references in place of templates.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Instant;

use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{US, World};
use crate::images::catalogue::ExternalRegistry;

pub const TESTS: &[TestCase] =
    &[("e2b_creates_from_an_image_in_the_template_or_in_metadata", create_from_image)];

fn create_from_image(world: &World) {
    let registry = ExternalRegistry::start();
    let image = registry.push_compressed(world, "tasks/one:latest", |root| {
        fs::create_dir_all(root.join("bin")).unwrap();
        for applet in ["mkdir", "grep", "printf"] {
            symlink("busybox", root.join("bin").join(applet)).unwrap();
        }
    });
    let call =
        |method, path: &str, body| super::call(world, &world.cluster.ready.api_key, method, path, body);
    // A create gives up before a build on a busy machine has to end, and the next one continues.
    let create = |body: Value| {
        let deadline = Instant::now() + 4 * TIMEOUT;
        loop {
            let response = call(Method::POST, "/v2/sandboxes", body.clone());
            let is_late = ["did not start within", "if a sandbox was created"]
                .iter()
                .any(|text| response.body.contains(text));
            if !is_late || Instant::now() > deadline {
                return response;
            }
        }
    };
    let check = |body: Value| {
        let created = create(body).expect(201).json();
        assert_eq!(created["templateID"], image, "{created}");
        let sandbox = world
            .track(&world.get(US, &format!("/sandbox/{}", created["sandboxID"].as_str().unwrap())).json());
        assert_eq!(
            world.exec(US, &sandbox, "echo $PWD $(cat /etc/made-of)"),
            (0, "/home/user tasks/one:latest\n".to_owned())
        );
    };

    check(json!({ "templateID": image }));
    let missing = create(json!({ "templateID": image.replace("one", "two") })).expect(404);
    assert!(missing.body.contains("no usable image"), "{}", missing.body);

    world.atoll(&["cluster", "config", "set", "e2b_image_key=task_image"]).unwrap();
    let metadata = json!({ "task_image": image });
    world.eventually(TIMEOUT, || {
        let response = create(json!({ "templateID": "other", "metadata": metadata }));
        (response.status == 400 && response.body.contains("selects an image"), response.body)
    });
    check(json!({ "templateID": "base", "metadata": metadata }));

    let snapshot = &world.cluster.ready.default_snapshot;
    let created =
        create(json!({ "templateID": "base", "metadata": { "task_image": snapshot } })).expect(201).json();
    let info = world.get(US, &format!("/sandbox/{}", created["sandboxID"].as_str().unwrap())).json();
    drop(world.track(&info));
    assert_eq!(info["snapshot"], *snapshot, "a snapshot must keep its restrictions");
}
