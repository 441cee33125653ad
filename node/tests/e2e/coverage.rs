//! Checks `node/COVERAGE.md`, which lists a running cluster's response to each operation of the public API.
//! Set `ATOLL_WRITE_COVERAGE=1` to regenerate it.

#[path = "../../rest/src/tests/reference.rs"]
mod reference;
mod steps;
mod walk;

use std::fmt::Write;

use serde::Deserialize;

use crate::Rule;
use crate::world::{US, World};
use walk::Walk;

pub const RULES: &[Rule] = &[("api_coverage_page_is_up_to_date", covered)];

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

fn covered(world: &World) {
    let operations: Vec<Operation> = serde_json::from_str(include_str!("coverage/operations.json")).unwrap();
    let mut walk = Walk::new(world, &operations);
    steps::all(&mut walk);

    let (mut rows, mut by_tag) = (String::new(), Vec::new());
    for of_tag in operations.chunk_by(|one, next| one.tag == next.tag) {
        let tag = &of_tag[0].tag;
        let served = of_tag.iter().filter(|operation| walk.served.contains_key(&operation.name())).count();
        by_tag.push(format!("{tag} {served} of {}", of_tag.len()));
        write!(rows, "\n## {tag}\n\n| operation | called by | answer |\n|---|---|---|\n").unwrap();
        for operation in of_tag {
            let said = match (walk.served.get(&operation.name()), &operation.model) {
                (Some(status), Some(model)) => format!("{status} `{model}`"),
                (Some(status), None) => status.to_string(),
                (None, _) => format!("501: {}", instead(world, operation)),
            };
            writeln!(rows, "| `{}` | {} | {said} |", operation.name(), operation.by.join(", ")).unwrap();
        }
    }
    let page = format!(
        "# What the API serves\n\nWritten by a test (`node/tests/e2e/coverage.rs`), which asks a running cluster for each operation of the public API, as its \
         clients 0.226.1 and 0.242.0 and the last\npublic server have it, and checks each answer against the client's model. What happens inside a sandbox is in \
         `daemon/COVERAGE.md`.\n\n**{} of {} operations are served**, with all that the public SDKs and command line call. For the others Atoll has another way, \
         which its answer names.\n\nServed by tag: {}.\n{rows}",
        walk.served.len(),
        operations.len(),
        by_tag.join(", ")
    );
    if std::env::var_os(WRITE).is_some() {
        std::fs::write(PAGE, &page).unwrap();
    }
    assert!(
        std::fs::read_to_string(PAGE).unwrap() == page,
        "{PAGE} is out of date; rerun with {WRITE}=1"
    );
}

fn instead(world: &World, operation: &Operation) -> String {
    assert!(!operation.must_be_served(), "no step calls {}", operation.name());
    let answer =
        world.api(US, operation.method.parse().unwrap(), &operation.path.replace(['{', '}'], ""), None);
    assert_eq!(answer.status, 501, "{}: {}", operation.name(), answer.body);
    answer.json()["message"].as_str().unwrap().split_once(" by Atoll: ").unwrap().1.to_owned()
}
