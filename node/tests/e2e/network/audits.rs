//! Runs standard protocol checkers against the HTTPS and SSH listeners. `deploy/test.sh clients` installs and
//! runs them.

use atoll_testkit::fixture;
use serde_json::Value;

use crate::TestCase;
use crate::clients::sdk::with_timeout;
use crate::harness::world::World;

pub const TESTS: &[TestCase] =
    &[("h2spec_finds_no_failure", h2spec), ("ssh_audit_finds_no_failure", ssh_audit)];

fn h2spec(world: &World) {
    let program = fixture("ATOLL_H2SPEC");
    let (host, port) = world.cluster.node(0).https.trim_start_matches("https://").rsplit_once(':').unwrap();

    let arguments = ["--tls", "--insecure", "--host", host, "--port", port, "--path", "/api/health"];
    let output = with_timeout(&program).args(arguments).output().unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && stdout.contains(" passed, 0 skipped, 0 failed"), "{stdout}");
}

fn ssh_audit(world: &World) {
    let program = fixture("ATOLL_SSH_AUDIT");

    let output = with_timeout(&program)
        .args(["--json", "--skip-rate-test", &world.cluster.node(0).ssh])
        .output()
        .unwrap();

    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    for kind in ["kex", "key", "enc", "mac"] {
        for algorithm in report[kind].as_array().unwrap_or_else(|| panic!("{report}")) {
            let notes = &algorithm["notes"];
            // Clients older than OpenSSH 9.9 need key exchanges that are not post-quantum.
            let is_known = |warning: &Value| kind == "kex" && warning.to_string().contains("quantum");
            let mut warnings = notes["warn"].as_array().into_iter().flatten();
            assert!(notes.is_object() && notes["fail"].is_null() && warnings.all(is_known), "{algorithm}");
        }
    }
}
