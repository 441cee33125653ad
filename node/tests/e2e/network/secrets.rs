//! Tests secret injection, which lets a sandbox use a key without seeing it. The cluster runs in its own
//! network namespace, because the receiving host must have a public address.

use std::path::Path;

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::internet::{HOST, Internet, OTHER_HOST, TestCase};
use crate::harness::world::{TestSandbox, World};

const VALUE: &str = "sk-live-5up3r53cr37";
const ROTATED_VALUE: &str = "sk-live-rotated";

pub const TESTS: &[TestCase] = &[("secret_reaches_the_host_but_not_the_sandbox", injection)];

pub const GVISOR_TESTS: &[TestCase] = &[("secret_injection_works_on_gvisor", on_gvisor)];

pub const DOCKER_TESTS: &[crate::TestCase] = &[
    ("docker_rejects_secrets", no_secrets),
    ("docker_rejects_egress_policies", crate::network::egress::rejected_on_docker),
];

fn no_secrets(world: &World) {
    let secret = json!({ "name": "docker", "value": VALUE });
    let secret = world.api(0, Method::POST, "/secret", Some(secret)).expect(201).json();
    let secrets = json!({ "secrets": [{ "KEY": "docker" }] });
    let sandbox = world.create(0);
    let path = format!("/sandbox/{}/secrets", sandbox.id);
    for (method, path) in [(Method::POST, "/sandbox"), (Method::PUT, &path)] {
        let rejected = world.api(1, method, path, Some(secrets.clone())).expect(400).body;
        assert!(rejected.contains("use nodes with the embedded runtime"), "{rejected}");
    }
    let path = format!("/secret/{}", secret["id"].as_str().expect("an id"));
    world.api(2, Method::DELETE, &path, None).expect(204);
}

/// Returns the environment variables that make a node trust the host's certificate.
fn trust_variables(internet: &Internet) -> [(&'static str, String); 1] {
    [("SSL_CERT_FILE", internet.path("authorities.pem").display().to_string())]
}

/// Starts a cluster with the secret `prod`, and returns the cluster and the secret.
fn cluster_with_secret(internet: &Internet) -> (World, Value) {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let cluster = DevCluster::start_with(atoll, Runtime::Embedded, 2, "eu,eu", &trust_variables(internet));
    let world = World::new(cluster.unwrap_or_else(|error| panic!("{error:#}")));
    let secret = json!({ "name": "prod", "value": VALUE, "hosts": [HOST] });
    let secret = world.api(0, Method::POST, "/secret", Some(secret)).expect(201).json();
    (world, secret)
}

fn on_gvisor(internet: &Internet) {
    let (world, _) = cluster_with_secret(internet);
    let sandbox = world
        .create_with(0, json!({ "secrets": [{ "KEY": "prod" }], "labels": { "atoll/isolation": "gvisor" } }));
    add_hosts_entries(&world, &sandbox);
    check_common_clients(internet, &world, &sandbox);
}

fn injection(internet: &Internet) {
    let (world, secret) = cluster_with_secret(internet);
    let placeholder = secret["placeholder"].as_str().expect("a placeholder");
    let sandbox = world.create_with(0, json!({ "secrets": [{ "KEY": "prod" }] }));
    add_hosts_entries(&world, &sandbox);

    assert_eq!(run(&world, &sandbox, "echo $KEY"), format!("{placeholder}\n"));
    check_common_clients(internet, &world, &sandbox);
    check_go_client(internet, &world, &sandbox);
    let pinned = format!("curl -sS --pinnedpubkey sha256//{} https://{HOST}", internet.pin());
    let (code, output) = world.exec(0, &sandbox, &pinned);
    assert!(code == 90 && output.contains("pinned public key"), "{code}: {output}");
    run(&world, &sandbox, &pinned.replace(HOST, OTHER_HOST).replace("-sS", "-sSk"));
    // Other hosts get only the placeholder, even with a valid certificate.
    run(&world, &sandbox, &format!("curl -sSk https://{OTHER_HOST} -H \"X-Key: $KEY\""));
    assert_eq!(internet.last_request()["headers"]["X-Key"], placeholder);

    let path = format!("/secret/{}", secret["id"].as_str().unwrap());
    world.api(1, Method::PATCH, &path, Some(json!({ "value": ROTATED_VALUE }))).expect(200);
    wait_until_injected(internet, &world, &sandbox, "/new-value");
    // Injection resumes after a node restart, which the sandbox survives.
    world.cluster.kill(sandbox.owner).unwrap();
    let atoll = Path::new(&world.cluster.node(sandbox.owner).restart_command[0]);
    world.cluster.restart_with(sandbox.owner, atoll, &trust_variables(internet)).unwrap();
    world.eventually(TIMEOUT, || {
        let ready = world.http.get(format!("{}/health/ready", world.cluster.api(sandbox.owner)));
        let ready = world.try_send(ready).is_ok_and(|response| response.status == 200);
        (ready, ready)
    });
    wait_until_injected(internet, &world, &sandbox, "/restarted-node");

    // Rotating the cluster secret must preserve the value, which has its own key, and the sandbox's CA, which
    // running programs read only once.
    let sandbox_ca = run(&world, &sandbox, "cat $NODE_EXTRA_CA_CERTS");
    world.api(0, Method::POST, "/cluster/rotate/secret", None).expect(204);
    wait_until_injected(internet, &world, &sandbox, "/new-cluster-secret");
    assert_eq!(run(&world, &sandbox, "cat $NODE_EXTRA_CA_CERTS"), sandbox_ca);
    let error = world.api(0, Method::PATCH, &path, Some(json!({ "value": "a\nb" }))).expect(400).body;
    assert!(error.contains("set everywhere to true"), "{error}");

    check_live_updates(internet, &world, placeholder);
    let rejected = world.api(0, Method::POST, "/sandbox", Some(json!({ "secrets": [{ "KEY": "nowhere" }] })));
    assert!(
        rejected.expect(400).body.contains("no secret named"),
        "the error must report the unknown secret"
    );
    for path in ["/secret", &path, &format!("/sandbox/{}", sandbox.id)] {
        assert!(!world.get(0, path).expect(200).body.contains("sk-live"), "{path}");
    }
}

/// Adds the test hosts to `/etc/hosts`, since this network has no DNS server.
fn add_hosts_entries(world: &World, sandbox: &TestSandbox<'_>) {
    run(world, sandbox, &format!("echo 203.0.113.10 {HOST} {OTHER_HOST} | sudo tee -a /etc/hosts"));
}

fn check_common_clients(internet: &Internet, world: &World, sandbox: &TestSandbox<'_>) {
    let python = format!(
        "python3 -c 'import os, urllib.request as r; print(r.urlopen(r.Request(\"https://{HOST}\", headers={{\"X-Key\": os.environ[\"KEY\"]}})).read())'"
    );
    let node = format!(
        "node -e 'fetch(\"https://{HOST}\", {{headers: {{\"X-Key\": process.env.KEY}}}}).then(r => r.text()).then(console.log)'"
    );
    // Install certifi now, from pip's copy.
    run(world, sandbox, "cp -r $(python3 -c 'import pip._vendor.certifi as c; print(c.__path__[0])') .");
    let certifi = python
        .replace("import os,", "import certifi, os, ssl,")
        .replace(")).read()", "), context=ssl.create_default_context(cafile=certifi.where())).read()");
    run(
        world,
        sandbox,
        "grep -q /etc/ssl/atoll/nssdb .pki/nssdb/pkcs11.txt && test -r /etc/ssl/atoll/nssdb/cert9.db",
    );
    let curl = format!("curl -sS https://{HOST} -H \"X-Key: $KEY\"");
    // `sudo` clears the environment variables that some programs use to find the CA.
    for program in [
        &*curl,
        &python,
        &certifi,
        &node,
        &format!("sudo KEY=$KEY {curl}"),
        &format!("sudo KEY=$KEY {python}"),
    ] {
        let echoed = run(world, sandbox, program);
        assert_eq!(internet.last_request()["headers"]["X-Key"], VALUE, "{program}");
        assert!(echoed.contains(&"*".repeat(VALUE.len())) && !echoed.contains(VALUE), "{program}: {echoed}");
    }
}

fn check_go_client(internet: &Internet, world: &World, sandbox: &TestSandbox<'_>) {
    let upload = world.toolbox(sandbox.owner, sandbox, Method::POST, "/files/upload-v2?path=/tmp/rclone");
    world.send(upload.body(std::fs::read("/usr/bin/rclone").expect("rclone is installed"))).expect(200);
    let command = format!("/tmp/rclone copyurl --stdout --header \"X-Go: $KEY\" https://{HOST}/");
    // Also run under sudo, without the environment variables.
    run(world, sandbox, &format!("chmod +x /tmp/rclone && {command} && sudo {command} && rm /tmp/rclone"));
    assert_eq!(internet.last_request()["headers"]["X-Go"], VALUE);
}

fn check_live_updates(internet: &Internet, world: &World, placeholder: &str) {
    let sandbox = world.create(1);
    add_hosts_entries(world, &sandbox);
    let set = |secrets: Value| {
        let path = format!("/sandbox/{}/secrets", sandbox.id);
        world.api(0, Method::PUT, &path, Some(json!({ "secrets": secrets }))).expect(200);
    };
    let wait_for_value = |expected: &str| {
        world.eventually(TIMEOUT, || {
            let variable = run(world, &sandbox, "echo \"${KEY:-none}\"");
            (variable.trim() == expected, variable)
        })
    };

    set(json!([{ "KEY": "prod" }]));
    wait_for_value(placeholder);
    wait_until_injected(internet, world, &sandbox, "/attached");
    set(json!([]));
    wait_for_value("none");
    run(world, &sandbox, &format!("curl -sSk https://{HOST} -H 'X-Key: {placeholder}'"));
    assert_eq!(internet.last_request()["headers"]["X-Key"], placeholder);
}

/// Waits until the host receives the rotated value. Each call needs its own `url_path`, so that the request
/// of an earlier call does not satisfy it.
#[track_caller]
fn wait_until_injected(internet: &Internet, world: &World, sandbox: &TestSandbox<'_>, url_path: &str) {
    let _sent = world.eventually(TIMEOUT, || {
        let path = "/process/execute";
        let command = format!("curl -sS --max-time 5 https://{HOST}{url_path} -H \"X-Key: $KEY\"");
        let request = world
            .toolbox(1 - sandbox.owner, sandbox, Method::POST, path)
            .json(&json!({ "command": command }));
        let output = world.try_send(request).map(|response| response.body);
        let seen = internet.last_request();
        let injected = seen["path"] == url_path && seen["headers"]["X-Key"] == ROTATED_VALUE;
        (injected, (seen, output.map_err(|error| error.to_string())))
    });
}

#[track_caller]
fn run(world: &World, sandbox: &TestSandbox<'_>, command: &str) -> String {
    let (code, output) = world.exec(1 - sandbox.owner, sandbox, &format!("sh -c {}", quoted(command)));
    assert_eq!(code, 0, "{command}: {output}");
    output
}

fn quoted(command: &str) -> String {
    format!("'{}'", command.replace('\'', r"'\''"))
}
