//! Watching a large source tree, as development servers do.

use std::time::Duration;

use reqwest::Method;
use serde_json::json;

use super::{GVISOR, LEVELS, create_request, run};
use crate::harness::world::World;

/// Two for each directory, and some for the rest of the sandbox.
const DESCRIPTORS_NEEDED: u64 = 45_000;
const TIMEOUT: Duration = Duration::from_secs(240);
/// Prints the name of a file that it creates in the last directory, or the error that ended the watch.
const WATCH: &str = r#"node -e '
    const fs = require("fs"), path = (i) => `tree/${Math.floor(i / 100)}/${i}`;
    const end = (text) => { console.log(text); process.exit(); };
    for (let i = 0; i < 20000; i++) fs.mkdirSync(path(i), { recursive: true });
    try {
        for (let i = 0; i < 20000; i++) { fs.watch(path(i), (_, name) => end(name)); fs.readdirSync(path(i)); }
        fs.writeFileSync(path(19999) + "/changed", "");
    } catch (error) { end(error.code); }'"#;

/// Returns the hard limit of open files that a runner can give itself on this machine.
fn host_limit() -> u64 {
    let script = "ulimit -n 1048576 2>/dev/null; ulimit -Hn";
    let output = std::process::Command::new("sh").args(["-c", script]).output().unwrap();
    String::from_utf8_lossy(&output.stdout).trim().parse().unwrap()
}

pub(super) fn with_node(world: &World) {
    for level in LEVELS {
        let sandbox = world.create_with(0, create_request(level));
        let request = world.toolbox(0, &sandbox, Method::POST, "/process/execute").timeout(TIMEOUT);
        let body = json!({ "command": WATCH, "timeout": TIMEOUT.as_secs() });

        let response = world.send(request.json(&body)).expect(200).json();

        if level == GVISOR && host_limit() < DESCRIPTORS_NEEDED && response["result"] == "EMFILE\n" {
            let watch = world.toolbox(0, &sandbox, Method::GET, "/v2/files/watch?path=tree&recursive=true");
            let error = world.send(watch.timeout(TIMEOUT)).expect(422).body;
            assert!(error.contains("the runner's limit of open files"), "{error}");
        } else {
            assert_eq!(response["result"], "changed\n", "{level}: {response}");
        }
        assert_eq!(run(world, &sandbox, "ls tree | wc -l"), "200\n", "{level}");
    }
}
