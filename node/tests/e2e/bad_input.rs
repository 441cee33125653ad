//! Requests that nobody means, made up by a program (schemathesis) from what is documented, through a node that doesn't own
//! the sandbox. Whatever they are, they are answered, the answer says what is wrong, and everything goes on.

use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use atoll_testkit::{Suite, fixture};
use reqwest::Method;
use serde_json::{Value, json};

use crate::Rule;
use crate::organizations::Tenant;
use crate::toolbox::{self, facts, openapi};
use crate::world::{EU, World};

pub const RULES: &[Rule] = &[
    ("no_request_makes_the_daemon_fail_or_hang", of_the_toolbox),
    ("no_request_makes_the_second_interface_fail_or_hang", of_the_second_interface),
    ("no_request_makes_the_first_interface_fail_or_hang", of_the_first_interface),
];

/// Of each operation and phase; the suite `fuzz` uses the second value.
const EXAMPLES_MAX: [&str; 2] = ["4", "15"];
/// What of the second interface is tried; the systematic part takes 40 s.
const PHASES: [&str; 2] = ["fuzzing", "coverage,fuzzing"];
/// A volume or a sandbox may be asked for that is larger than any node.
const NO_ROOM: &str = "[[operations]]
include-operation-id = ['createVolume', 'createSandbox', 'resizeSandbox']
checks.not_a_server_error.expected-statuses = ['2xx', '3xx', '4xx', '503']
";
const REQUEST_DEADLINE_S: &str = "30";
const RUN_DEADLINE: Duration = Duration::from_secs(300);
const RESIDENT_KB_MAX: u64 = 64 * 1024;
/// They make sandboxes without end, take the one that all others are about, or wait as they are told to.
const NOT_TRIED: &str = "^(createSandbox|createSandboxFromSnapshot|forkSandbox|deleteSandbox|captureImage|createSnapshot|waitForSandboxes)$";

/// Returns the index into [`EXAMPLES_MAX`] and [`PHASES`].
fn depth(world: &World) -> usize {
    usize::from(world.suite == Suite::Fuzz)
}

fn of_the_toolbox(world: &World) {
    let schemathesis = fixture("ATOLL_SCHEMATHESIS");
    let facts = std::fs::read_to_string(facts::FILE).expect("the facts are in the tree");
    let document = openapi::document(&serde_json::from_str(&facts).expect("JSON"));
    let sandbox = world.create_with(EU[0], json!({ "labels": toolbox::language() }));
    let node = world.other_than(&sandbox);
    let url = format!("{}/toolbox/{}", world.cluster.node(node).http, sandbox.id);
    let config = include_str!("toolbox/schemathesis.toml");
    let key = &world.cluster.ready.api_key;
    let mut run = Command::new(schemathesis);
    run.args(["run", "openapi.json", "--url", &url, "--phases", "coverage,fuzzing"]);
    answered(world, &mut run, &document, config, key);

    // What was asked may have changed what commands find; it has not changed the daemon.
    let request = world.toolbox(node, &sandbox, Method::GET, "/version");
    assert!(world.send(request).expect(200).json()["version"].is_string());
    // Where it works otherwise may be gone. `cat` reads it all at once; a shell goes back and forth in a text that changes meanwhile.
    let status = json!({ "cwd": "/", "command": "cat /proc/1/status" });
    let request = world.toolbox(node, &sandbox, Method::POST, "/process/execute").json(&status);
    let answer: Value = world.send(request).expect(200).json();
    let resident: u64 = answer["result"]
        .as_str()
        .and_then(|status| status.lines().find_map(|line| line.strip_prefix("VmRSS:")))
        .and_then(|size| size.trim().strip_suffix(" kB")?.parse().ok())
        .unwrap_or_else(|| panic!("{answer}"));
    assert!(resident < RESIDENT_KB_MAX, "the daemon takes {resident} KiB");
}

fn of_the_first_interface(world: &World) {
    /// Most others would make the node call hosts whose names are made up, so they are only read and deleted. The rest is for administrators.
    const TRIED: &str = "^/(sandbox|secret|volumes|api-keys|audit|users|regions|warm-pools|organization|invitations|domains|config)";
    const NOT_TRIED: &str = "^(deleteSandbox|createSandboxSnapshot|setTtl|setAutoDeleteInterval|deleteApiKey.*|deleteOrganization|leaveOrganization|updateOrganizationOtelConfig)$";
    let schemathesis = fixture("ATOLL_SCHEMATHESIS");
    let tenant = Tenant::new(world, "made-up-first");
    let base = world.cluster.api(EU[1]);
    let document = tenant.send(Method::GET, format!("{base}/openapi.json"), None).expect(200).json();
    let made = tenant.send(Method::POST, format!("{base}/sandbox"), Some(json!({}))).expect(200).json();
    let id = made["id"].as_str().expect("an id");
    let organization = tenant.id();
    // So that it cannot fill the nodes.
    let quota = json!({ "totalCpuQuota": 3 });
    world
        .api(EU[1], Method::PATCH, &format!("/organizations/{organization}/quota/eu"), Some(quota))
        .expect(204);
    let config = format!(
        "{NO_ROOM}[[operations]]\ninclude-path-regex = '^/sandbox/.sandboxIdOrName.'\nparameters = {{ 'path.sandboxIdOrName' = '{id}' }}\n\
         [[operations]]\ninclude-path-regex = '^/organizations?/.organizationId.'\nparameters = {{ 'path.organizationId' = '{organization}' }}\n"
    );
    let mut run = Command::new(&schemathesis);
    run.args(["run", "openapi.json", "--url", &base, "--include-path-regex", TRIED]);
    run.args(["--exclude-operation-id-regex", NOT_TRIED, "--phases", PHASES[depth(world)]]);
    answered(world, &mut run, &document, &config, &tenant.key);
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
    answered(world, &mut reads, &document, &config, &tenant.key);

    tenant.send(Method::GET, format!("{base}/sandbox/{id}"), None).expect(200);
}

fn of_the_second_interface(world: &World) {
    let schemathesis = fixture("ATOLL_SCHEMATHESIS");
    // What is left over goes with the organization.
    let tenant = Tenant::new(world, "made-up");
    let base = format!("{}/api/v2", world.cluster.node(EU[1]).http);
    let document = tenant.send(Method::GET, format!("{base}/openapi.json"), None).expect(200).json();
    let made = tenant.send(Method::POST, format!("{base}/sandboxes"), Some(json!({}))).expect(202).json();
    let id = made["id"].as_str().expect("an id");
    let config = format!(
        "{NO_ROOM}[[operations]]\ninclude-path-regex = '^/sandboxes/.id.'\nparameters = {{ 'path.id' = '{id}' }}\n"
    );
    let mut run = Command::new(schemathesis);
    run.args(["run", "openapi.json", "--url", &base, "--exclude-operation-id-regex", NOT_TRIED]);
    run.args(["--phases", PHASES[depth(world)]]);
    answered(world, &mut run, &document, &config, &tenant.key);

    let listed = tenant.send(Method::GET, format!("{base}/sandboxes"), None).expect(200).json();
    assert_eq!(listed["sandboxes"][0]["id"], id, "{listed}");
}

/// Runs it in a folder with the document and the configuration.
fn answered(world: &World, run: &mut Command, document: &Value, config: &str, key: &str) {
    let dir = tempfile::tempdir().expect("a folder");
    let put = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).expect("it is written");
    put("openapi.json", &document.to_string());
    put("schemathesis.toml", config);
    let log = std::fs::File::create(dir.path().join("log")).expect("a file");
    run.args(["--header", &format!("Authorization: Bearer {key}")])
        .args(["--checks", "not_a_server_error,response_schema_conformance"])
        // With more than one worker CPython 3.11 fails now and then: its parser's depth is the interpreter's, not the thread's.
        .args(["--workers", "1"])
        .args(["--max-examples", EXAMPLES_MAX[depth(world)]])
        .args(["--generation-deterministic", "--no-shrink", "--continue-on-failure"])
        .args(["--request-timeout", REQUEST_DEADLINE_S, "--no-color", "--warnings", "off"])
        .current_dir(dir.path())
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("a file"))
        .stderr(log);
    let ended = ended_in_time(run);
    let said = std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
    assert!(ended.is_some_and(|status| status.success()), "{ended:?}\n{said}");
}

fn ended_in_time(run: &mut Command) -> Option<ExitStatus> {
    let mut run = run.spawn().expect("schemathesis runs");
    let deadline = Instant::now() + RUN_DEADLINE;
    loop {
        match run.try_wait().expect("it can be waited for") {
            Some(status) => return Some(status),
            None if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(100)),
            None => {
                run.kill().expect("it is ours");
                run.wait().expect("it is ours");
                return None;
            }
        }
    }
}
