//! Tests who may log in if the provider is configured without `domains`.

use reqwest::Method;
use serde_json::{Value, json};

use super::{LoginEnv, NODES, READY_TIMEOUT};

pub(super) fn only_invited_and_existing_users_by_default(env: &LoginEnv) {
    let world = &env.world;
    let config = |arguments: &[&str]| world.atoll(&[&["cluster", "config"][..], arguments].concat()).unwrap();
    let get = |node, token: &str, path: &str| env.request(node, token, Method::GET, path, None, None);
    let wait_for = |token: &str, expected: &str| {
        for node in 0..NODES {
            world.eventually(READY_TIMEOUT, || {
                let body = get(node, token, "/users/me").body;
                (body.contains(expected), body)
            });
        }
    };
    let secret = std::fs::read_to_string(world.cluster.node(0).data_dir.join("client-secret")).unwrap();
    let (issuer, secret) = (format!("login.issuer={}", env.issuer), format!("login.client_secret={secret}"));
    let [ada, stranger, dora, mallory, erin] =
        ["ada", "stranger", "dora", "mallory", "erin"].map(|it| env.log_in(it));
    // The stored table must first replace every setting of the files.
    config(&[
        "set",
        &issuer,
        &secret,
        "login.client_id=atoll",
        "login.trust_email=false",
        "login.domains=a.test",
    ]);
    wait_for(&ada, "a.test");
    config(&["unset", "login.domains"]);
    wait_for(&ada, "emailVerified");
    let organizations = || world.get(0, "/organizations").expect(200).json().as_array().unwrap().len();
    let before = organizations();

    wait_for(&stranger, "has no invitation");

    let base = format!("/organizations/{}", world.cluster.ready.organization_id);
    let invite = |name: &str| -> Value {
        let body = json!({ "email": format!("{name}@example.org"), "role": "member", "assignedRoleIds": [] });
        world.api(0, Method::POST, &format!("{base}/invitations"), Some(body)).expect(201).json()
    };
    invite("mallory");
    assert!(get(1, &mallory, "/users/me").expect(403).body.contains("not verified"));
    let accept = format!("/organizations/invitations/{}/accept", invite("dora")["id"].as_str().unwrap());
    assert_eq!(get(1, &dora, "/organizations").expect(200).json(), json!([]));
    for path in ["/sandbox", "/api-keys"] {
        env.request(1, &dora, Method::POST, path, Some(json!({ "name": "early" })), None).expect(403);
    }
    env.request(1, &dora, Method::POST, &accept, None, None).expect(200);
    get(1, &dora, "/sandbox").expect(200);
    env.request(1, &dora, Method::POST, &format!("{base}/leave"), None, None).expect(204);
    wait_for(&dora, "has no invitation");
    assert_eq!(organizations(), before);

    let key = world.atoll(&["user", "create", "erin@example.org"]).unwrap();
    env.request(1, key.trim(), Method::POST, "/users/me/link", Some(json!({ "idToken": erin })), None)
        .expect(200);
    get(1, &erin, "/sandbox").expect(200);

    config(&["set", "login.domains=*"]);
    wait_for(&stranger, "emailVerified");
    assert_eq!(get(0, &stranger, "/organizations").expect(200).json()[0]["personal"], true);
}
