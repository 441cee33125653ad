//! Tests which commands postpone auto-stop. The shortest interval is a minute, which is too long for the
//! default suite.

use std::path::Path;
use std::time::Duration;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::json;

use crate::catch_panic;
use crate::harness::world::{TestSandbox, World};

const TIMEOUT: Duration = Duration::from_secs(200);

pub fn tests() -> Vec<Trial> {
    vec![
        Suite::Integrations
            .test("only_a_job_or_an_awaited_command_postpones_auto_stop", || catch_panic(awaited_command)),
    ]
}

fn awaited_command() {
    let cluster = DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), Runtime::Embedded, 2, "eu,eu");
    let world = World::new(cluster.expect("the cluster starts"));
    let [abandoned, exempt, awaited] =
        [(); 3].map(|()| world.create_with(0, json!({ "autoStopInterval": 1 })));
    let execute = |sandbox: &TestSandbox<'_>, command: &str| {
        let request = world.toolbox(world.non_owner(sandbox), sandbox, Method::POST, "/process/execute");
        request.json(&json!({ "command": command })).timeout(TIMEOUT)
    };
    let state =
        |sandbox: &TestSandbox<'_>| world.get(0, &format!("/sandbox/{}", sandbox.id)).json()["state"].take();

    let [with_job, with_terminal] = ["exec", "pty"].map(|kind| {
        let sandbox = world.create(0);
        let path = format!("/v2/sandboxes/{}/lifecycle-policy", sandbox.id);
        let policy = json!({ "idle_expiry_seconds": 60, "on_idle_timeout": "delete" });
        world.api(0, Method::PATCH, &path, Some(policy)).expect(200);
        let job = json!({ "kind": kind, "shellCommand": "sleep 600" });
        world.send(world.toolbox(0, &sandbox, Method::POST, "/v2/processes").json(&job)).expect(201);
        sandbox
    });

    assert!(world.try_send(execute(&abandoned, "sleep 600").timeout(Duration::from_secs(2))).is_err());
    std::thread::scope(|scope| {
        let request = execute(&exempt, "sleep 600").header("x-daytona-skip-last-activity-update", "true");
        scope.spawn(|| world.try_send(request));

        let response = world.send(execute(&awaited, "sleep 80; echo done")).expect(200).json();

        assert_eq!((&response["result"], state(&awaited)), (&json!("done\n"), json!("started")));
        world.eventually(Duration::from_secs(30), || {
            let states = [state(&abandoned), state(&exempt)];
            (states == ["stopped"; 2], states)
        });
    });
    assert_eq!(state(&with_job), "started");
    world.get(0, &format!("/sandbox/{}", with_terminal.id)).expect(404);
}
