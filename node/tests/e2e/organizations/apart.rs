//! Tests that an organization can learn nothing about another.

use std::time::{Duration, Instant};

use atoll_testkit::dev::Runtime;
use reqwest::Method;
use serde_json::json;

use super::Tenant;
use crate::world::{EU, US, World};

/// The number of request pairs in a timing comparison.
const TIMED: usize = 200;

pub fn apart(world: &World) {
    let name = format!("both-{}", world.cluster.runtime.name());
    let theirs = world.create_with(EU[0], json!({ "name": name, "public": false }));
    let secret = json!({ "name": name, "value": "hidden", "hosts": ["example.com"] });
    let secret = world.api(EU[0], Method::POST, "/secret", Some(secret)).expect(201).json();
    let own = world.get(EU[0], "/organizations").expect(200).json()[0]["id"].as_str().unwrap().to_owned();
    let tenant = Tenant::new(world, "apart");
    let third = Tenant::new(world, "apart-third");
    let registry = json!({ "name": name, "url": "registry.example.org", "username": "u", "password": "p" });
    let pool = json!({ "snapshot": world.cluster.ready.default_snapshot, "pool": 1 });
    let mut things = vec![("/docker-registry", registry), ("/warm-pools", pool)];
    if world.cluster.runtime != Runtime::Docker {
        things.push(("/volumes", json!({ "name": name })));
    }
    let made = |(list, body)| {
        let made = third.ask(EU[0], Method::POST, list, Some(body));
        (list, made.json()["id"].as_str().unwrap_or_else(|| panic!("{list}: {}", made.body)).to_owned())
    };
    let mut things: Vec<(&str, String)> = things.into_iter().map(made).collect();
    things.push(("/secret", secret["id"].as_str().unwrap().to_owned()));
    let ssh = world
        .api(EU[0], Method::POST, &format!("/sandbox/{}/ssh-access", theirs.id), None)
        .expect(200)
        .json();

    for node in [EU[0], EU[2], US] {
        for list in ["/volumes", "/secret", "/docker-registry", "/warm-pools"] {
            assert_eq!(tenant.ask(node, Method::GET, list, None).expect(200).json(), json!([]), "{list}");
        }
        let listed = tenant.ask(node, Method::GET, "/sandbox", None).expect(200).json();
        assert_eq!(listed["items"], json!([]));
        let keys = tenant.ask(node, Method::GET, "/api-keys", None).expect(200).json();
        assert_eq!(keys.as_array().unwrap().len(), 1, "{keys}");
        let organizations = tenant.ask(node, Method::GET, "/organizations", None).expect(200).json();
        assert_eq!(organizations.as_array().unwrap().len(), 1, "{organizations}");
        tenant.ask(node, Method::GET, &format!("/organizations/{own}"), None).expect(403);

        // The response must not reveal whether the resource exists.
        for (list, id) in &things {
            let [of_theirs, of_nobodys] = [id.clone(), nobodys_like(id)].map(|id| {
                let answer = tenant.ask(node, Method::DELETE, &format!("{list}/{id}"), None);
                (answer.status, answer.json()["message"].as_str().unwrap_or_default().replace(&id, "ID"))
            });
            assert_eq!((of_theirs.0, &of_theirs), (404, &of_nobodys), "{list}");
        }
        let validate = format!("/sandbox/ssh-access/validate?token={}", ssh["token"].as_str().unwrap());
        let validated = tenant.ask(node, Method::GET, &validate, None).expect(200);
        assert!(
            validated.json()["valid"] == false && !validated.body.contains(&theirs.id),
            "{}",
            validated.body
        );
        let nobodys = nobodys_like(&theirs.id);
        for (method, path) in [
            (Method::GET, ""),
            (Method::POST, "/stop"),
            (Method::POST, "/ssh-access"),
            (Method::GET, "/ports/3000/preview-url"),
            (Method::GET, "/signing-key"),
            (Method::DELETE, ""),
        ] {
            let [of_theirs, of_nobodys] = [&theirs.id, &nobodys].map(|id| {
                let answer = tenant.ask(node, method.clone(), &format!("/sandbox/{id}{path}"), None);
                (answer.status, answer.json()["message"].as_str().unwrap().replace(id.as_str(), "ID"))
            });
            assert_eq!((of_theirs.0, &of_theirs), (404, &of_nobodys), "{method} {path}");
            tenant.ask(node, method, &format!("/sandbox/{name}{path}"), None).expect(404);
        }
        let toolbox = |id: &str| {
            let url = format!("{}/toolbox/{id}/process/execute", world.cluster.node(node).http);
            tenant.send(Method::POST, url, Some(json!({ "command": "id" }))).status
        };
        assert_eq!(toolbox(&theirs.id), toolbox(&nobodys));
        assert!(toolbox(&theirs.id) >= 400);
        let preview = world.preview(node, &format!("3000-{}", theirs.id), Method::GET, "/");
        assert!(world.send(preview.bearer_auth(&tenant.key)).status >= 400);
    }
    takes_as_long(
        &tenant,
        EU[1],
        [&format!("/sandbox/{}", theirs.id), &format!("/sandbox/{}", nobodys_like(&theirs.id))],
    );
    takes_as_long(
        &tenant,
        US,
        [&format!("/sandbox/{name}"), &format!("/sandbox/{}", name.replace("both", "none"))],
    );
    let with_secret = json!({ "secrets": [{ "KEY": name }] });
    let refused = tenant.ask(EU[0], Method::POST, "/sandbox", Some(with_secret));
    assert!((400..500).contains(&refused.status), "{}", refused.body);
    tenant.ask(EU[0], Method::POST, "/organizations", Some(json!({ "name": "another" }))).expect(403);
    tenant.ask(EU[0], Method::POST, "/cluster/tokens", Some(json!({}))).expect(403);

    // Names are scoped to the organization.
    let made = tenant.ask(EU[0], Method::POST, "/sandbox", Some(json!({ "name": name }))).expect(200).json();
    assert_eq!(tenant.ask(US, Method::GET, &format!("/sandbox/{name}"), None).json()["id"], made["id"]);
    assert_eq!(world.get(US, &format!("/sandbox/{name}")).json()["id"], theirs.id);
    tenant.ask(EU[0], Method::DELETE, &format!("/sandbox/{name}"), None).expect(200);
    let path = format!("/secret/{}", secret["id"].as_str().unwrap());
    world.api(EU[0], Method::DELETE, &path, None).expect(204);
}

/// Returns a similar ID that does not exist.
fn nobodys_like(id: &str) -> String {
    format!("{}{}", &id[..id.len() - 4], if id.ends_with("0000") { "1111" } else { "0000" })
}

/// Checks for a timing side channel: neither path may be slower in most pairs. Only relative times count, so
/// machine load does not affect the result.
fn takes_as_long(tenant: &Tenant<'_>, node: usize, paths: [&str; 2]) {
    let took = |path: &str| -> Duration {
        let began = Instant::now();
        tenant.ask(node, Method::GET, path, None).expect(404);
        began.elapsed()
    };
    let is_first_slower = |pair: &usize| match pair % 2 {
        0 => took(paths[0]) > took(paths[1]),
        _ => took(paths[1]) < took(paths[0]),
    };
    let slower = (0..TIMED).filter(is_first_slower).count();
    // The bounds are seven standard deviations from the mean for a fair coin.
    assert!(
        (TIMED / 4..=TIMED * 3 / 4).contains(&slower),
        "{} is slower in {slower} of {TIMED} pairs",
        paths[0]
    );
}
