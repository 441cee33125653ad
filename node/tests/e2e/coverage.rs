//! Checks `node/COVERAGE.md`, which lists a running cluster's response to each operation of the public API.
//! Set `ATOLL_WRITE_COVERAGE=1` to regenerate it.

mod client;
#[path = "../../rest/src/tests/reference.rs"]
mod reference;
mod steps;

use std::fmt::Write;

use serde::Deserialize;

use crate::TestCase;
use crate::world::{US, World};
use client::CoverageClient;

pub const TESTS: &[TestCase] = &[("api_coverage_page_is_up_to_date", check_coverage)];

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/COVERAGE.md");
const WRITE: &str = "ATOLL_WRITE_COVERAGE";
/// Operations of the public dashboard that Atoll need not serve. They manage the addresses and keys of
/// runners and proxies, which the mesh replaces, and vendor-specific logins.
const REPLACED: [&str; 7] = [
    "POST /runners",
    "POST /regions",
    "PATCH /regions",
    "DELETE /regions",
    "GET /users/account-providers",
    "DELETE /users/linked-accounts",
    "POST /users/mfa",
];

#[derive(Deserialize)]
struct Operation {
    tag: String,
    method: String,
    path: String,
    /// The public clients that call the operation.
    by: Vec<String>,
    /// The status code of a successful response.
    status: Option<u16>,
    model: Option<String>,
}

impl Operation {
    fn name(&self) -> String {
        format!("{} {}", self.method, self.path)
    }

    fn must_be_served(&self) -> bool {
        let is_replaced = REPLACED.iter().any(|name| self.name().starts_with(name));
        self.by
            .iter()
            .any(|client| client == "SDKs" || client == "CLI" || (client == "dashboard" && !is_replaced))
    }
}

fn check_coverage(world: &World) {
    let operations: Vec<Operation> = serde_json::from_str(include_str!("coverage/operations.json")).unwrap();
    let mut client = CoverageClient::new(world, &operations);
    steps::run_all(&mut client);

    let (mut rows, mut by_tag) = (String::new(), Vec::new());
    for group in operations.chunk_by(|previous, next| previous.tag == next.tag) {
        let tag = &group[0].tag;
        let served = group.iter().filter(|operation| client.served.contains_key(&operation.name())).count();
        by_tag.push(format!("{tag} {served} of {}", group.len()));
        write!(rows, "\n## {tag}\n\n| operation | called by | answer |\n|---|---|---|\n").unwrap();
        for operation in group {
            let summary = match (client.served.get(&operation.name()), &operation.model) {
                (Some(status), Some(model)) => format!("{status} `{model}`"),
                (Some(status), None) => status.to_string(),
                (None, _) => format!("501: {}", suggested_alternative(world, operation)),
            };
            writeln!(rows, "| `{}` | {} | {summary} |", operation.name(), operation.by.join(", ")).unwrap();
        }
    }
    let page = format!(
        "# What the API serves\n\nWritten by a test (`node/tests/e2e/coverage.rs`), which asks a running cluster for each operation of the public API, as its \
         clients 0.226.1 and 0.242.0 and the last\npublic server have it, and checks each answer against the client's model. What happens inside a sandbox is in \
         `daemon/COVERAGE.md`.\n\n**{} of {} operations are served**, with all that the public SDKs and command line call. For the others Atoll has another way, \
         which its answer names.\n\nServed by tag: {}.\n{rows}",
        client.served.len(),
        operations.len(),
        by_tag.join(", ")
    );
    if std::env::var_os(WRITE).is_some() {
        std::fs::write(PAGE, &page).unwrap();
    }
    assert!(std::fs::read_to_string(PAGE).unwrap() == page, "{PAGE} is out of date; rerun with {WRITE}=1");
}

fn suggested_alternative(world: &World, operation: &Operation) -> String {
    assert!(!operation.must_be_served(), "no step calls {}", operation.name());
    let response =
        world.api(US, operation.method.parse().unwrap(), &operation.path.replace(['{', '}'], ""), None);
    assert_eq!(response.status, 501, "{}: {}", operation.name(), response.body);
    response.json()["message"].as_str().unwrap().split_once(" by Atoll: ").unwrap().1.to_owned()
}
