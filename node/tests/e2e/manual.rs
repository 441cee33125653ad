//! The manual: served by every node, and its examples do what it says.

use std::path::Path;
use std::process::Stdio;

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::{Suite, fixture};
use libtest_mimic::Trial;

use crate::cli::User;
use crate::world::{US, World};
use crate::{Rule, caught};

pub const RULES: &[Rule] =
    &[("every_node_serves_the_manual", served), ("the_manuals_examples_do_what_it_says", examples)];

const PAGES: [(&str, &str); 5] = [
    ("FIRST-STEPS.md", include_str!("../../../docs/FIRST-STEPS.md")),
    ("SDK.md", include_str!("../../../docs/SDK.md")),
    ("COMMANDS.md", include_str!("../../../docs/COMMANDS.md")),
    ("FROM-DAYTONA.md", include_str!("../../../docs/FROM-DAYTONA.md")),
    ("FROM-E2B.md", include_str!("../../../docs/FROM-E2B.md")),
];

/// Their commands change what holds for everybody. Their Python is in pieces, which SDK.md has whole.
const FOR_ADMINISTRATORS: [&str; 2] =
    [include_str!("../../../docs/OPERATING.md"), include_str!("../../../docs/FEATURES.md")];

pub fn trials() -> Vec<Trial> {
    vec![Suite::Default.test("manual::an_administrators_examples_work", || {
        caught(|| {
            let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
            administer(&World::new(DevCluster::start(atoll, Runtime::Embedded, 1, "eu").expect("it starts")));
        })
    })]
}

/// In one shell, as they build on each other.
fn administer(world: &World) {
    let sandbox = world.create(0);
    let shown = world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
    let organization = shown["organizationId"].as_str().unwrap();
    let mut script = "echo 'a long passphrase, for the trial' >passphrase\n".to_owned();
    for page in FOR_ADMINISTRATORS {
        let before = script.len();
        script.extend(
            of(page).into_iter().filter(|example| example.language == "bash").map(|example| example.code),
        );
        assert!(script.len() > before);
    }
    for (placeholder, value) in [
        ("https://NODE:9101", world.cluster.node(0).https.as_str()),
        ("ORGANIZATION", organization),
        ("ID/", &format!("{organization}/")),
        ("SANDBOX", &sandbox.id),
        ("/backups/", ""),
        ("/etc/atoll/", ""),
        ("dtn_…", &world.cluster.ready.api_key),
    ] {
        script = script.replace(placeholder, value);
    }
    let user = User::new();
    let output = user
        .command("bash")
        .envs(["SSL_CERT_FILE", "CURL_CA_BUNDLE"].map(|name| (name, &world.cluster.ready.ca_cert)))
        .args(["-euxo", "pipefail", "-c", &script])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn served(world: &World) {
    for node in [0, US] {
        let get = |path: &str| world.send(world.http.get(format!("{}{path}", world.cluster.node(node).http)));
        let first = get("/docs").expect(200);
        assert!(first.body.contains("<h1 id=\"first-steps\">"), "{}", first.body);
        let policy = first.headers["content-security-policy"].to_str().unwrap();
        assert!(policy.starts_with("default-src 'none'"), "{policy}");
        assert!(get("/docs/OPERATING.md").expect(200).body.contains("id=\"upgrading\""));
        assert!(
            get("/docs/style.css").expect(200).headers["content-type"]
                .to_str()
                .unwrap()
                .starts_with("text/css")
        );
        get("/docs/none").expect(404);
    }
}

/// Code of a page, and what it prints if the page says that.
struct Example {
    language: String,
    code: String,
    printed: Option<String>,
}

fn of(page: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    // What is between fences, with the language first.
    for block in page.split("```").skip(1).step_by(2) {
        let (language, code) = block.split_once('\n').unwrap();
        match language {
            "bash" | "python" => {
                examples.push(Example {
                    language: language.to_owned(),
                    code: code.to_owned(),
                    printed: None,
                });
            }
            "text" => examples.last_mut().unwrap().printed = Some(code.to_owned()),
            _ => {}
        }
    }
    examples
}

/// One after the other, by somebody who reads page after page.
fn examples(world: &World) {
    let python = fixture("ATOLL_PYTHON");
    let user = User::new();
    for (name, page) in PAGES {
        let examples = of(page);
        assert!(!examples.is_empty(), "{name}");
        for Example { language, code, printed } in examples {
            let here = code.replace("https://NODE:9101", &world.cluster.node(US).https);
            let key = &world.cluster.ready.api_key;
            let here =
                here.replace("\"KEY\"", &format!("\"{key}\"")).replace("-key KEY", &format!("-key {key}"));
            let mut command = user.command(if language == "bash" { "bash" } else { &python });
            let options: &[&str] = if language == "bash" { &["-euo", "pipefail", "-c"] } else { &["-c"] };
            let output = command
                .envs(["SSL_CERT_FILE", "CURL_CA_BUNDLE"].map(|name| (name, &world.cluster.ready.ca_cert)))
                .args(options)
                .arg(&here)
                .stdin(Stdio::null())
                .output()
                .unwrap();
            let (out, err) =
                (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
            assert!(output.status.success(), "{name}: {code}\n{out}{err}");
            // Whether an answer ends with an empty line is for the SDK to say.
            let lines = |text: &str| -> Vec<String> {
                text.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect()
            };
            assert!(printed.is_none_or(|printed| lines(&printed) == lines(&out)), "{name}: {code}\n{out}");
        }
    }
}
