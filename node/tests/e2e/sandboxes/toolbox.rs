//! Calls every toolbox operation on a running sandbox, through a node that does not own it, and checks the
//! results against `daemon/COVERAGE.md`. Set `ATOLL_WRITE_COVERAGE=1` to regenerate that file.

mod client;
pub mod openapi;
pub mod spec;
mod steps;

use std::collections::BTreeMap;
use std::fmt::Write;

use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{EU, TestSandbox, World};
use crate::images::registry;
use client::{Outcome, ToolboxClient};
use spec::ToolboxSpec;

pub const TESTS: &[TestCase] = &[("every_operation_of_the_toolbox_is_served_as_documented", coverage)];
pub const LEGACY_PATH_TESTS: &[TestCase] = &[("toolbox_is_also_served_under_the_legacy_path", legacy_path)];

const TABLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../daemon/COVERAGE.md");
const WRITE: &str = "ATOLL_WRITE_COVERAGE";

type Outcomes = BTreeMap<String, Outcome>;

fn coverage(world: &World) {
    let spec = ToolboxSpec::read();
    let sandbox = with_entrypoint(world);
    let prefix = format!("/toolbox/{}", sandbox.id);
    let mut outcomes = run_steps(world, &spec, &sandbox, prefix);
    with_desktop(world, &spec, &mut outcomes);

    let table = table(&spec, &outcomes);
    if std::env::var_os(WRITE).is_some() {
        std::fs::write(TABLE, &table).expect("the table is written");
    }
    assert_served(&spec, &outcomes);
    let committed = std::fs::read_to_string(TABLE).unwrap_or_default();
    assert!(committed == table, "{TABLE} is out of date; rerun with {WRITE}=1:\n{table}");
}

fn legacy_path(world: &World) {
    let spec = ToolboxSpec::read();
    let sandbox = with_entrypoint(world);
    let prefix = format!("/api/toolbox/{}/toolbox", sandbox.id);
    assert_served(&spec, &run_steps(world, &spec, &sandbox, prefix));
}

/// Returns the language label, without which the SDKs reject a sandbox.
pub fn language() -> Value {
    json!({ "code-toolbox-language": "python" })
}

/// Creates a sandbox with an entrypoint, which the default snapshot lacks.
pub fn with_entrypoint(world: &World) -> TestSandbox<'_> {
    let name = format!("with-entrypoint-{}", uuid::Uuid::new_v4().simple());
    let image = registry::push_base(world, &format!("{name}:1"));
    let program = "echo the entrypoint runs; exec sleep infinity";
    let request = json!({ "name": name, "imageName": image, "entrypoint": ["sh", "-c", program] });
    world.api(EU[0], Method::POST, "/snapshots", Some(request)).expect(200);
    world.eventually(TIMEOUT, || {
        let info = world.get(EU[0], &format!("/snapshots/{name}")).expect(200).json();
        assert_ne!(info["state"], "error", "{info}");
        (info["state"] == "active", info)
    });
    world.create_and_wait(EU[0], json!({ "snapshot": name, "user": "daytona", "labels": language() }))
}

fn run_steps(world: &World, spec: &ToolboxSpec, sandbox: &TestSandbox<'_>, prefix: String) -> Outcomes {
    let mut client = ToolboxClient::new(world, spec, sandbox, prefix);
    steps::info(&mut client);
    steps::files(&mut client);
    steps::commands(&mut client);
    steps::sessions(&mut client);
    steps::terminals(&mut client);
    steps::interpreters(&mut client);
    steps::ports(&mut client);
    steps::git(&mut client);
    steps::language_servers(&mut client);
    steps::computer_use(&mut client);
    steps::extras(&mut client);
    steps::web_terminal(&mut client);
    // The sandbox still works after all requests.
    assert_eq!(client.run("echo well"), "well\n");
    client.outcomes
}

/// Returns the name of the desktop snapshot, or `None` in a suite that does not build it.
pub fn desktop_snapshot(world: &World) -> Option<String> {
    world.has_desktop().then(|| {
        let snapshots = world.get(EU[0], "/snapshots?limit=200").expect(200).json();
        let mut names =
            snapshots["items"].as_array().expect("a list").iter().filter_map(|item| item["name"].as_str());
        let name = names.find(|name| name.starts_with("atoll-desktop"));
        name.expect("the desktop snapshot is missing; run deploy/base/build.sh desktop").to_owned()
    })
}

/// Reruns the computer use operations on the desktop snapshot, if the suite has it. Only failures override
/// the outcomes from the default snapshot.
fn with_desktop(world: &World, spec: &ToolboxSpec, outcomes: &mut Outcomes) {
    let Some(name) = desktop_snapshot(world) else { return };
    let sandbox = world.create_and_wait(EU[0], json!({ "snapshot": name }));
    let prefix = format!("/toolbox/{}", sandbox.id);
    let mut client = ToolboxClient::new(world, spec, &sandbox, prefix);
    steps::computer_use(&mut client);
    for (operation, outcome) in client.outcomes {
        match outcome {
            Outcome::Served => {}
            Outcome::NeedsDesktop => {
                outcomes.insert(operation, Outcome::Failed("503 in the desktop snapshot".into()));
            }
            failed => {
                outcomes.insert(operation, failed);
            }
        }
    }
}

fn assert_served(spec: &ToolboxSpec, outcomes: &Outcomes) {
    let untried = spec.operations.iter().filter(|operation| !outcomes.contains_key(&operation.name));
    let untried = untried.map(|operation| format!("{}: never called", operation.name));
    let failed = outcomes.iter().filter_map(|(name, outcome)| match outcome {
        Outcome::Failed(why) => Some(format!("{name}: {why}")),
        Outcome::NeedsDesktop if !is_computer_use(spec, name) => Some(format!("{name}: 503")),
        Outcome::NeedsDesktop | Outcome::Served => None,
    });
    let errors: Vec<_> = untried.chain(failed).collect();
    assert!(errors.is_empty(), "{} are not served as documented:\n{}", errors.len(), errors.join("\n"));
}

fn is_computer_use(spec: &ToolboxSpec, name: &str) -> bool {
    spec.operations.iter().any(|operation| operation.name == name && operation.group == "computer_use")
}

fn table(spec: &ToolboxSpec, outcomes: &Outcomes) -> String {
    let served = |name: &str| matches!(outcomes.get(name), Some(Outcome::Served | Outcome::NeedsDesktop));
    let count = spec.operations.iter().filter(|operation| served(&operation.name)).count();
    let mut text = format!(
        "# Toolbox API coverage\n\n\
         Generated by `node/tests/e2e/sandboxes/toolbox.rs`, which calls each operation on a running sandbox through a node that doesn't own\n\
         it, and checks the status and response against `node/tests/e2e/sandboxes/toolbox/operations.json`, extracted from the public client 0.226.1.\n\n\
         **{count} of {} operations are served.** Computer use returns 503 without the `atoll-desktop` snapshot, and is fully tested\n\
         by the `desktop` suite. All operations are also available under `/api/toolbox/{{sandboxId}}/toolbox`, which SDKs up to 0.110 use.\n",
        spec.operations.len()
    );
    let label = |name: &str| match outcomes.get(name) {
        Some(Outcome::Served) => "served",
        Some(Outcome::NeedsDesktop) => "served, needs the `atoll-desktop` snapshot",
        Some(Outcome::Failed(_)) | None => "**not served as documented**",
    };
    let mut group = "";
    for operation in &spec.operations {
        if operation.group != group {
            group = &operation.group;
            write!(
                text,
                "\n## {}\n\n| operation | request | success | response | status |\n|---|---|---|---|---|\n",
                group.replace('_', " ")
            )
            .unwrap();
        }
        let success = operation.success.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
        let row = [
            &operation.name,
            &format!("`{} {}`", operation.method, operation.path),
            &success,
            &operation.response,
            label(&operation.name),
        ];
        writeln!(text, "| {} |", row.join(" | ")).unwrap();
    }
    text += "\n## additional routes\n\n| request | |\n|---|---|\n";
    for name in outcomes.keys().filter(|name| name.contains(' ')) {
        writeln!(text, "| `{name}` | {} |", label(name)).unwrap();
    }
    text
}
