//! Tests the REST API across nodes. A write through one node must be visible on all nodes immediately.

use atoll_testkit::host_sandboxes;
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::json;

use crate::TestCase;
use crate::harness::world::{EU, US, World};

pub const TESTS: &[TestCase] = &[
    ("created_sandbox_is_immediately_visible_on_other_nodes", read_after_create),
    ("names_are_unique_and_reusable_after_delete", names),
    ("lists_paginate_and_filter_by_label", lists),
    ("stop_and_start_keep_the_disk", stop_and_start),
    ("environment_labels_user_and_resources_reach_the_sandbox", spec_reaches_the_sandbox),
    ("sandbox_can_be_created_and_used_from_another_region", across_regions),
    ("configuration_and_health_need_no_key", open_routes),
    ("the_cluster_shows_its_nodes_and_groups", cluster),
    ("the_openapi_document_is_served", openapi),
    ("bad_requests_return_the_documented_error_body", bad_requests),
    ("invalid_credentials_are_rejected", bad_credentials),
    ("a_deleted_sandbox_is_gone_on_every_node", deleted),
    ("request_id_is_propagated", request_id),
    ("one_of_several_conditional_updates_wins", conditional_updates),
];

fn read_after_create(world: &World) {
    for entry_node in EU {
        let sandbox = world.create(entry_node);
        for node in EU {
            let info = world.get(node, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
            assert_eq!(info["state"], "started");
        }
    }
}

fn names(world: &World) {
    let first = world.create_with(0, json!({ "name": "only-once" }));
    assert_eq!(world.get(1, "/sandbox/only-once").expect(200).json()["id"], first.id.as_str());

    world.api(1, Method::POST, "/sandbox", Some(json!({ "name": "only-once" }))).expect(409);

    world.api(2, Method::DELETE, "/sandbox/only-once", None).expect(200);
    let second = world.create_with(1, json!({ "name": "only-once" }));
    assert_ne!(first.id, second.id);
}

fn lists(world: &World) {
    let sandboxes: Vec<_> =
        (0..3).map(|n| world.create_with(n, json!({ "labels": { "list": "yes" } }))).collect();

    let (mut seen, mut cursor) = (Vec::new(), String::new());
    loop {
        let labels = "%7B%22list%22%3A%22yes%22%7D";
        let page = world.get(1, &format!("/sandbox?limit=2&labels={labels}{cursor}")).expect(200).json();
        let items = page["items"].as_array().unwrap().clone();
        assert!(items.len() <= 2);
        seen.extend(items.iter().map(|item| item["id"].as_str().unwrap().to_owned()));
        match page["nextCursor"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => break,
        }
    }

    let mut created: Vec<_> = sandboxes.iter().map(|sandbox| sandbox.id.clone()).collect();
    created.sort();
    seen.sort();
    assert_eq!(seen, created);
}

fn stop_and_start(world: &World) {
    let sandbox = world.create(0);
    world.exec(1, &sandbox, "echo kept > ~/file");

    let stopped =
        world.api(1, Method::POST, &format!("/sandbox/{}/stop", sandbox.id), None).expect(200).json();
    assert_eq!(stopped["state"], "stopped");
    let rejected =
        world.toolbox(2, &sandbox, Method::POST, "/process/execute").json(&json!({ "command": "true" }));
    let rejected = world.send(rejected);
    assert!((400..500).contains(&rejected.status), "{}", rejected.status);
    assert!(rejected.body.contains("Is the Sandbox started?"), "{}", rejected.body);

    let started =
        world.api(2, Method::POST, &format!("/sandbox/{}/start", sandbox.id), None).expect(200).json();
    assert_eq!(started["state"], "started");
    assert_eq!(world.exec(0, &sandbox, "cat ~/file"), (0, "kept\n".into()));
}

fn spec_reaches_the_sandbox(world: &World) {
    let body =
        json!({ "env": { "COLOR": "blue" }, "labels": { "a": "b" }, "user": "root", "cpu": 2, "memory": 2 });
    let sandbox = world.create_with(0, body);

    assert_eq!(world.exec(1, &sandbox, "echo $COLOR $(whoami)"), (0, "blue root\n".into()));
    let info = world.get(2, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
    assert_eq!((&info["cpu"], &info["memory"], &info["labels"]["a"]), (&json!(2), &json!(2), &json!("b")));

    let labels = json!({ "labels": { "c": "d" } });
    world.api(1, Method::PUT, &format!("/sandbox/{}/labels", sandbox.id), Some(labels.clone())).expect(200);
    let info = world.get(2, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
    assert_eq!(info["labels"], labels["labels"]);
}

fn across_regions(world: &World) {
    let sandbox = world.create_with(0, json!({ "target": "us" }));
    assert_eq!(sandbox.owner, US);

    for node in [0, 1, 2, US] {
        assert_eq!(world.get(node, &format!("/sandbox/{}", sandbox.id)).expect(200).json()["target"], "us");
        assert_eq!(world.exec(node, &sandbox, "echo here"), (0, "here\n".into()));
    }
    world.api(0, Method::POST, "/sandbox", Some(json!({ "target": "mars" }))).expect(400);
}

fn open_routes(world: &World) {
    let base = world.cluster.api(2);
    for path in ["/config", "/health", "/health/ready", "/openapi.json"] {
        world.send(world.http.get(format!("{base}{path}"))).expect(200);
    }
}

/// Retries, because concurrent tests may add and remove nodes.
fn cluster(world: &World) {
    const GROUPS: [(&str, usize, usize); 3] = [("cluster", 3, 1), ("region/eu", 3, 0), ("region/us", 1, 0)];
    world.eventually(TIMEOUT, || {
        let cluster = world.get(1, "/cluster").expect(200).json();
        let is_healthy = GROUPS.iter().all(|(name, voters, learners)| {
            let group = cluster["groups"].as_array().unwrap().iter().find(|group| group["name"] == *name);
            group.is_some_and(|group| {
                let count = |field: &str| group[field].as_array().map_or(0, Vec::len);
                group["leader"].is_string()
                    && group["term"].is_u64()
                    && group["lastApplied"].is_u64()
                    && (count("voters"), count("learners")) == (*voters, *learners)
            })
        });
        (is_healthy && cluster["nodes"].as_array().map(Vec::len) == Some(4), cluster)
    });
}

fn openapi(world: &World) {
    let document = world.get(0, "/openapi.json").expect(200).json();
    assert!(
        document["paths"]["/sandbox/{sandboxIdOrName}"].is_object()
            || document["paths"]["/api/sandbox/{sandboxIdOrName}"].is_object()
    );
}

fn bad_requests(world: &World) {
    let sandbox = "00000000-0000-8000-8000-000000000000";
    let json_type = ("content-type", "application/json");
    let post = |path: &str, body: String| {
        let request = world
            .http
            .post(format!("{}{path}", world.cluster.api(1)))
            .bearer_auth(&world.cluster.ready.api_key);
        world.send(request.header(json_type.0, json_type.1).body(body))
    };
    for (path, body, status) in [
        ("/sandbox".to_owned(), "{".to_owned(), 400),
        ("/sandbox".into(), "[]".into(), 400),
        ("/sandbox".into(), r#"{"cpu": "many"}"#.into(), 400),
        ("/sandbox".into(), r#"{"cpu": -1}"#.into(), 400),
        ("/sandbox".into(), r#"{"name": "a/b"}"#.into(), 400),
        ("/sandbox".into(), r#"{"env": {"A": 1}}"#.into(), 400),
        ("/sandbox".into(), r#"{"snapshot": "no-such-snapshot"}"#.into(), 404),
        ("/sandbox".into(), format!(r#"{{"name": "{}"}}"#, "x".repeat(2 * 1024 * 1024)), 413),
        (format!("/sandbox/{sandbox}/start"), String::new(), 404),
        ("/sandbox/no-such-name/stop".into(), String::new(), 404),
        (format!("/sandbox/{sandbox}/ssh-access?expiresInMinutes=0"), String::new(), 400),
        (format!("/sandbox/{sandbox}/autostop/-1"), String::new(), 400),
        ("/no/such/route".into(), String::new(), 404),
    ] {
        let response = post(&path, body);
        assert_eq!(response.status, status, "{path}: {}", response.body);
        let error = response.json();
        assert_eq!(error["statusCode"], status, "{path}: {error}");
        assert!(error["message"].as_str().is_some_and(|message| !message.is_empty()), "{path}: {error}");
    }
    for path in [
        "/sandbox?limit=0",
        "/sandbox?limit=x",
        "/sandbox?cursor=zz",
        "/sandbox/x/ports/0/preview-url",
        "/sandbox/x/ports/99999/preview-url",
    ] {
        let response = world.get(2, path);
        assert!((400..500).contains(&response.status), "{path}: {} {}", response.status, response.body);
    }
}

fn bad_credentials(world: &World) {
    let sandbox = world.create(0);
    let url = |path: &str| format!("{}{path}", world.cluster.node(1).http);
    for path in ["/api/sandbox".to_owned(), format!("/toolbox/{}/version", sandbox.id), "/api/cluster".into()]
    {
        for token in ["", "dtn_", "nonsense", &format!("dtn_{}", "0".repeat(64)), "a.b.c"] {
            let request = world.http.get(url(&path)).header("authorization", format!("Bearer {token}"));
            assert_eq!(world.send(request).status, 401, "{path} {token}");
        }
        assert_eq!(world.send(world.http.get(url(&path))).status, 401, "{path}");
    }
}

fn deleted(world: &World) {
    let sandbox = world.create(0);
    world.api(1, Method::DELETE, &format!("/sandbox/{}", sandbox.id), None).expect(200);
    for node in [0, 1, 2, US] {
        world.get(node, &format!("/sandbox/{}", sandbox.id)).expect(404);
    }
    let is_removed = || {
        let found = host_sandboxes::exists(&world.cluster, &sandbox.id);
        (matches!(found, Ok(false)), format!("{found:?}"))
    };
    world.eventually(TIMEOUT, is_removed);
}

fn request_id(world: &World) {
    let sandbox = world.create(0);
    let other = world.non_owner(&sandbox);
    let request =
        world.toolbox(other, &sandbox, Method::GET, "/version").header("x-request-id", "trace-me-42");
    assert_eq!(world.send(request).expect(200).headers["x-request-id"], "trace-me-42");

    let without_id = world.toolbox(other, &sandbox, Method::GET, "/version");
    assert!(!world.send(without_id).expect(200).headers["x-request-id"].is_empty());
}

fn conditional_updates(world: &World) {
    let sandbox = world.create(0);
    let path = format!("/v2/sandboxes/{}/network-policy", sandbox.id);
    let etag = world.get(0, &path).expect(200).headers["etag"].clone();
    let networks = |node: usize| json!([format!("192.0.2.{}/30", node * 4)]);
    let put = |node: usize| {
        let request = world.http.put(format!("{}{path}", world.cluster.api(node)));
        let request = request.bearer_auth(&world.cluster.ready.api_key).header("if-match", etag.clone());
        world.send(request.json(&json!({ "block_all": true, "allow_cidrs": networks(node) }))).status
    };

    let mut results = std::thread::scope(|scope| {
        let writers = [EU[0], EU[1], EU[2], US].map(|node| scope.spawn(move || (put(node), node)));
        writers.map(|writer| writer.join().unwrap())
    });

    results.sort_unstable();
    assert_eq!(results.map(|(status, _)| status), [202, 412, 412, 412]);
    let (_, winner) = results[0];
    assert_eq!(world.get(0, &path).expect(200).json()["desired"]["allow_cidrs"], networks(winner));
}
