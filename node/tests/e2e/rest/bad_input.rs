//! Fuzzes the documented APIs with Schemathesis, through a node that does not own the sandbox. Every request
//! must get a well-formed response, and the servers must keep running.

use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use atoll_testkit::{Suite, fixture};
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::auth::organizations::Tenant;
use crate::harness::world::{EU, World};
use crate::sandboxes::toolbox::{self, openapi, spec};

pub const TESTS: &[TestCase] = &[
    ("toolbox_survives_fuzzing", fuzz_toolbox),
    ("api_v2_survives_fuzzing", fuzz_api_v2),
    ("api_v1_survives_fuzzing", fuzz_api_v1),
];

/// The maximum number of examples per operation and phase. The `fuzz` suite uses the second value.
const MAX_EXAMPLES: [&str; 2] = ["4", "15"];
/// The Schemathesis phases for the REST APIs. The coverage phase takes 40 s on API v2.
const PHASES: [&str; 2] = ["fuzzing", "coverage,fuzzing"];
/// Allows 503 where a request may ask for a volume or sandbox that is larger than any node. Allows 501 on
/// the paths that also have an operation that Atoll deliberately does not implement.
const EXPECTED_STATUSES: &str = "[[operations]]
include-operation-id = ['createVolume', 'createSandbox', 'resizeSandbox']
checks.not_a_server_error.expected-statuses = ['2xx', '3xx', '4xx', '503']
[[operations]]
include-path-regex = '^/(regions|runners|users)|/(otel-config|secrets)$'
checks.not_a_server_error.expected-statuses = ['2xx', '3xx', '4xx', '501']
";
const REQUEST_TIMEOUT_S: &str = "30";
const RUN_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_RSS_KB: u64 = 64 * 1024;
/// These operations would create unbounded resources, delete the sandbox under test, or block by design.
const EXCLUDED_OPERATIONS: &str = "^(createSandbox|createSandboxFromSnapshot|forkSandbox|deleteSandbox|captureImage|createSnapshot|waitForSandboxes)$";

/// Returns the index into [`MAX_EXAMPLES`] and [`PHASES`].
fn depth(world: &World) -> usize {
    usize::from(world.suite == Suite::Fuzz)
}

fn fuzz_toolbox(world: &World) {
    let schemathesis = fixture("ATOLL_SCHEMATHESIS");
    let text = std::fs::read_to_string(spec::FILE).expect("read the toolbox spec");
    let document = openapi::document(&serde_json::from_str(&text).expect("JSON"));
    let sandbox = world.create_with(EU[0], json!({ "labels": toolbox::language() }));
    let node = world.non_owner(&sandbox);
    let url = format!("{}/toolbox/{}", world.cluster.node(node).http, sandbox.id);
    let config = include_str!("bad_input/schemathesis.toml");
    let key = &world.cluster.ready.api_key;
    let mut run = Command::new(schemathesis);
    run.args(["run", "openapi.json", "--url", &url, "--phases", "coverage,fuzzing"]);
    run_schemathesis(world, &mut run, &document, config, key);

    // The requests may have damaged the sandbox's files, but the daemon must still work.
    let request = world.toolbox(node, &sandbox, Method::GET, "/version");
    assert!(world.send(request).expect(200).json()["version"].is_string());
    // The default working directory may have been deleted. Use `cat`, which reads the file in one call,
    // whereas a shell would seek in it while it changes.
    let status = json!({ "cwd": "/", "command": "cat /proc/1/status" });
    let request = world.toolbox(node, &sandbox, Method::POST, "/process/execute").json(&status);
    let response: Value = world.send(request).expect(200).json();
    let resident: u64 = response["result"]
        .as_str()
        .and_then(|status| status.lines().find_map(|line| line.strip_prefix("VmRSS:")))
        .and_then(|size| size.trim().strip_suffix(" kB")?.parse().ok())
        .unwrap_or_else(|| panic!("{response}"));
    assert!(resident < MAX_RSS_KB, "the daemon takes {resident} KiB");
}

fn fuzz_api_v1(world: &World) {
    /// The paths that are fuzzed with every method. Most others would make the node contact random hosts, so
    /// they only get reads and deletes. The rest require an administrator.
    const INCLUDED_PATHS: &str = "^/(sandbox|secret|volumes|api-keys|audit|users|regions|warm-pools|organization|invitations|domains|config)";
    const EXCLUDED_OPERATIONS: &str = "^(deleteSandbox|createSandboxSnapshot|setTtl|setAutoDeleteInterval|deleteApiKey.*|deleteOrganization|leaveOrganization|updateOrganizationOtelConfig)$";
    let schemathesis = fixture("ATOLL_SCHEMATHESIS");
    let tenant = Tenant::new(world, "made-up-first");
    let base = world.cluster.api(EU[1]);
    let document = tenant.send(Method::GET, format!("{base}/openapi.json"), None).expect(200).json();
    let created = tenant.send(Method::POST, format!("{base}/sandbox"), Some(json!({}))).expect(200).json();
    let id = created["id"].as_str().expect("an id");
    let organization = tenant.id();
    // The quota stops the fuzzer from exhausting the nodes' capacity.
    let quota = json!({ "totalCpuQuota": 3 });
    world
        .api(EU[1], Method::PATCH, &format!("/organizations/{organization}/quota/eu"), Some(quota))
        .expect(204);
    let config = format!(
        "{EXPECTED_STATUSES}[[operations]]\ninclude-path-regex = '^/sandbox/.sandboxIdOrName.'\nparameters = {{ 'path.sandboxIdOrName' = '{id}' }}\n\
         [[operations]]\ninclude-path-regex = '^/organizations?/.organizationId.'\nparameters = {{ 'path.organizationId' = '{organization}' }}\n"
    );
    let mut run = Command::new(&schemathesis);
    run.args(["run", "openapi.json", "--url", &base, "--include-path-regex", INCLUDED_PATHS]);
    run.args(["--exclude-operation-id-regex", EXCLUDED_OPERATIONS, "--phases", PHASES[depth(world)]]);
    run_schemathesis(world, &mut run, &document, &config, &tenant.key);
    let mut reads = Command::new(&schemathesis);
    reads.args([
        "run",
        "openapi.json",
        "--url",
        &base,
        "--include-path-regex",
        "^/(snapshots|docker-registry|webhooks)",
    ]);
    reads.args(["--exclude-method-regex", "POST|PUT|PATCH", "--phases", PHASES[depth(world)]]);
    run_schemathesis(world, &mut reads, &document, &config, &tenant.key);

    tenant.send(Method::GET, format!("{base}/sandbox/{id}"), None).expect(200);
}

fn fuzz_api_v2(world: &World) {
    let schemathesis = fixture("ATOLL_SCHEMATHESIS");
    // Leftover resources are deleted with the organization.
    let tenant = Tenant::new(world, "made-up");
    let base = format!("{}/api/v2", world.cluster.node(EU[1]).http);
    let document = tenant.send(Method::GET, format!("{base}/openapi.json"), None).expect(200).json();
    let created = tenant.send(Method::POST, format!("{base}/sandboxes"), Some(json!({}))).expect(202).json();
    let id = created["id"].as_str().expect("an id");
    let config = format!(
        "{EXPECTED_STATUSES}[[operations]]\ninclude-path-regex = '^/sandboxes/.id.'\nparameters = {{ 'path.id' = '{id}' }}\n"
    );
    let mut run = Command::new(schemathesis);
    run.args(["run", "openapi.json", "--url", &base, "--exclude-operation-id-regex", EXCLUDED_OPERATIONS]);
    run.args(["--phases", PHASES[depth(world)]]);
    run_schemathesis(world, &mut run, &document, &config, &tenant.key);

    let listed = tenant.send(Method::GET, format!("{base}/sandboxes"), None).expect(200).json();
    assert_eq!(listed["sandboxes"][0]["id"], id, "{listed}");
}

/// Runs Schemathesis in a temporary directory with the given OpenAPI document and configuration, and asserts
/// that it passes.
fn run_schemathesis(world: &World, run: &mut Command, document: &Value, config: &str, key: &str) {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let put = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).expect("write the file");
    put("openapi.json", &document.to_string());
    put("schemathesis.toml", config);
    let log = std::fs::File::create(dir.path().join("log")).expect("create a file");
    run.args(["--header", &format!("Authorization: Bearer {key}")])
        .args(["--checks", "not_a_server_error,response_schema_conformance"])
        // CPython 3.11 fails intermittently with multiple workers, because its parser tracks recursion depth
        // per interpreter rather than per thread.
        .args(["--workers", "1"])
        .args(["--max-examples", MAX_EXAMPLES[depth(world)]])
        .args(["--generation-deterministic", "--no-shrink", "--continue-on-failure"])
        .args(["--request-timeout", REQUEST_TIMEOUT_S, "--no-color", "--warnings", "off"])
        .current_dir(dir.path())
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("create a file"))
        .stderr(log);
    let exit_status = run_with_timeout(run);
    let output = std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
    assert!(exit_status.is_some_and(|status| status.success()), "{exit_status:?}\n{output}");
}

fn run_with_timeout(run: &mut Command) -> Option<ExitStatus> {
    let mut run = run.spawn().expect("schemathesis runs");
    let deadline = Instant::now() + RUN_TIMEOUT;
    loop {
        match run.try_wait().expect("poll schemathesis") {
            Some(status) => return Some(status),
            None if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(100)),
            None => {
                run.kill().expect("terminate schemathesis");
                run.wait().expect("terminate schemathesis");
                return None;
            }
        }
    }
}
