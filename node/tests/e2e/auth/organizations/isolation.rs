//! Tests that an organization can learn nothing about another.

use std::time::{Duration, Instant};

use atoll_testkit::dev::Runtime;
use reqwest::Method;
use serde_json::json;

use super::Tenant;
use crate::harness::world::{EU, US, World};

/// The number of request pairs in a timing comparison.
const TIMING_SAMPLES: usize = 200;

pub fn check(world: &World) {
    let name = format!("both-{}", world.cluster.runtime.name());
    let foreign = world.create_with(EU[0], json!({ "name": name, "public": false }));
    let secret = json!({ "name": name, "value": "hidden", "hosts": ["example.com"] });
    let secret = world.api(EU[0], Method::POST, "/secret", Some(secret)).expect(201).json();
    let foreign_org =
        world.get(EU[0], "/organizations").expect(200).json()[0]["id"].as_str().unwrap().to_owned();
    let tenant = Tenant::new(world, "apart");
    let third = Tenant::new(world, "apart-third");
    let registry = json!({ "name": name, "url": "registry.example.org", "username": "u", "password": "p" });
    let pool = json!({ "snapshot": world.cluster.ready.default_snapshot, "pool": 1 });
    let mut resources = vec![("/docker-registry", registry), ("/warm-pools", pool)];
    if world.cluster.runtime != Runtime::Docker {
        resources.push(("/volumes", json!({ "name": name })));
    }
    let created = |(list, body)| {
        let created = third.request(EU[0], Method::POST, list, Some(body));
        (list, created.json()["id"].as_str().unwrap_or_else(|| panic!("{list}: {}", created.body)).to_owned())
    };
    let mut resources: Vec<(&str, String)> = resources.into_iter().map(created).collect();
    resources.push(("/secret", secret["id"].as_str().unwrap().to_owned()));
    let ssh = world
        .api(EU[0], Method::POST, &format!("/sandbox/{}/ssh-access", foreign.id), None)
        .expect(200)
        .json();

    for node in [EU[0], EU[2], US] {
        for list in ["/volumes", "/secret", "/docker-registry", "/warm-pools"] {
            assert_eq!(tenant.request(node, Method::GET, list, None).expect(200).json(), json!([]), "{list}");
        }
        let listed = tenant.request(node, Method::GET, "/sandbox", None).expect(200).json();
        assert_eq!(listed["items"], json!([]));
        let keys = tenant.request(node, Method::GET, "/api-keys", None).expect(200).json();
        assert_eq!(keys.as_array().unwrap().len(), 1, "{keys}");
        let organizations = tenant.request(node, Method::GET, "/organizations", None).expect(200).json();
        assert_eq!(organizations.as_array().unwrap().len(), 1, "{organizations}");
        tenant.request(node, Method::GET, &format!("/organizations/{foreign_org}"), None).expect(403);

        // The response must not reveal whether the resource exists.
        for (list, id) in &resources {
            let [for_foreign, for_missing] = [id.clone(), nonexistent_id(id)].map(|id| {
                let response = tenant.request(node, Method::DELETE, &format!("{list}/{id}"), None);
                (response.status, response.json()["message"].as_str().unwrap_or_default().replace(&id, "ID"))
            });
            assert_eq!((for_foreign.0, &for_foreign), (404, &for_missing), "{list}");
        }
        let validate = format!("/sandbox/ssh-access/validate?token={}", ssh["token"].as_str().unwrap());
        let validated = tenant.request(node, Method::GET, &validate, None).expect(200);
        assert!(
            validated.json()["valid"] == false && !validated.body.contains(&foreign.id),
            "{}",
            validated.body
        );
        let missing_id = nonexistent_id(&foreign.id);
        for (method, path) in [
            (Method::GET, ""),
            (Method::GET, "/termination"),
            (Method::GET, "/events"),
            (Method::POST, "/stop"),
            (Method::GET, "/checkpoints"),
            (Method::POST, "/checkpoints"),
            (Method::DELETE, "/checkpoints/c"),
            (Method::POST, "/checkpoints/c/restore"),
            (Method::GET, "/checkpoints/c/diff"),
            (Method::POST, "/ssh-access"),
            (Method::GET, "/ssh-access"),
            (Method::GET, "/ports/3000/preview-url"),
            (Method::GET, "/signing-key"),
            (Method::GET, "/services"),
            (Method::DELETE, "/services/web"),
            (Method::GET, "/egress-policy"),
            (Method::PATCH, "/egress-policy"),
            (Method::GET, "/egress-log"),
            (Method::DELETE, ""),
        ] {
            let [for_foreign, for_missing] = [&foreign.id, &missing_id].map(|id| {
                let response = tenant.request(node, method.clone(), &format!("/sandbox/{id}{path}"), None);
                (response.status, response.json()["message"].as_str().unwrap().replace(id.as_str(), "ID"))
            });
            assert_eq!((for_foreign.0, &for_foreign), (404, &for_missing), "{method} {path}");
            tenant.request(node, method, &format!("/sandbox/{name}{path}"), None).expect(404);
        }
        let toolbox = |id: &str| {
            let url = format!("{}/toolbox/{id}/process/execute", world.cluster.node(node).http);
            tenant.send(Method::POST, url, Some(json!({ "command": "id" }))).status
        };
        assert_eq!(toolbox(&foreign.id), toolbox(&missing_id));
        assert!(toolbox(&foreign.id) >= 400);
        let preview = world.preview(node, &format!("3000-{}", foreign.id), Method::GET, "/");
        assert!(world.send(preview.bearer_auth(&tenant.key)).status >= 400);
    }
    assert_same_timing(
        &tenant,
        EU[1],
        [&format!("/sandbox/{}", foreign.id), &format!("/sandbox/{}", nonexistent_id(&foreign.id))],
    );
    assert_same_timing(
        &tenant,
        US,
        [&format!("/sandbox/{name}"), &format!("/sandbox/{}", name.replace("both", "none"))],
    );
    let with_secret = json!({ "secrets": [{ "KEY": name }] });
    let rejected = tenant.request(EU[0], Method::POST, "/sandbox", Some(with_secret));
    assert!((400..500).contains(&rejected.status), "{}", rejected.body);
    tenant.request(EU[0], Method::POST, "/organizations", Some(json!({ "name": "another" }))).expect(403);
    tenant.request(EU[0], Method::POST, "/cluster/tokens", Some(json!({}))).expect(403);

    // Names are scoped to the organization.
    let created =
        tenant.request(EU[0], Method::POST, "/sandbox", Some(json!({ "name": name }))).expect(200).json();
    assert_eq!(
        tenant.request(US, Method::GET, &format!("/sandbox/{name}"), None).json()["id"],
        created["id"]
    );
    assert_eq!(world.get(US, &format!("/sandbox/{name}")).json()["id"], foreign.id);
    tenant.request(EU[0], Method::DELETE, &format!("/sandbox/{name}"), None).expect(200);
    let path = format!("/secret/{}", secret["id"].as_str().unwrap());
    world.api(EU[0], Method::DELETE, &path, None).expect(204);
}

/// Returns a similar ID that does not exist.
fn nonexistent_id(id: &str) -> String {
    format!("{}{}", &id[..id.len() - 4], if id.ends_with("0000") { "1111" } else { "0000" })
}

/// Checks for a timing side channel: neither path may be slower in most pairs. Only relative times count, so
/// machine load does not affect the result.
fn assert_same_timing(tenant: &Tenant<'_>, node: usize, paths: [&str; 2]) {
    let measure = |path: &str| -> Duration {
        let start = Instant::now();
        tenant.request(node, Method::GET, path, None).expect(404);
        start.elapsed()
    };
    let is_first_slower = |pair: &usize| match pair % 2 {
        0 => measure(paths[0]) > measure(paths[1]),
        _ => measure(paths[1]) < measure(paths[0]),
    };
    let slower = (0..TIMING_SAMPLES).filter(is_first_slower).count();
    // The bounds are seven standard deviations from the mean for a fair coin.
    assert!(
        (TIMING_SAMPLES / 4..=TIMING_SAMPLES * 3 / 4).contains(&slower),
        "{} is slower in {slower} of {TIMING_SAMPLES} pairs",
        paths[0]
    );
}
