//! Tests that a secret goes to any host only if its creator asked for that.

use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::internet::{HOST, Internet, OTHER_HOST};
use crate::harness::world::World;

const VALUE: &str = "sk-live-5up3r53cr37";

pub(super) fn e2b_secret_reaches_only_the_domains_of_its_rules(internet: &Internet, world: &World) {
    let e2b = |path: &str, body: Value| {
        let request = world.http.post(format!("{}/e2b{path}", world.cluster.node(0).http));
        world.send(request.header("x-api-key", &world.cluster.ready.api_key).json(&body)).expect(201).json()
    };
    let secret = e2b("/secrets", json!({ "name": "forge", "value": VALUE }));
    let path = format!("/secret/{}", secret["secretID"].as_str().unwrap());
    let secret = world.get(0, &path).expect(200).json();
    let placeholder = secret["placeholder"].as_str().unwrap();
    let rules = json!({ HOST: [{ "transform": { "headers": { "X-Key": "${e2b.secrets.forge}" } } }] });
    let template = &world.cluster.ready.default_snapshot;
    let created =
        e2b("/sandboxes", json!({ "templateID": template, "timeout": 600, "network": { "rules": rules } }));
    let sandbox = format!("/sandbox/{}", created["sandboxID"].as_str().unwrap());
    let tracked = world.track(&world.get(0, &sandbox).expect(200).json());

    for (host, expected) in [(HOST, VALUE), (OTHER_HOST, placeholder)] {
        let (code, output) =
            world.exec(0, &tracked, &format!("curl -sSk https://{host} -H x-key:{placeholder}"));
        assert_eq!(
            (code, internet.last_request()["headers"]["x-key"].as_str()),
            (0, Some(expected)),
            "{output}"
        );
    }

    let variable = json!({ "secrets": [{ "KEY": "forge" }] });
    let attach = || world.api(0, Method::PUT, &format!("{sandbox}/secrets"), Some(variable.clone()));
    world.api(0, Method::PATCH, &path, Some(json!({ "value": "another-value" }))).expect(200);
    for refused in [attach(), world.api(0, Method::POST, "/sandbox", Some(variable.clone()))] {
        assert!(refused.expect(400).body.contains("only header rules can use it"));
    }
    let key = json!({ "name": "secrets", "permissions": ["manage:secrets"] });
    let key = world.api(0, Method::POST, "/api-keys", Some(key)).expect(201).json();
    let widen = world.http.patch(format!("{}{path}", world.cluster.api(0))).json(&json!({ "hosts": [HOST] }));
    world.send(widen.bearer_auth(key["value"].as_str().unwrap())).expect(403);
    world.api(0, Method::PATCH, &path, Some(json!({ "hosts": [HOST] }))).expect(200);
    attach().expect(200);
}
