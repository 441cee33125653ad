//! Tests that previews carry what a Node.js server speaks: unusual HTTP exchanges, HTTPS and gRPC.

use std::process::Command;

use atoll_testkit::fixture;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{TestSandbox, US, World};

pub const TESTS: &[TestCase] = &[
    ("preview_protocols_differ_from_a_direct_connection_only_as_documented", differential),
    ("preview_protocols_include_grpc", grpc),
];

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/network/protocols");

fn start_server(world: &World, settings: Value) -> TestSandbox<'_> {
    let sandbox = world.create_with(0, settings);
    for name in ["server.js", "exchanges.py"] {
        let upload = world.toolbox(0, &sandbox, Method::POST, &format!("/files/upload-v2?path={name}"));
        world.send(upload.body(std::fs::read(format!("{PROGRAMS}/{name}")).unwrap())).expect(200);
    }
    let command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=dev \
                   -keyout key.pem -out cert.pem && node server.js";
    world.serve(&sandbox, 8000, command);
    sandbox
}

fn host(world: &World, sandbox: &TestSandbox<'_>, port: u16) -> String {
    format!("{port}-{}.{}", sandbox.id, world.cluster.ready.preview_domain)
}

fn stdout(command: &mut Command) -> Vec<u8> {
    let output = command.current_dir(PROGRAMS).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn differential(world: &World) {
    let sandbox =
        start_server(world, json!({ "public": true, "labels": { "atoll/https-ports": "8443,9000" } }));
    let mut expected = json!({
        "early_response": ["413 too large"],
        "continue_accepted": "100 200 ab",
        "continue_rejected": "413 too large",
        "request_trailers": "200 1",
        "response_trailers": "x-sum: 1",
        "client_half_close": "200 late",
        "server_half_close": "200 all",
        "byte_range": "206 bytes 2-4/10 234",
        "slow_bodies": "abc",
        "aborted_upload": "200 aborted",
        "aborted_download": "200 closed",
        "truncated_response": "IncompleteRead",
    });
    let (code, direct) = world.exec(0, &sandbox, "python3 exchanges.py http://127.0.0.1:8000 localhost");
    assert_eq!(code, 0, "{direct}");
    assert_eq!(serde_json::from_str::<Value>(&direct).unwrap(), expected);

    // docs/guides/previews.md lists these differences.
    expected["request_trailers"] = json!("200 ");
    expected["response_trailers"] = json!("");
    expected["client_half_close"] = json!("RemoteDisconnected");
    for (node, port) in [(sandbox.owner, 8000), (world.non_owner(&sandbox), 8000), (US, 8000), (US, 8443)] {
        let (url, host) = (&world.cluster.node(node).http, host(world, &sandbox, port));
        let results = stdout(Command::new("python3").arg("exchanges.py").arg(url).arg(host));
        assert_eq!(serde_json::from_slice::<Value>(&results).unwrap(), expected, "node {node}, port {port}");
    }

    for _ in 0..4 {
        let upload = world.toolbox(US, &sandbox, Method::POST, "/proxy/8000/reject");
        assert_eq!(world.send(upload.body(vec![0_u8; 2_000_000])).expect(413).body, "too large");
    }
    for (port, cause) in [(9443, "speaks only HTTPS"), (9000, "speaks plain HTTP")] {
        // The fast path takes the first method, and Pingora the second.
        for method in [Method::GET, Method::OPTIONS] {
            let request = world.preview(US, &format!("{port}-{}", sandbox.id), method, "/");
            let body = world.send(request).expect(502).body;
            assert!(body.contains(cause) && body.contains("atoll/https-ports"), "{body}");
        }
    }
}

fn grpc(world: &World) {
    let mut client = Command::new(fixture("ATOLL_GRPC_PYTHON"));
    let labels = json!({ "atoll/https-ports": "9443", "atoll/wake-on-request": "true" });
    let sandbox = start_server(world, json!({ "labels": labels }));
    client.arg("grpc_calls.py").arg(&world.cluster.ready.ca_cert).arg(world.preview_token(&sandbox, 9000));
    for (node, port) in [(sandbox.owner, 9000), (US, 9000), (world.non_owner(&sandbox), 9443)] {
        client
            .arg(world.cluster.node(node).https.trim_start_matches("https://"))
            .arg(host(world, &sandbox, port));
    }
    // The first call wakes the sandbox.
    world.pause(0, &sandbox);
    stdout(&mut client);
}
