//! Every node serves the manual, and its `bash` and `python` examples work.

use std::path::Path;
use std::process::{Command, Stdio};

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::manual::{Example, Page, pages};
use atoll_testkit::{Suite, fixture};
use libtest_mimic::Trial;

use crate::clients::cli::User;
use crate::clients::sdk::{run_script, with_timeout};
use crate::harness::world::{US, World};
use crate::{TestCase, catch_panic};

pub const TESTS: &[TestCase] =
    &[("every_node_serves_the_manual", served), ("the_manuals_user_examples_work", user_examples)];

pub const DESKTOP_TESTS: &[TestCase] = &[("the_manuals_computer_use_example_works", computer_use)];

pub fn tests() -> Vec<Trial> {
    let test = |name: &str, body: fn(&World)| {
        Suite::Default.test(name, move || {
            catch_panic(|| {
                let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
                body(&World::new(
                    DevCluster::start(atoll, Runtime::Embedded, 1, "eu").expect("the cluster starts"),
                ));
            })
        })
    };
    vec![
        test("manual::operator_examples_work", operator_examples),
        test("manual::search_and_examples_work_in_a_browser", browser),
    ]
}

/// The examples on these pages change cluster-wide settings, so they need their own cluster.
fn is_for_operators(page: &Page) -> bool {
    page.path.parent().is_some_and(|dir| dir.ends_with("operate"))
}

/// The `integrations` suite runs the examples on these pages, because they need other packages.
fn is_integration(page: &Page) -> bool {
    page.path.parent().is_some_and(|dir| dir.ends_with("integrations"))
}

/// Runs a command that trusts the cluster's CA, and returns its stdout.
fn run(world: &World, command: &mut Command) -> String {
    let trust = ["SSL_CERT_FILE", "CURL_CA_BUNDLE"].map(|name| (name, &world.cluster.ready.ca_cert));
    let output = command.envs(trust).stdin(Stdio::null()).output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{:?}\n{stdout}{stderr}", command.get_args());
    stdout.into_owned()
}

/// Runs the examples in one shell, because they share variables and functions.
fn operator_examples(world: &World) {
    let sandbox = world.create(0);
    let organization = world.cluster.ready.organization_id.to_string();
    let pages = pages();
    let examples = pages.iter().filter(|page| is_for_operators(page)).flat_map(Page::examples);
    let blocks: Vec<&str> =
        examples.filter(|example| example.language == "bash").map(|example| example.code).collect();
    assert!(blocks.len() > 10);
    let mut script = format!("echo 'a long passphrase for the test' >passphrase\n{}", blocks.concat());
    for (placeholder, value) in [
        ("https://NODE:9101", world.cluster.node(0).https.as_str()),
        ("ORGANIZATION", &organization),
        ("ID/", &format!("{organization}/")),
        ("SANDBOX", &sandbox.id),
        ("/backups/", ""),
        ("/etc/atoll/", ""),
        ("dtn_…", &world.cluster.ready.api_key),
    ] {
        script = script.replace(placeholder, value);
    }
    run(world, User::new().command("bash").args(["-euxo", "pipefail", "-c", &script]));
}

/// Runs the examples in reading order, in one home directory.
fn user_examples(world: &World) {
    let (user, python) = (User::new(), fixture("ATOLL_PYTHON"));
    let (url, key) = (&world.cluster.node(US).https, &world.cluster.ready.api_key);
    let pages = pages();
    let mut compared = 0;
    for Example { language, code, output } in
        pages.iter().filter(|page| !is_for_operators(page) && !is_integration(page)).flat_map(Page::examples)
    {
        let code = code
            .replace("https://NODE:9101", url)
            .replace("\"KEY\"", &format!("\"{key}\""))
            .replace("-key KEY", &format!("-key {key}"));
        let variables = [("DAYTONA_API_URL", &format!("{url}/api")), ("DAYTONA_API_KEY", key)];
        let actual = match language {
            "bash" => run(world, user.command("bash").args(["-euo", "pipefail", "-c", &code])),
            // The `e2b` suite runs these, because they need other packages.
            "python" if code.starts_with("from e2b") => continue,
            "python" => run(world, user.command(&python).envs(variables).args(["-c", &code])),
            _ => continue,
        };
        if let Some(expected) = output {
            assert_eq!(nonempty_lines(&actual), nonempty_lines(expected), "{code}");
            compared += 1;
        }
    }
    assert!(compared > 10, "{compared}");
}

fn computer_use(world: &World) {
    let page = pages().into_iter().find(|page| page.path.ends_with("computer-use.md")).unwrap();
    let example = page.examples().into_iter().find(|example| example.language == "py").unwrap();
    let directory = tempfile::tempdir().unwrap();
    let mut python = with_timeout(&fixture("ATOLL_PYTHON"));
    python.env("DAYTONA_API_URL", format!("{}/api", world.cluster.node(US).https));
    python.env("DAYTONA_API_KEY", &world.cluster.ready.api_key);
    run(world, python.current_dir(directory.path()).args(["-c", example.code]));
    assert!(std::fs::read(directory.path().join("screen.png")).unwrap().starts_with(b"\x89PNG"));
}

/// SDK versions differ in whether they keep a command's final newline.
fn nonempty_lines(text: &str) -> Vec<&str> {
    text.lines().filter(|line| !line.is_empty()).collect()
}

fn served(world: &World) {
    for node in [0, US] {
        let get = |path: &str| world.send(world.http.get(format!("{}{path}", world.cluster.node(node).http)));
        let first = get("/docs").expect(200);
        assert!(first.body.contains("<h1 id=\"what-is-atoll\">"), "{}", first.body);
        let policy = first.headers["content-security-policy"].to_str().unwrap();
        assert!(policy.starts_with("default-src 'none'"), "{policy}");
        assert!(get("/docs/create-cluster").expect(200).body.contains("id=\"create-a-cluster\""));
        assert_eq!(get("/docs/style.css").expect(200).headers["content-type"], "text/css; charset=utf-8");
        get("/docs/none").expect(404);
    }
}

fn browser(world: &World) {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/manual.mjs");
    run_script(with_timeout("node").args([script, &world.cluster.node(0).http]))
        .unwrap_or_else(|error| panic!("{error}"));
}
