//! Tests the unmodified public SDKs: one scenario across three nodes, and every method through a node that
//! does not own the sandbox.

use std::path::Path;
use std::process::Command;

use atoll_testkit::fixture;
use reqwest::Method;
use serde_json::json;

use crate::TestCase;
use crate::harness::world::{EU, TestSandbox, US, World};
use crate::images::catalogue;
use crate::sandboxes::toolbox;

pub const TESTS: &[TestCase] = &[
    ("python_sdk_scenario_works_across_three_nodes", python),
    ("npm_sdk_scenario_works_across_three_nodes", npm),
    ("sandbox_control_methods_work_from_every_python_sdk", python_control),
    ("sandbox_control_methods_work_from_the_npm_sdk", npm_control),
    ("the_python_sdk_uploads_build_contexts", python_contexts),
    ("the_npm_sdk_uploads_build_contexts", npm_contexts),
];

/// These tests use a sandbox from a dedicated snapshot.
pub const METHODS: &[TestCase] = &[
    ("every_method_of_the_python_sdk_works_in_a_sandbox", python_methods),
    ("every_method_of_the_npm_sdk_works_in_a_sandbox", npm_methods),
];

pub const OLDER: &[TestCase] =
    &[("every_method_of_older_python_sdks_works_in_a_sandbox", older_python_methods)];

pub const VOLUMES: &[TestCase] =
    &[("volumes_work_from_every_python_sdk", python_volumes), ("volumes_work_from_the_npm_sdk", npm_volumes)];

pub const SECRETS: &[TestCase] =
    &[("secrets_work_from_the_python_sdk", python_secrets), ("secrets_work_from_the_npm_sdk", npm_secrets)];

/// Only the embedded runtime builds snapshots.
pub const SNAPSHOTS: &[TestCase] = &[
    ("snapshots_and_warm_pools_work_from_the_python_sdk", python_snapshots),
    ("snapshots_and_warm_pools_work_from_the_npm_sdk", npm_snapshots),
];

/// Tests for API v2, which SDK 2.0 and later use.
pub const API_V2: &[TestCase] = &[
    ("python_sdk_2_methods_work_or_report_unsupported", python_v2),
    ("python_sdk_2_quickstart_runs_unmodified", quickstart),
    ("python_sdk_2_mixes_api_v1_and_v2", mixed_versions),
];

pub const NPM_API_V2: &[TestCase] = &[("main_flows_work_from_the_npm_sdk_2", |world| {
    let mut node = with_timeout(&fixture("ATOLL_NODE_22"));
    node.env("NODE_EXTRA_CA_CERTS", &world.cluster.ready.ca_cert).arg(Path::new(SCRIPTS).join("v2.mjs"));
    run_scenario(world, &mut node);
})];

pub const RECENT_FEATURES: &[TestCase] = &[("recent_features_of_the_python_sdks_work", |world| {
    let pythons = fixture("ATOLL_SECOND_PYTHONS");
    let mut newest = with_timeout(pythons.split_whitespace().next().expect("an interpreter"));
    newest.arg(Path::new(SCRIPTS).join("recent_features.py"));
    run_cross_region(world, [newest]);
})];

pub const FILES: &[TestCase] = &[
    ("files_are_read_like_cat_and_searched_to_the_end", |world| run_files(world, "reads.py", "test")),
    ("files_are_writable_in_nested_and_home_mounts", |world| run_files(world, "mounts.py", "test")),
    ("files_have_the_same_status_as_in_git", |world| run_files(world, "git_calls.py", "worktree")),
    ("files_in_private_git_lfs_have_their_contents", |world| run_files(world, "git_calls.py", "lfs")),
    ("files_over_scp_and_sftp_match_openssh", |world| run_files(world, "openssh.py", "test")),
];

pub const COMMANDS: &[TestCase] = &[("sessions_survive_shell_changes_and_stop_whole_commands", |world| {
    run_commands(world, "shell_changes,stop_nested_command,followers");
})];

pub const SLOW_COMMANDS: &[TestCase] = &[
    ("stopped_commands_leave_no_process", |world| run_commands(world, "stop_each_command")),
    ("many_commands_and_sessions_work", |world| run_commands(world, "many_commands_and_sessions")),
    ("concurrent_commands_can_be_cancelled", |world| run_commands(world, "concurrent_commands")),
    ("stalled_follower_receives_the_whole_log", |world| run_commands(world, "stalled_follower")),
    ("commands_and_sessions_work_from_the_npm_sdk", |world| {
        run_cross_region(world, [npm_script(world, "commands.mjs")]);
    }),
];

/// Atoll's own packages in `sdk/`, used together with the public SDKs.
pub const ATOLL_PACKAGES: &[TestCase] = &[
    ("atoll_python_package_accepts_daytona_sandboxes", |world| {
        let mut python = with_timeout(&fixture("ATOLL_PYTHON"));
        python.arg(Path::new(SCRIPTS).join("atoll_package.py"));
        run_cross_region(world, [python]);
    }),
    ("atoll_npm_package_accepts_daytona_sandboxes", |world| {
        run_cross_region(world, [npm_script(world, "atoll_package.mjs")]);
    }),
];

pub const AGENTS: &[TestCase] = &[("mcp_client_uses_sandbox_tools", agent)];

pub const INSPECTOR: &[TestCase] = &[("mcp_inspector_uses_sandbox_tools", inspector)];

pub const BROWSER: &[TestCase] = &[("a_browser_shows_the_web_terminal_and_a_desktop", browser)];

pub const DASHBOARD: &[TestCase] = &[("dashboard_workflows_work_in_a_browser", dashboard)];

pub const DASHBOARD_EXTENDED: &[TestCase] = &[
    ("dashboard_examples_run", |world| run_dashboard_script(world, "dashboard/examples.mjs")),
    ("dashboard_forms_editor_and_terminal_work", |world| {
        run_dashboard_script(world, "dashboard/workflows.mjs")
    }),
    ("dashboard_checkpoint_timeline_works", |world| run_dashboard_script(world, "dashboard/checkpoints.mjs")),
    ("dashboard_allows_a_denied_host", |world| run_dashboard_script(world, "dashboard/egress.mjs")),
    ("dashboard_pages_are_accessible", |world| run_dashboard_script(world, "dashboard/accessibility.mjs")),
];

/// Runs the tests of a script in `sdk/files` whose names contain `filter`.
fn run_files(world: &World, script: &str, filter: &str) {
    let (pythons, ready) = (fixture("ATOLL_SECOND_PYTHONS"), &world.cluster.ready);
    // Git LFS starts hundreds of processes, which takes minutes on a busy machine.
    let mut command = Command::new("timeout");
    command.args(["900", pythons.split_whitespace().next().expect("an interpreter")]);
    command.arg(Path::new(SCRIPTS).join("files").join(script));
    command.args([&ready.api_key, &world.cluster.node(EU[0]).http, &ready.default_snapshot]);
    run_script(command.args(["-k", filter])).unwrap_or_else(|error| panic!("{error}"));
}

fn run_commands(world: &World, cases: &str) {
    let pythons = fixture("ATOLL_SECOND_PYTHONS");
    let mut newest = with_timeout(pythons.split_whitespace().next().expect("an interpreter"));
    newest.arg(Path::new(SCRIPTS).join("commands.py")).arg(cases);
    run_cross_region(world, [newest]);
}

fn python(world: &World) {
    for python in current_pythons(world) {
        run_scenario(
            world,
            Command::new(python).arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/story.py")),
        );
    }
}

fn npm(world: &World) {
    run_scenario(
        world,
        Command::new("node").arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/story.mjs")),
    );
}

fn python_control(world: &World) {
    run_cross_region(world, every_python(world, "control.py"));
}

fn npm_control(world: &World) {
    run_cross_region(world, [npm_script(world, "control.mjs")]);
}

fn python_secrets(world: &World) {
    let pythons = current_pythons(world).into_iter();
    run_cross_region(
        world,
        pythons.flat_map(|python| in_modes(|| with_timeout(&python), "secret_service.py", &MODES)),
    );
}

fn npm_secrets(world: &World) {
    run_cross_region(world, [npm_script(world, "secret_service.mjs")]);
}

fn python_volumes(world: &World) {
    run_cross_region(world, every_python(world, "volumes.py"));
}

fn npm_volumes(world: &World) {
    run_cross_region(world, [npm_script(world, "volumes.mjs")]);
}

fn python_snapshots(world: &World) {
    let bundle = ca_bundle(world);
    let in_both =
        |python: String| in_modes(|| python_with_ca_bundle(bundle.path(), &python), "snapshots.py", &MODES);
    run_cross_region(world, current_pythons(world).into_iter().flat_map(in_both));
}

fn npm_snapshots(world: &World) {
    run_cross_region(world, [npm_script(world, "snapshots.mjs")]);
}

/// Returns the interpreters whose SDK has every service: the pinned version, and the newest 0.x where the suite has it.
fn current_pythons(world: &World) -> Vec<String> {
    let newest = world.has_all_sdks().then(|| fixture("ATOLL_NEWEST_PYTHON"));
    [fixture("ATOLL_PYTHON")].into_iter().chain(newest).collect()
}

fn every_python(world: &World, script: &str) -> Vec<Command> {
    let current = current_pythons(world).into_iter();
    let current = current.flat_map(|python| in_modes(|| with_timeout(&python), script, &MODES));
    current.chain(world.has_all_sdks().then(|| older_pythons(script)).into_iter().flatten()).collect()
}

fn older_pythons(script: &str) -> Vec<Command> {
    let pythons = fixture("ATOLL_OLDER_PYTHONS");
    pythons.split_whitespace().flat_map(|python| in_modes(|| with_timeout(python), script, &MODES)).collect()
}

fn npm_script(world: &World, script: &str) -> Command {
    let mut command = with_timeout("node");
    command.env("NODE_EXTRA_CA_CERTS", &world.cluster.ready.ca_cert).arg(Path::new(SCRIPTS).join(script));
    command
}

/// Runs scripts through the `us` node while they create their resources in `eu`, and reports all failures
/// together.
fn run_cross_region(world: &World, commands: impl IntoIterator<Item = Command>) {
    let nodes = [US, EU[1], EU[2]].map(|index| &world.cluster.node(index).http);
    let failure = |mut command: Command| {
        let description = format!("{command:?}");
        let error = run_script(command.arg(&world.cluster.ready.api_key).args(nodes)).err()?;
        Some(format!("{description}: {error}"))
    };
    let failures: Vec<_> = commands.into_iter().filter_map(failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn python_contexts(world: &World) {
    run_python_with_tls(world, concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/contexts.py"));
}

fn npm_contexts(world: &World) {
    run_npm_with_tls(world, concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/contexts.mjs"));
}

fn python_methods(world: &World) {
    let pythons = current_pythons(world).into_iter();
    run_method_scripts(
        world,
        pythons.flat_map(|python| in_modes(|| with_timeout(&python), "methods.py", &MODES)),
    );
}

fn older_python_methods(world: &World) {
    run_method_scripts(world, older_pythons("methods.py"));
}

/// The sync client wraps the async client in its own event loop, so it exercises both.
fn python_v2(world: &World) {
    let modes = if world.has_all_sdks() { &MODES[..] } else { &MODES[..1] };
    let pythons = fixture("ATOLL_SECOND_PYTHONS");
    let all = pythons.split_whitespace().flat_map(|python| modes.iter().map(move |mode| (python, mode)));
    let results = all.map(|(python, mode)| {
        let desktop = desktop_on(world, 0);
        let mut command = with_timeout(python);
        command.args([concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/v2.py"), mode]);
        command.arg(&world.cluster.ready.api_key).args((0..3).map(|index| &world.cluster.node(index).http));
        match &desktop {
            Some(desktop) => check_method_count(command.arg(&desktop.id)),
            // The documented count includes computer use.
            None => run_script(&mut command).map(drop),
        }
    });
    let failures: Vec<_> = results.filter_map(Result::err).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The quickstart pulls a Python image and prints its version. Tests must work offline, so a small image
/// without Python is imported under that name.
fn quickstart(world: &World) {
    const IMAGE: &str = "docker.io/library/python:3.12";
    let pythons = fixture("ATOLL_SECOND_PYTHONS");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let layout = dir.path().join("layout");
    catalogue::write_layout(&layout, "in place of Python\n", "amd64");
    catalogue::image(world, EU[0], &["import", layout.to_str().expect("text"), "--name", IMAGE]);
    let result = pythons.split_whitespace().map(|python| {
        let mut command = with_timeout(python);
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/quickstart.py"));
        let node = &world.cluster.node(US).http;
        run_script(command.args([&world.cluster.ready.api_key, node]))
    });
    let failures: Vec<_> = result.filter_map(Result::err).collect();
    world.api(EU[0], Method::DELETE, "/snapshots/py312", None).expect(200);
    catalogue::image(world, EU[0], &["remove", IMAGE]);
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn mixed_versions(world: &World) {
    for python in fixture("ATOLL_SECOND_PYTHONS").split_whitespace() {
        let mut command = with_timeout(python);
        command
            .args([concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/both.py"), &world.cluster.ready.api_key]);
        command.args([&world.cluster.node(EU[0]).http, &world.cluster.node(US).http]);
        run_script(&mut command).unwrap_or_else(|error| panic!("{error}"));
    }
}

fn npm_methods(world: &World) {
    let mut node = with_timeout("node");
    node.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/methods.mjs"));
    run_method_scripts(world, [node]);
}

fn browser(world: &World) {
    let sandbox = world.create_with(EU[0], json!({ "labels": toolbox::language() }));
    let desktop = desktop_on(world, sandbox.owner);
    let mut command = with_timeout("node");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/browser.mjs"));
    let node = &world.cluster.node(world.non_owner(&sandbox)).http;
    command.args([&world.cluster.ready.api_key, node, &sandbox.id]);
    run_script(command.args(desktop.iter().map(|desktop| &desktop.id)))
        .unwrap_or_else(|error| panic!("{error}"));
}

fn agent(world: &World) {
    run_mcp_script(world, "agent.mjs");
}

fn inspector(world: &World) {
    run_mcp_script(world, "inspector.mjs");
}

fn run_mcp_script(world: &World, script: &str) {
    let mut command = with_timeout("node");
    command.arg(Path::new(SCRIPTS).join(script));
    let node = &world.cluster.node(US).http;
    command.args([&world.cluster.ready.api_key, node]).arg(env!("CARGO_BIN_EXE_atoll"));
    run_script(&mut command).unwrap_or_else(|error| panic!("{error}"));
}

fn dashboard(world: &World) {
    run_dashboard_script(world, "dashboard.mjs");
}

fn run_dashboard_script(world: &World, script: &str) {
    let mut command = with_timeout("node");
    command.arg(Path::new(SCRIPTS).join(script));
    command.args([&world.cluster.ready.api_key, &world.cluster.node(EU[0]).http, "us"]);
    command.arg(env!("CARGO_BIN_EXE_atoll"));
    run_script(&mut command).unwrap_or_else(|error| panic!("{error}"));
}

fn desktop_on(world: &World, node: usize) -> Option<TestSandbox<'_>> {
    let name = toolbox::desktop_snapshot(world)?;
    Some(world.create_and_wait(node, json!({ "snapshot": name, "labels": toolbox::language() })))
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
pub fn with_timeout(program: &str) -> Command {
    let mut command = Command::new("timeout");
    command.args(["600", program]);
    command
}

/// Runs each command through a node that does not own its sandboxes, and reports all failures together.
fn run_method_scripts(world: &World, commands: impl IntoIterator<Item = Command>) {
    let failures = commands.into_iter().filter_map(|command| run_method_script(world, command).err());
    let failures: Vec<_> = failures.collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn run_method_script(world: &World, mut command: Command) -> Result<(), String> {
    let sandbox = toolbox::with_entrypoint(world);
    let desktop = desktop_on(world, sandbox.owner);
    let node = &world.cluster.node(world.non_owner(&sandbox)).http;
    command.args([&world.cluster.ready.api_key, node, &sandbox.id]);
    check_method_count(command.args(desktop.iter().map(|desktop| &desktop.id)))
}

/// Runs the script and checks that the compatibility page lists its SDK version and method count.
fn check_method_count(command: &mut Command) -> Result<(), String> {
    const TABLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/compatibility.md");
    let stdout = run_script(command)?;
    let summary =
        stdout.lines().rev().find_map(|line| line.strip_suffix(" methods called")?.split_once(": "));
    let (version, count) = summary.ok_or("the script printed no method count")?;
    let row = format!("| {version} | {count} |");
    let table = std::fs::read_to_string(TABLE).expect("read the compatibility page");
    if table.contains(&row) { Ok(()) } else { Err(format!("{TABLE} lacks the row {row}")) }
}

pub fn run_python_with_tls(world: &World, script: &str) {
    let bundle = ca_bundle(world);
    for python in current_pythons(world) {
        run_scenario(world, python_with_ca_bundle(bundle.path(), &python).arg(script));
    }
}

const SYSTEM_CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";

/// Creates a bundle of the system's CAs and the cluster's CA, as an operator would install it.
pub fn ca_bundle(world: &World) -> tempfile::NamedTempFile {
    let mut bundle = std::fs::read(SYSTEM_CA_BUNDLE).unwrap_or_default();
    bundle.extend(std::fs::read(&world.cluster.ready.ca_cert).expect("the CA's certificate"));
    let file = tempfile::NamedTempFile::new().expect("create a file");
    std::fs::write(file.path(), bundle).expect("write the CA bundle");
    file
}

/// Builds a Python command with `bundle` mounted over the system's CA bundle in a new mount namespace. The
/// SDK reads CAs from nowhere else.
pub fn python_with_ca_bundle(bundle: &Path, python: &str) -> Command {
    let mut command = with_timeout("unshare");
    command.args(["--mount", "sh", "-c", "mount --bind \"$1\" \"$2\" && shift 2 && exec \"$@\"", "sh"]);
    command.arg(bundle).args([SYSTEM_CA_BUNDLE, python]);
    command
}

pub fn run_npm_with_tls(world: &World, script: &str) {
    let mut command = Command::new("node");
    command.env("NODE_EXTRA_CA_CERTS", &world.cluster.ready.ca_cert);
    run_scenario(world, command.arg(script));
}

fn run_scenario(world: &World, command: &mut Command) {
    let node = |index: usize| &world.cluster.node(index).http;
    let result = run_script(command.arg(&world.cluster.ready.api_key).args([node(0), node(1), node(2)]));
    result.unwrap_or_else(|failure| panic!("{failure}"));
}

/// Runs a test script to completion and returns its stdout.
pub fn run_script(command: &mut Command) -> Result<String, String> {
    // Give the script a `TMPDIR` that is deleted afterwards.
    let temporary = tempfile::tempdir().expect("create a temporary directory");
    let output = command.env("TMPDIR", temporary.path()).output().expect("the interpreter runs");
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if output.status.success() && stdout.contains("STORY COMPLETE") {
        Ok(stdout.into_owned())
    } else {
        Err(format!("{}\n{stdout}\n{stderr}", output.status))
    }
}
