//! Tests egress policies and the egress log against a simulated internet host.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::json;

use super::secret_hosts::e2b_secret_reaches_only_the_domains_of_its_rules;
use crate::harness::internet::{HOST, Internet, OTHER_HOST, TestCase};
use crate::harness::world::{TestSandbox, World};

const ATOLL: &str = env!("CARGO_BIN_EXE_atoll");
const VALUE: &str = "sk-live-5up3r53cr37";

pub const TESTS: &[TestCase] = &[("egress_rules_are_enforced_and_logged", |it| enforce(it, "shared-kernel"))];
pub const GVISOR_TESTS: &[TestCase] = &[("egress_rules_work_on_gvisor", |it| enforce(it, "gvisor"))];

pub fn rejected_on_docker(world: &World) {
    let (sandbox, policy) = (world.create(0), json!({ "rules": ["deny 192.0.2.1"] }));
    for (method, path, body) in [
        (Method::POST, "/sandbox".to_owned(), json!({ "egressPolicy": policy })),
        (Method::PUT, format!("/sandbox/{}/egress-policy", sandbox.id), policy.clone()),
        (
            Method::PUT,
            format!("/organizations/{}/egress-policy", world.cluster.ready.organization_id),
            policy,
        ),
    ] {
        let rejected = world.api(1, method, &path, Some(body)).expect(400).body;
        assert!(rejected.contains("use nodes with the embedded runtime"), "{rejected}");
    }
}

fn enforce(internet: &Internet, isolation: &str) {
    internet.use_as_nameserver();
    let variables = [("SSL_CERT_FILE", internet.path("authorities.pem").display().to_string())];
    let cluster = DevCluster::start_with(Path::new(ATOLL), Runtime::Embedded, 2, "eu,us", &variables);
    let world = World::new(cluster.unwrap_or_else(|error| panic!("{error:#}")));
    let policy = json!({ "rules": [format!("allow GET {HOST}/repos/**")], "default": "deny", "log": true });
    // API calls go through the other region's node.
    let sandbox = world.create_with(
        0,
        json!({ "target": "us", "egressPolicy": policy, "labels": { "atoll/isolation": isolation } }),
    );

    for scheme in ["https", "http"] {
        let allowed = curl(&world, &sandbox, &format!("{scheme}://{HOST}/x/../repos/{scheme}"));
        assert!(allowed.ends_with("200"), "{allowed}");
        let denied = curl(&world, &sandbox, &format!("-d x {scheme}://{HOST}/repos/a"));
        assert_eq!(denied, "atoll: egress denied by the sandbox rule \"default deny\"\n403");
        assert_eq!(internet.last_request()["path"], format!("/repos/{scheme}"));
    }
    check_updates(&world, &sandbox, &policy);
    check_follow(&world, &sandbox);
    check_scoped_secret(internet, &world, &sandbox);
    e2b_secret_reaches_only_the_domains_of_its_rules(internet, &world);
    check_organization_policy(&world, &sandbox);
    check_rule_set(&world, isolation);

    let log = world.eventually(TIMEOUT, || {
        let log = world.atoll(&["sandbox", "egress", &sandbox.id]).unwrap();
        (log.contains("organization: deny"), log)
    });
    for expected in
        ["allow  dns", "allow  tcp", "deny   http  POST api.example.org:80/repos/a", "secret: only"]
    {
        assert!(log.contains(expected) && !log.contains(VALUE), "{expected}: {log}");
    }
}

fn check_updates(world: &World, sandbox: &TestSandbox<'_>, policy: &serde_json::Value) {
    let path = format!("/sandbox/{}/egress-policy", sandbox.id);
    for invalid in [json!({ "rules": ["deny a.org:22"] }), json!({ "deny": ["a.org"] })] {
        world.api(0, Method::PUT, &path, Some(invalid)).expect(400);
    }
    let settings = format!("/sandbox/{}/network-settings", sandbox.id);
    world.api(0, Method::POST, &settings, Some(json!({ "networkBlockAll": false }))).expect(200);
    assert_eq!(world.get(0, &path).expect(200).json(), *policy);

    let patch = |node, body| world.api(node, Method::PATCH, &path, Some(body));
    let added: Vec<String> = (0..8).map(|n| format!("allow 192.0.2.{n}/32")).collect();
    std::thread::scope(|scope| {
        for (n, rule) in added.iter().enumerate() {
            scope.spawn(move || patch(n % 2, json!({ "add": [rule] })).expect(200));
        }
    });
    // The removal fails if a concurrent addition was lost.
    assert_eq!(patch(0, json!({ "remove": added })).expect(200).json(), *policy);
    patch(0, json!({ "remove": added })).expect(400);
    assert_eq!(patch(1, json!({ "rules": policy["rules"] })).expect(200).json(), *policy);
}

fn check_follow(world: &World, sandbox: &TestSandbox<'_>) {
    // `timeout` ends the command if the test fails.
    let mut follow = Command::new("timeout")
        .args(["120", ATOLL, "sandbox", "egress", &sandbox.id, "--follow", "--denied"])
        .args(["--api-url", &world.cluster.api(0), "--api-key", &world.cluster.ready.api_key])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(follow.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(lines.by_ref().take(2).filter(|line| line.contains("POST")).count(), 2);
    assert!(curl(world, sandbox, OTHER_HOST).contains("Could not resolve"));
    assert!(lines.next().unwrap().contains(&format!("deny   dns   {OTHER_HOST}")));
    drop(lines);
    curl(world, sandbox, OTHER_HOST);
    assert!(follow.wait().unwrap().success(), "a closed pipe must end the command");
}

fn check_scoped_secret(internet: &Internet, world: &World, sandbox: &TestSandbox<'_>) {
    let secret = json!({ "name": "repo", "value": VALUE, "hosts": [format!("GET {HOST}/repos/a/**")] });
    let secret = world.api(0, Method::POST, "/secret", Some(secret)).expect(201).json();
    let secrets = json!({ "secrets": [{ "KEY": "repo" }] });
    world.api(0, Method::PUT, &format!("/sandbox/{}/secrets", sandbox.id), Some(secrets)).expect(200);
    let request = format!("-H X-Key:{} https://{HOST}/repos", secret["placeholder"].as_str().unwrap());
    wait_for(world, sandbox, &format!("{request}/b"), "denied by the secret rule");
    wait_for(world, sandbox, &format!("{request}/a"), "****");
    assert_eq!(internet.last_request()["headers"]["X-Key"], VALUE);
}

fn check_organization_policy(world: &World, sandbox: &TestSandbox<'_>) {
    let without_policy = world.create(0);
    world.atoll(&["sandbox", "egress-policy", &sandbox.id, "--rule", "allow *.example.org"]).unwrap();
    let (by_method, by_path) = (format!("deny POST {OTHER_HOST}"), format!("deny {OTHER_HOST}/private"));
    world.atoll(&["organization", "egress-policy", "--rule", &by_method, "--rule", &by_path]).unwrap();
    let post = format!("-d x https://{OTHER_HOST}");
    for sandbox in [sandbox, &without_policy] {
        wait_for(world, sandbox, &post, "denied by the organization rule");
        wait_for(world, sandbox, &format!("https://{OTHER_HOST}"), "}200");
    }
    check_bucket(world);
    check_build(world);
    let error = world.atoll(&["sandbox", "egress", &without_policy.id]).unwrap_err();
    assert!(error.contains("--log on"), "{error}");
    world.atoll(&["organization", "egress-policy", "--clear"]).unwrap();
    wait_for(world, &without_policy, &format!("-k {post}"), "}200");
}

/// The default action is `allow`, so a set that is skipped would open the network.
fn check_rule_set(world: &World, isolation: &str) {
    let policy = json!({ "rules": ["include shared"] });
    let body = json!({ "target": "us", "egressPolicy": policy, "labels": { "atoll/isolation": isolation } });
    let rejected = world.api(0, Method::POST, "/sandbox", Some(body.clone())).expect(400).body;
    assert!(rejected.contains("there is no egress rule set shared"), "{rejected}");

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("\u{feff}# Shared\r\nallow {HOST} # API\r\ndeny 0.0.0.0/0\r\n")).unwrap();
    let save = ["rule-set", "set", "shared", "--rule-file", file.path().to_str().unwrap()];
    world.atoll(&save).unwrap();
    let sandbox = world.create_with(0, body);
    assert!(curl(world, &sandbox, HOST).ends_with("200"));
    assert!(curl(world, &sandbox, OTHER_HOST).contains("Could not resolve"));
    let fork = world.api(0, Method::POST, &format!("/sandbox/{}/fork", sandbox.id), Some(json!({})));
    let fork = world.track(&fork.expect(200).json());

    world.atoll(&["rule-set", "set", "shared", "--add", &format!("deny POST {HOST}")]).unwrap();
    for sandbox in [&sandbox, &fork] {
        wait_for(world, sandbox, &format!("-d x {HOST}"), "denied by the sandbox rule \"deny POST");
    }
    world.atoll(&["rule-set", "delete", "shared"]).unwrap();
    for sandbox in [&sandbox, &fork] {
        wait_for(world, sandbox, HOST, "Could not resolve");
    }
    world.atoll(&save).unwrap();
    wait_for(world, &sandbox, HOST, "}200");

    for nested in [&["rule-set", "set", "outer"][..], &["organization", "egress-policy"]] {
        let error = world.atoll(&[nested, &["--rule", "include shared"]].concat()).unwrap_err();
        assert!(error.contains("only a sandbox's policy"), "{error}");
    }
    check_rule_set_permissions(world);
}

fn check_rule_set_permissions(world: &World) {
    let key = json!({ "name": "member", "permissions": ["write:sandboxes"] });
    let key = world.api(0, Method::POST, "/api-keys", Some(key)).expect(201).json();
    let url = format!("{}/egress-rule-sets/shared", world.cluster.api(1));
    for (method, body, status) in [
        (Method::GET, json!({}), 200),
        (Method::PUT, json!({ "rules": [] }), 403),
        (Method::PATCH, json!({ "add": ["allow a.org"] }), 403),
        (Method::DELETE, json!({}), 403),
    ] {
        let request = world.http.request(method, &url).bearer_auth(key["value"].as_str().unwrap());
        world.send(request.json(&body)).expect(status);
    }
    let organization_id = &world.cluster.ready.organization_id;
    let audit = format!(
        "/audit/organizations/{organization_id}?targetType=egress_rule_set&action=delete&statusCode=204"
    );
    world.eventually(TIMEOUT, || {
        let entries = world.get(0, &audit).expect(200).json();
        (entries["items"][0]["targetId"] == "shared", entries)
    });
}

fn check_bucket(world: &World) {
    let bucket = json!({
        "endpoint": format!("https://{OTHER_HOST}"), "bucket": "data", "accessKeyId": "id", "secretAccessKey": "key",
    });
    let volume = json!({ "name": "denied", "bucket": bucket });
    let rejected = world.api(0, Method::POST, "/volumes", Some(volume)).expect(400).body;
    assert!(rejected.contains("denied by the organization rule"), "{rejected}");
}

/// The build gets as far as its ADD only if RUN reaches the allowed host and not the denied one.
fn check_build(world: &World) {
    let dockerfile = format!(
        "FROM {}\nRUN curl -fsS {HOST} && ! curl -sS -d x {OTHER_HOST}\nADD http://{OTHER_HOST}/private /file\n",
        world.cluster.ready.default_snapshot
    );
    let body = json!({ "buildInfo": { "dockerfileContent": dockerfile } });
    let sandbox = world.track(&world.api(0, Method::POST, "/sandbox", Some(body)).expect(200).json());
    let failed = world.eventually(TIMEOUT, || {
        let info = world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
        (info["state"] == "build_failed", info)
    });
    assert!(failed["errorReason"].as_str().unwrap().contains("/private: egress denied"), "{failed}");
}

#[track_caller]
fn wait_for(world: &World, sandbox: &TestSandbox<'_>, arguments: &str, expected: &str) {
    world.eventually(TIMEOUT, || {
        let output = curl(world, sandbox, arguments);
        (output.contains(expected), output)
    });
}

/// Returns the body or the error, followed by the status code.
fn curl(world: &World, sandbox: &TestSandbox<'_>, arguments: &str) -> String {
    world.exec(0, sandbox, &format!("curl -sS --path-as-is -w '%{{http_code}}' {arguments}")).1
}
