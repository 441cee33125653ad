//! Runs standard protocol checkers against the HTTPS and SSH listeners. `deploy/test.sh clients` installs and
//! runs them.

use atoll_testkit::fixture;
use serde_json::{Value, json};

use crate::TestCase;
use crate::clients::sdk::with_timeout;
use crate::harness::world::World;

pub const TESTS: &[TestCase] =
    &[("h2spec_finds_no_failure", h2spec), ("ssh_audit_finds_no_failure", ssh_audit)];

const DAEMON_PORT: u16 = 2280;
/// Many cases of h2spec send a request and then an invalid frame, and fail if the response arrives before the
/// server has read that frame. This server responds late enough.
const SLOW_SERVER: &str = r#"python3 -c '
import http.server, time
class Handler(http.server.SimpleHTTPRequestHandler):
    def send_head(self):
        time.sleep(0.3)
        return super().send_head()
    def do_POST(self):
        self.do_GET()
http.server.ThreadingHTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
'"#;

fn h2spec(world: &World) {
    let program = fixture("ATOLL_H2SPEC");
    let (host, port) = world.cluster.node(0).https.trim_start_matches("https://").rsplit_once(':').unwrap();
    let sandbox = world.create_and_wait(0, json!({}));
    world.serve(&sandbox, 8000, SLOW_SERVER);
    let token = world.preview_token(&sandbox, DAEMON_PORT);
    let path = format!("/toolbox/{}/proxy/8000/?DAYTONA_SANDBOX_AUTH_KEY={token}", sandbox.id);
    world.send(world.http.get(format!("{}{path}", world.cluster.node(0).http))).expect(200);

    let arguments =
        ["--tls", "--insecure", "--timeout", "10", "--host", host, "--port", port, "--path", &path];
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
