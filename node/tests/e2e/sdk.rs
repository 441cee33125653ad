//! Tests the unmodified public SDKs: one scenario across three nodes, and every method through a node that
//! does not own the sandbox.

use std::path::Path;
use std::process::Command;

use atoll_testkit::fixture;
use reqwest::Method;
use serde_json::json;

use crate::world::{EU, Made, US, World};
use crate::{Rule, catalogue, toolbox};

pub const RULES: &[Rule] = &[
    ("python_sdk_scenario_works_across_three_nodes", python),
    ("npm_sdk_scenario_works_across_three_nodes", npm),
    ("sandbox_control_methods_work_from_every_python_sdk", python_control),
    ("sandbox_control_methods_work_from_the_npm_sdk", npm_control),
    ("the_python_sdk_uploads_build_contexts", python_contexts),
    ("the_npm_sdk_uploads_build_contexts", npm_contexts),
];

/// These tests use a sandbox from a dedicated snapshot.
pub const METHODS: &[Rule] = &[
    ("every_method_of_the_python_sdk_works_in_a_sandbox", python_methods),
    ("every_method_of_the_npm_sdk_works_in_a_sandbox", npm_methods),
];

pub const OLDER: &[Rule] = &[("every_method_of_older_python_sdks_works_in_a_sandbox", older_python_methods)];

pub const VOLUMES: &[Rule] =
    &[("volumes_work_from_every_python_sdk", python_volumes), ("volumes_work_from_the_npm_sdk", npm_volumes)];

pub const SECRETS: &[Rule] =
    &[("secrets_work_from_the_python_sdk", python_secrets), ("secrets_work_from_the_npm_sdk", npm_secrets)];

/// Only the embedded runtime builds snapshots.
pub const SNAPSHOTS: &[Rule] = &[
    ("snapshots_and_warm_pools_work_from_the_python_sdk", python_snapshots),
    ("snapshots_and_warm_pools_work_from_the_npm_sdk", npm_snapshots),
];

/// Tests for API v2, which SDK 2.0 and later use.
pub const SECOND: &[Rule] = &[
    ("python_sdk_2_methods_work_or_report_unsupported", python_second),
    ("python_sdk_2_quickstart_runs_unmodified", quickstart),
    ("python_sdk_2_mixes_api_v1_and_v2", both),
];

pub const AGENTS: &[Rule] = &[("mcp_client_uses_sandbox_tools", agent)];

pub const INSPECTOR: &[Rule] = &[("mcp_inspector_uses_sandbox_tools", inspector)];

pub const BROWSER: &[Rule] = &[("a_browser_shows_the_web_terminal_and_a_desktop", browser)];

pub const DASHBOARD: &[Rule] = &[("dashboard_workflows_work_in_a_browser", dashboard)];

fn python(world: &World) {
    for python in current_pythons(world) {
        story(world, Command::new(python).arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/story.py")));
    }
}

fn npm(world: &World) {
    story(world, Command::new("node").arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/story.mjs")));
}

fn python_control(world: &World) {
    from_afar(world, every_python(world, "control.py"));
}

fn npm_control(world: &World) {
    from_afar(world, [npm_script(world, "control.mjs")]);
}

fn python_secrets(world: &World) {
    let pythons = current_pythons(world).into_iter();
    from_afar(world, pythons.flat_map(|python| in_modes(|| in_time(&python), "secret_service.py", &MODES)));
}

fn npm_secrets(world: &World) {
    from_afar(world, [npm_script(world, "secret_service.mjs")]);
}

fn python_volumes(world: &World) {
    from_afar(world, every_python(world, "volumes.py"));
}

fn npm_volumes(world: &World) {
    from_afar(world, [npm_script(world, "volumes.mjs")]);
}

fn python_snapshots(world: &World) {
    let authorities = authorities(world);
    let in_both = |python: String| in_modes(|| trusting(authorities.path(), &python), "snapshots.py", &MODES);
    from_afar(world, current_pythons(world).into_iter().flat_map(in_both));
}

fn npm_snapshots(world: &World) {
    from_afar(world, [npm_script(world, "snapshots.mjs")]);
}

/// Returns the interpreters whose SDK has every service: the pinned version, and the newest 0.x where the suite has it.
fn current_pythons(world: &World) -> Vec<String> {
    let newest = world.has_all_sdks().then(|| fixture("ATOLL_NEWEST_PYTHON"));
    [fixture("ATOLL_PYTHON")].into_iter().chain(newest).collect()
}

fn every_python(world: &World, script: &str) -> Vec<Command> {
    let current = current_pythons(world).into_iter();
    let current = current.flat_map(|python| in_modes(|| in_time(&python), script, &MODES));
    current.chain(world.has_all_sdks().then(|| older_pythons(script)).into_iter().flatten()).collect()
}

fn older_pythons(script: &str) -> Vec<Command> {
    let pythons = fixture("ATOLL_OLDER_PYTHONS");
    pythons.split_whitespace().flat_map(|python| in_modes(|| in_time(python), script, &MODES)).collect()
}

fn npm_script(world: &World, script: &str) -> Command {
    let mut command = in_time("node");
    command.env("NODE_EXTRA_CA_CERTS", &world.cluster.ready.ca_cert).arg(Path::new(SCRIPTS).join(script));
    command
}

/// Runs scripts through the `us` node while they create their resources in `eu`, and reports all failures
/// together.
fn from_afar(world: &World, commands: impl IntoIterator<Item = Command>) {
    let nodes = [US, EU[1], EU[2]].map(|index| &world.cluster.node(index).http);
    let failure = |mut command: Command| {
        let which = format!("{command:?}");
        let why = played(command.arg(&world.cluster.ready.api_key).args(nodes)).err()?;
        Some(format!("{which}: {why}"))
    };
    let failures: Vec<_> = commands.into_iter().filter_map(failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn python_contexts(world: &World) {
    python_that_uploads(world, concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/contexts.py"));
}

fn npm_contexts(world: &World) {
    npm_that_uploads(world, concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/contexts.mjs"));
}

fn python_methods(world: &World) {
    let pythons = current_pythons(world).into_iter();
    methods_of(world, pythons.flat_map(|python| in_modes(|| in_time(&python), "methods.py", &MODES)));
}

fn older_python_methods(world: &World) {
    methods_of(world, older_pythons("methods.py"));
}

/// The sync client wraps the async client in its own event loop, so it exercises both.
fn python_second(world: &World) {
    let modes = if world.has_all_sdks() { &MODES[..] } else { &MODES[..1] };
    let pythons = fixture("ATOLL_SECOND_PYTHONS");
    let all = pythons.split_whitespace().flat_map(|python| modes.iter().map(move |mode| (python, mode)));
    let walks = all.map(|(python, mode)| {
        let desktop = desktop_on(world, 0);
        let mut command = in_time(python);
        command.args([concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/v2.py"), mode]);
        command.arg(&world.cluster.ready.api_key).args((0..3).map(|index| &world.cluster.node(index).http));
        match &desktop {
            Some(desktop) => counted(command.arg(&desktop.id)),
            // The documented count includes computer use.
            None => played(&mut command).map(drop),
        }
    });
    let failures: Vec<_> = walks.filter_map(Result::err).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The quickstart pulls a Python image and prints its version. Tests must work offline, so a small image
/// without Python is imported under that name.
fn quickstart(world: &World) {
    const PULLED: &str = "docker.io/library/python:3.12";
    let pythons = fixture("ATOLL_SECOND_PYTHONS");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let layout = dir.path().join("layout");
    catalogue::write_layout(&layout, "in place of Python\n", "amd64");
    catalogue::image(world, EU[0], &["import", layout.to_str().expect("text"), "--name", PULLED]);
    let played = pythons.split_whitespace().map(|python| {
        let mut command = in_time(python);
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/quickstart.py"));
        let node = &world.cluster.node(US).http;
        played(command.args([&world.cluster.ready.api_key, node]))
    });
    let failures: Vec<_> = played.filter_map(Result::err).collect();
    world.api(EU[0], Method::DELETE, "/snapshots/py312", None).expect(200);
    catalogue::image(world, EU[0], &["remove", PULLED]);
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn both(world: &World) {
    for python in fixture("ATOLL_SECOND_PYTHONS").split_whitespace() {
        let mut command = in_time(python);
        command
            .args([concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/both.py"), &world.cluster.ready.api_key]);
        command.args([&world.cluster.node(EU[0]).http, &world.cluster.node(US).http]);
        played(&mut command).unwrap_or_else(|why| panic!("{why}"));
    }
}

fn npm_methods(world: &World) {
    let mut node = in_time("node");
    node.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/methods.mjs"));
    methods_of(world, [node]);
}

fn browser(world: &World) {
    let sandbox = world.create_with(EU[0], json!({ "labels": toolbox::language() }));
    let desktop = desktop_on(world, sandbox.owner);
    let mut command = in_time("node");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/browser.mjs"));
    let node = &world.cluster.node(world.other_than(&sandbox)).http;
    command.args([&world.cluster.ready.api_key, node, &sandbox.id]);
    played(command.args(desktop.iter().map(|desktop| &desktop.id))).unwrap_or_else(|why| panic!("{why}"));
}

fn agent(world: &World) {
    with_tools(world, "agent.mjs");
}

fn inspector(world: &World) {
    with_tools(world, "inspector.mjs");
}

fn with_tools(world: &World, script: &str) {
    let mut command = in_time("node");
    command.arg(Path::new(SCRIPTS).join(script));
    let node = &world.cluster.node(US).http;
    command.args([&world.cluster.ready.api_key, node]).arg(env!("CARGO_BIN_EXE_atoll"));
    played(&mut command).unwrap_or_else(|why| panic!("{why}"));
}

fn dashboard(world: &World) {
    let mut command = in_time("node");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/dashboard.mjs"));
    command.args([&world.cluster.ready.api_key, &world.cluster.node(EU[0]).http, "us"]);
    played(&mut command).unwrap_or_else(|why| panic!("{why}"));
}

fn desktop_on(world: &World, node: usize) -> Option<Made<'_>> {
    let name = toolbox::desktop_snapshot(world)?;
    Some(world.create_of_large(node, json!({ "snapshot": name, "labels": toolbox::language() })))
}

const MODES: [&str; 2] = ["sync", "async"];
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk");

fn in_modes(python: impl Fn() -> Command, script: &str, modes: &[&str]) -> Vec<Command> {
    let in_mode = |mode: &&str| {
        let mut command = python();
        command.arg(Path::new(SCRIPTS).join(script)).arg(mode);
        command
    };
    modes.iter().map(in_mode).collect()
}

/// Builds a command with a timeout, so that a hung SDK fails the test.
pub fn in_time(program: &str) -> Command {
    let mut command = Command::new("timeout");
    command.args(["300", program]);
    command
}

/// Runs each command through a node that does not own its sandboxes, and reports all failures together.
fn methods_of(world: &World, commands: impl IntoIterator<Item = Command>) {
    let failures = commands.into_iter().filter_map(|command| methods(world, command).err());
    let failures: Vec<_> = failures.collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn methods(world: &World, mut command: Command) -> Result<(), String> {
    let sandbox = toolbox::with_entrypoint(world);
    let desktop = desktop_on(world, sandbox.owner);
    let node = &world.cluster.node(world.other_than(&sandbox)).http;
    command.args([&world.cluster.ready.api_key, node, &sandbox.id]);
    counted(command.args(desktop.iter().map(|desktop| &desktop.id)))
}

/// Runs the script and checks that the compatibility page lists its SDK version and method count.
fn counted(command: &mut Command) -> Result<(), String> {
    const TABLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/compatibility.md");
    let said = played(command)?;
    let counted = said.lines().rev().find_map(|line| line.strip_suffix(" methods called")?.split_once(": "));
    let (version, count) = counted.ok_or("the script printed no method count")?;
    let row = format!("| {version} | {count} |");
    let table = std::fs::read_to_string(TABLE).expect("read the compatibility page");
    if table.contains(&row) { Ok(()) } else { Err(format!("{TABLE} lacks the row {row}")) }
}

pub fn python_that_uploads(world: &World, script: &str) {
    let authorities = authorities(world);
    for python in current_pythons(world) {
        story(world, trusting(authorities.path(), &python).arg(script));
    }
}

const SYSTEM_AUTHORITIES: &str = "/etc/ssl/certs/ca-certificates.crt";

/// Creates a bundle of the system's CAs and the cluster's CA, as an operator would install it.
fn authorities(world: &World) -> tempfile::NamedTempFile {
    let mut authorities = std::fs::read(SYSTEM_AUTHORITIES).unwrap_or_default();
    authorities.extend(std::fs::read(&world.cluster.ready.ca_cert).expect("the CA's certificate"));
    let file = tempfile::NamedTempFile::new().expect("create a file");
    std::fs::write(file.path(), authorities).expect("write the CA bundle");
    file
}

/// Builds a Python command with `bundle` mounted over the system's CA bundle in a new mount namespace. The
/// SDK reads CAs from nowhere else.
fn trusting(authorities: &Path, python: &str) -> Command {
    let mut command = in_time("unshare");
    command.args(["--mount", "sh", "-c", "mount --bind \"$1\" \"$2\" && shift 2 && exec \"$@\"", "sh"]);
    command.arg(authorities).args([SYSTEM_AUTHORITIES, python]);
    command
}

pub fn npm_that_uploads(world: &World, script: &str) {
    let mut command = Command::new("node");
    command.env("NODE_EXTRA_CA_CERTS", &world.cluster.ready.ca_cert);
    story(world, command.arg(script));
}

fn story(world: &World, command: &mut Command) {
    let node = |index: usize| &world.cluster.node(index).http;
    let played = played(command.arg(&world.cluster.ready.api_key).args([node(0), node(1), node(2)]));
    played.unwrap_or_else(|failure| panic!("{failure}"));
}

/// Runs a test script to completion and returns its stdout.
pub fn played(command: &mut Command) -> Result<String, String> {
    // Give the script a `TMPDIR` that is deleted afterwards.
    let temporary = tempfile::tempdir().expect("create a temporary directory");
    let output = command.env("TMPDIR", temporary.path()).output().expect("the interpreter runs");
    let (said, complained) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if output.status.success() && said.contains("STORY COMPLETE") {
        Ok(said.into_owned())
    } else {
        Err(format!("{}\n{said}\n{complained}", output.status))
    }
}
