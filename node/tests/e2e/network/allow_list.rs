//! Tests that an allowed domain opens no other site at its address, and that common clients work behind the check.

use std::path::Path;

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::json;

use crate::harness::internet::{HOST, Internet, OTHER_HOST, TestCase, sh};
use crate::harness::world::{TestSandbox, World};

pub const TESTS: &[TestCase] = &[("allowed_domain_opens_no_other_site_at_its_address", allow_list)];

fn allow_list(internet: &Internet) {
    internet.use_as_nameserver();
    let cluster = DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), Runtime::Gvisor, 1, "eu");
    let world = World::new(cluster.unwrap_or_else(|error| panic!("{error:#}")));
    let sandbox = world.create_with(0, json!({ "domainAllowList": HOST }));

    run(&world, &sandbox, &only_one_site(&[80, 8080], &[443, 8443]));
    run(&world, &sandbox, &format!("! curl -fksS https://203.0.113.10 -H Host:{OTHER_HOST}"));
    check_package_managers(internet, &world, &sandbox);
    check_build(
        &world,
        json!({ "rules": [format!("allow {HOST}")], "default": "deny" }),
        &[80, 8080],
        &[443, 8443],
    );
    check_build(
        &world,
        json!({ "rules": [format!("deny {OTHER_HOST}")], "default": "allow" }),
        &[80],
        &[443],
    );
}

/// Returns a script that succeeds if [`HOST`] responds on these ports, and [`OTHER_HOST`] is refused at its address.
fn only_one_site(http_ports: &[u16], https_ports: &[u16]) -> String {
    let check = |scheme: &str, port: &u16, refusal: &str| {
        format!(
            "curl -fksS {scheme}://{HOST}:{port} && \
             curl -ksS --connect-to ::{HOST}: {scheme}://{OTHER_HOST}:{port} 2>&1 | grep '{refusal}'"
        )
    };
    let http = http_ports.iter().map(|port| check("http", port, "egress denied"));
    let https = https_ports.iter().map(|port| check("https", port, "alert access denied"));
    // The sandbox has not been given a CA.
    http.chain(https).chain(["test ! -e /etc/ssl/atoll".to_owned()]).collect::<Vec<_>>().join(" && ")
}

/// The clients trust only the host's own CA, so they would fail if the node terminated TLS.
fn check_package_managers(internet: &Internet, world: &World, sandbox: &TestSandbox<'_>) {
    let (script, mirror) = (
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/network/allow_list/mirror.sh"),
        format!("https://{HOST}/mirror"),
    );
    sh(&format!("cd {} && sh {script} {mirror}", internet.path(".").display()));
    let upload = world.toolbox(0, sandbox, Method::POST, "/files/upload-v2?path=/tmp/ca.pem");
    world.send(upload.body(std::fs::read(internet.path("ca.pem")).unwrap())).expect(200);
    let apt = "sudo apt-get -o Dir::Etc::sourcelist=/tmp/sources.list -o Dir::Etc::sourceparts=-";

    for (client, command) in [
        (
            "pip",
            format!("pip install --cert /tmp/ca.pem -i {mirror}/simple --target . hello && python3 hello.py"),
        ),
        (
            "npm",
            format!(
                "npm install --cafile /tmp/ca.pem --registry {mirror}/npm --no-audit hello && node node_modules/hello"
            ),
        ),
        (
            "apt",
            format!(
                "echo 'deb [trusted=yes] http://{HOST}/mirror/apt ./' > /tmp/sources.list && \
                 {apt} update && {apt} install -y hello && cat /opt/hello"
            ),
        ),
        ("git", format!("git -c http.sslCAInfo=/tmp/ca.pem clone {mirror}/hello.git . && cat hello")),
        ("git", format!("git clone git://{HOST}/hello.git . && cat hello")),
    ] {
        let output = run(world, sandbox, &format!("cd $(mktemp -d) && {command}"));
        assert!(output.contains(&format!("hello from {client}")), "{output}");
    }
}

fn check_build(world: &World, policy: serde_json::Value, http_ports: &[u16], https_ports: &[u16]) {
    let ready = &world.cluster.ready;
    let path = format!("/organizations/{}/egress-policy", ready.organization_id);
    world.api(0, Method::PUT, &path, Some(policy)).expect(204);
    // This exit code shows that the checks have passed, and saves the time for an image.
    let dockerfile = format!(
        "FROM {}\nRUN {} && exit 77\n",
        ready.default_snapshot,
        only_one_site(http_ports, https_ports)
    );
    let body = json!({ "buildInfo": { "dockerfileContent": dockerfile } });
    let sandbox = world.track(&world.api(0, Method::POST, "/sandbox", Some(body)).expect(200).json());
    let failed = world.eventually(TIMEOUT, || {
        let info = world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
        (info["state"] == "build_failed", info)
    });
    assert!(failed["errorReason"].as_str().unwrap().contains("code 77"), "{failed}");
}

#[track_caller]
fn run(world: &World, sandbox: &TestSandbox<'_>, command: &str) -> String {
    let (code, output) = world.exec(0, sandbox, command);
    assert_eq!(code, 0, "{command}: {output}");
    output
}
