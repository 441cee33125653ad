//! Moves the differing `[login]` tables of two nodes into the cluster.

use reqwest::Method;
use serde_json::json;

use super::{LoginEnv, NODES, READY_TIMEOUT, token_relay};

const DIFFERENCE: &str = "login.trust_email is true on";

pub(super) fn replace_the_files(env: &LoginEnv) {
    let world = &env.world;
    let config = |arguments: &[&str]| world.atoll(&[&["cluster", "config"][..], arguments].concat());
    let wait_for = |node: usize, path: &str, text: &str, is_present: bool| {
        world.eventually(READY_TIMEOUT, || {
            let body = world.get(node, path).expect(200).body;
            (body.contains(text) == is_present, body)
        });
    };
    let token = env.log_in("ada");
    let as_user = |node: usize, path: &str| env.request(node, &token, Method::GET, path, None, None);
    let wait_for_login_status = |expected: u16| {
        for node in 0..NODES {
            world.eventually(READY_TIMEOUT, || {
                let status = as_user(node, "/users/me").status;
                (status == expected, status)
            });
        }
    };
    wait_for(0, "/cluster", DIFFERENCE, true);
    assert!(!as_user(0, "/cluster").body.contains(DIFFERENCE));
    as_user(0, "/cluster/config").expect(403);
    env.request(0, &token, Method::PATCH, "/cluster/config", Some(json!({ "unset": ["login"] })), None)
        .expect(403);

    let secret = std::fs::read_to_string(world.cluster.node(0).data_dir.join("client-secret")).unwrap();
    let (issuer, client_secret) =
        (format!("login.issuer={}", env.issuer), format!("login.client_secret={secret}"));
    let mut set: Vec<&str> =
        vec!["set", &issuer, &client_secret, "login.client_id=atoll", "login.trust_email=false"];
    assert!(config(&set).unwrap_err().contains("also set login.domains"));
    set.push("login.domains=other.example");
    config(&set).unwrap();
    wait_for_login_status(403);
    wait_for(0, "/cluster", DIFFERENCE, false);
    assert_eq!(config(&["get", "login.client_secret"]).unwrap(), "(set)\n");

    // The provider still receives the client secret after it has been resealed.
    world.api(0, Method::POST, "/cluster/rotate/secret", None).expect(204);
    config(&["set", "login.domains=example.org", "timing.no_leader_ms=7001"]).unwrap();
    wait_for_login_status(200);
    token_relay(env);
    wait_for(1, "/cluster", "To apply timing.no_leader_ms, restart", true);
    let audit =
        format!("/audit/organizations/{}?action=update_cluster_config", world.cluster.ready.organization_id);
    wait_for(0, &audit, "login.domains,timing.no_leader_ms", true);

    config(&["unset", "login", "timing"]).unwrap();
    wait_for(0, "/cluster", DIFFERENCE, true);
    wait_for(0, "/cluster", "await a restart", false);
}
