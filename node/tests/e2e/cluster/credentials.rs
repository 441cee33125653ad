//! Lists and revokes the credentials that control the cluster.

use reqwest::Method;
use serde_json::{Value, json};

use super::membership::{join, run_atoll, stderr, token};
use crate::TestCase;
use crate::harness::world::World;

pub const TESTS: &[TestCase] = &[
    ("revoked_join_token_is_rejected", revoked_token),
    ("credentials_of_other_organizations_are_listed_and_revoked", other_organization),
];

fn run_ok(world: &World, command: &[&str]) -> String {
    let (output, ok) = run_atoll(world, command);
    assert!(ok, "{command:?}: {output}");
    output
}

fn revoked_token(world: &World) {
    let (revoked, kept) = (token(world, 600, 1), token(world, 600, 1));
    let id =
        |token: &str| token.parse::<atoll_certs::join_token::JoinToken>().unwrap().hash().id().to_string();

    run_ok(world, &["cluster", "token", "revoke", &revoked]);

    let listed = run_ok(world, &["cluster", "token", "list"]);
    assert!(listed.contains(&id(&kept)) && !listed.contains(&id(&revoked)), "{listed}");
    let dir = tempfile::tempdir().unwrap();
    let joined = join(world, &revoked, &dir.path().join("data"), 40_070);
    assert!(!joined.status.success() && stderr(&joined).contains("has revoked it"), "{joined:?}");
    run_ok(world, &["cluster", "token", "revoke", &id(&kept)]);
}

fn other_organization(world: &World) {
    const ORGANIZATION: &str = "inventoried";
    const LIST: &str = "/cluster/credentials";
    let create = |path: &str, body: Value| world.api(0, Method::POST, path, Some(body)).expect(201).json();
    let organization = create("/organizations", json!({ "name": ORGANIZATION }));
    let key = |name: &str, administrator: bool, permissions: Value| {
        let body = json!({ "name": name, "administrator": administrator, "permissions": permissions,
            "organizationId": organization["id"] });
        create("/api-keys", body)["value"].as_str().unwrap().to_owned()
    };
    let (hidden, tenant) = (key("hidden", true, Value::Null), key("tenant", false, Value::Null));
    let limited = key("limited", true, json!(["manage:api_keys"]));
    let request = |key: &str, method: Method, path: &str| {
        world.http.request(method, format!("{}{path}", world.cluster.api(0))).bearer_auth(key)
    };
    let secret = json!({ "name": "stored", "value": "never-listed" });
    world.send(request(&tenant, Method::POST, "/secret").json(&secret)).expect(201);

    let listed = run_ok(world, &["cluster", "credential", "list"]);

    let id = |kind: &str, name: &str| {
        let mut rows = listed.lines().map(|line| line.split_whitespace().collect::<Vec<&str>>());
        let row = rows.find(|row| row.len() == 5 && [row[0], row[2], row[3]] == [kind, name, ORGANIZATION]);
        row.map(|row| row[1].to_owned())
    };
    assert!(id("secret", "stored").is_some() && id("administrator-key", "tenant").is_none(), "{listed}");
    assert!(listed.contains(&world.cluster.node(0).id) && !listed.contains("never-listed"), "{listed}");
    let hidden_id = id("administrator-key", "hidden").expect(&listed);
    world.send(request(&tenant, Method::GET, LIST)).expect(403);
    for key in [&tenant, &limited] {
        world.send(request(key, Method::DELETE, &format!("{LIST}/{hidden_id}"))).expect(403);
    }
    world.send(request(&hidden, Method::GET, LIST)).expect(200);

    run_ok(world, &["cluster", "credential", "revoke", &hidden_id]);

    world.send(request(&hidden, Method::GET, LIST)).expect(401);
}
