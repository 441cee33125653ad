//! Services: their declaration, supervision and return after a start, fork, move or node loss.

use std::path::Path;
use std::time::Instant;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_wait::TIMEOUT;
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::world::{EU, TestResponse, TestSandbox, US, World};
use crate::{TestCase, catch_panic};

pub const TESTS: &[TestCase] = &[
    ("services_return_after_a_crash_start_and_fork", lifecycle),
    ("services_follow_their_policies_and_limits", policies),
];
pub const EMBEDDED_TESTS: &[TestCase] = &[
    ("services_are_declared_by_files_in_the_image", files),
    ("services_explain_oom_kills_and_wrong_ports", problems),
];
/// This leaves one node cordoned and another dead, so it runs last.
pub const NODE_LOSS_TESTS: &[TestCase] = &[("services_return_after_a_move_and_node_loss", node_loss)];

pub fn tests() -> Vec<Trial> {
    vec![Suite::Faults.test("services_return_after_a_move_and_node_loss", || {
        let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
        let cluster =
            DevCluster::start(atoll, Runtime::Embedded, 3, "eu").map_err(|error| format!("{error:#}"))?;
        let world = World::new(cluster);
        catch_panic(|| node_loss(&world)).inspect_err(|_| eprintln!("{}", world.cluster.logs()))
    })]
}

/// Opens its port late, so that a preview succeeds only if it waits.
const SERVER: &str = "echo $PAGE > index.html; sleep 0.5; python3 -m http.server 8000";

/// A client for one sandbox's services, through one node.
struct Services<'a> {
    world: &'a World,
    node: usize,
    sandbox: &'a TestSandbox<'a>,
}

impl Services<'_> {
    fn request(&self, method: Method, path: &str, body: Option<Value>) -> TestResponse {
        self.world.api(self.node, method, &format!("/sandbox/{}{path}", self.sandbox.id), body)
    }

    fn post(&self, path: &str) -> Value {
        self.request(Method::POST, path, Some(json!({}))).expect(200).json()
    }

    fn get(&self, path: &str) -> Value {
        self.world.get(self.node, &format!("/sandbox/{}{path}", self.sandbox.id)).expect(200).json()
    }

    fn set(&self, name: &str, spec: Value) -> TestResponse {
        self.request(Method::PUT, &format!("/services/{name}"), Some(spec))
    }

    fn serve(&self, page: &str) -> Value {
        let spec = json!({ "command": SERVER, "port": 8000, "cwd": "/tmp", "env": { "PAGE": page } });
        self.set("web", spec).expect(200).json()
    }

    #[track_caller]
    fn wait_for(&self, name: &str, state: &str) -> Value {
        self.world.eventually(TIMEOUT, || {
            let service = self.get(&format!("/services/{name}"));
            (service["state"] == state, service)
        })
    }

    #[track_caller]
    fn wait_for_event(&self, kind: &str) -> Value {
        let find =
            |events: &Value| events.as_array().unwrap().iter().find(|event| event["kind"] == kind).cloned();
        let events = self.world.eventually(TIMEOUT, || {
            let events = self.get("/events");
            (find(&events).is_some(), events)
        });
        find(&events).unwrap()
    }

    fn log(&self, name: &str) -> String {
        self.get(&format!("/services/{name}/logs"))["text"].as_str().unwrap().to_owned()
    }

    fn preview(&self) -> TestResponse {
        let request = self.world.preview(self.node, &format!("8000-{}", self.sandbox.id), Method::GET, "/");
        self.world.send(request.bearer_auth(&self.world.cluster.ready.api_key))
    }

    #[track_caller]
    fn exec(&self, command: &str) {
        assert_eq!(self.world.exec(self.node, self.sandbox, command), (0, String::new()));
    }
}

fn lifecycle(world: &World) {
    let sandbox = world.create_with(EU[0], json!({ "labels": { "atoll/wake-on-request": "true" } }));
    let services = Services { world, node: US, sandbox: &sandbox };
    services.serve("one");
    assert_eq!(services.preview().expect(200).body, "one\n");
    let pid = &services.wait_for("web", "ready")["pid"];
    assert_eq!(services.serve("one")["pid"], *pid, "an unchanged service keeps running");

    services.exec(&format!("kill -9 {pid}"));
    world.eventually(TIMEOUT, || (services.log("web").contains("exited with code 137"), ()));
    assert_eq!(services.preview().expect(200).body, "one\n");
    assert_eq!(services.get("/services/web")["restarts"], 1);

    services.post("/stop");
    assert_eq!(services.serve("two")["state"], "stopped");
    services.request(Method::POST, "/services/web/restart", None).expect(409);
    services.post("/start");
    assert_eq!(services.preview().expect(200).body, "two\n");
    let log = services.log("web");
    assert!(log.contains("exited with code 137") && log.contains("[atoll] the sandbox stopped\n"), "{log}");

    services.post("/stop");
    assert_eq!(services.preview().expect(200).body, "two\n", "the request wakes the sandbox");

    let fork = world.track(&services.post("/fork"));
    services.request(Method::DELETE, "/services/web", None).expect(204);
    assert_eq!(services.get("/services"), json!([]));
    world.eventually(TIMEOUT, || (services.preview().status == 502, ()));
    services.request(Method::DELETE, "/services/web", None).expect(404);
    let forked = Services { sandbox: &fork, ..services };
    forked.wait_for("web", "ready");
    assert_eq!(forked.preview().expect(200).body, "two\n");
}

fn policies(world: &World) {
    let sandbox = world.create(EU[0]);
    let services = Services { world, node: EU[1], sandbox: &sandbox };
    let cli = |subcommand, arguments: &[&str]| {
        world.atoll(&[&["service", subcommand, &sandbox.id], arguments].concat())
    };

    let fails_once = "test -e ran && echo second || { touch ran; echo first >&2; exit 3; }";
    cli("set", &["retry", "--restart", "on-failure", fails_once]).unwrap();
    services.wait_for("retry", "exited");
    assert_eq!(
        cli("logs", &["retry"]).unwrap(),
        "first\n[atoll] exited with code 3; restarting in 100ms\nsecond\n[atoll] exited with code 0\n"
    );
    let stamped = cli("logs", &["retry", "--timestamps"]).unwrap();
    assert!(stamped.starts_with("20") && stamped.contains("Z second\n"), "{stamped}");
    let error = cli("set", &["once", "--restart", "never", "--port", "8000", "exit 4"]).unwrap_err();
    assert!(error.contains("exit code 4"), "{error}");
    services.preview().expect(502);

    let gated =
        json!({ "command": "sleep 999 & echo $! > child; wait", "readyCommand": "test -e go -a -s child" });
    services.set("gated", gated).expect(200);
    assert_eq!(services.get("/services/gated?wait=1")["state"], "starting");
    services.exec("touch go");
    let pid = &services.wait_for("gated", "ready")["pid"];
    services.exec("mv child old-child");
    cli("restart", &["gated"]).unwrap();
    assert_ne!(services.get("/services/gated")["pid"], *pid);
    services.exec("test ! -e /proc/$(cat old-child)");
    cli("delete", &["gated"]).unwrap();
    assert_eq!(cli("list", &[]).unwrap().lines().count(), 3);

    let error = cli("set", &["background", "sleep 100 &"]).unwrap_err();
    assert!(error.contains("is not ready") && error.contains("without `&`"), "{error}");
    cli("delete", &["background"]).unwrap();

    services.set("lost", json!({ "command": "true", "cwd": "/missing" })).expect(200);
    assert!(services.wait_for("lost", "backoff")["error"].as_str().unwrap().contains("/missing"));
    services.set("a%20b", json!({ "command": "true" })).expect(400);
    services.set("typo", json!({ "command": "true", "prot": 80 })).expect(400);
    services.set("empty", json!({ "command": "" })).expect(400);
    services.post("/stop");
    for count in 4..=17 {
        services.set(&format!("s{count}"), json!({ "command": "true" })).expect(if count <= 16 {
            200
        } else {
            400
        });
    }
    services.set("lost", json!({ "command": "true" })).expect(200);
}

fn problems(world: &World) {
    let sandbox = world.create_with(EU[0], json!({ "memory": 1 }));
    let services = Services { world, node: US, sandbox: &sandbox };
    let command =
        r#"test -e ran && exec python3 -m http.server 3000; touch ran; python3 -c "b'x' * (2 << 30)""#;
    services.set("web", json!({ "command": command, "port": 8000 })).expect(200);

    let service = world.eventually(TIMEOUT, || {
        let service = services.get("/services/web");
        (service["error"].as_str().is_some_and(|error| error.contains("3000")), service)
    });

    assert_eq!(service["oomKills"], 1, "{service}");
    services.wait_for_event("oom_kill");
    assert_eq!(services.wait_for_event("service_restarted")["service"], "web");

    services.request(Method::DELETE, "", None).expect(200);
    let events = world.atoll(&["sandbox", "events", &sandbox.id]).unwrap();
    for text in ["Started on n", "OOM-killed", "Service web exited with code 137", "a client deleted it"] {
        assert!(events.contains(text), "{text}: {events}");
    }
}

fn files(world: &World) {
    let dockerfile = format!(
        r#"FROM {}
USER root
RUN mkdir -p /etc/atoll/services && cd /etc/atoll/services \
 && echo '{{"command": "id -un >> /runs; cat /runs", "user": "root", "restart": "never"}}' > setup.json \
 && cp setup.json writable.json && chmod 666 writable.json && echo '{{' > broken.json \
 && printf '\357\273\277{{"command": "sleep 999"}}\r\n' > Windows.JSON && cp setup.json setup.json.txt
RUN sleep 0.2 && test ! -e /runs
"#,
        world.cluster.ready.default_snapshot
    );
    let sandbox = world.create_and_wait(
        EU[0],
        json!({ "user": "daytona", "buildInfo": { "dockerfileContent": dockerfile } }),
    );
    let services = Services { world, node: EU[1], sandbox: &sandbox };
    assert_eq!(services.wait_for("setup", "exited")["source"], "file");
    assert_eq!(services.log("setup"), "root\n[atoll] exited with code 0\n");
    for (name, reason) in [("writable", "only root can modify"), ("broken", "broken.json: EOF")] {
        let service = services.wait_for(name, "failed");
        assert!(service["error"].as_str().unwrap().contains(reason), "{service}");
    }

    services.wait_for("windows", "ready");
    let listed = services.get("/services");
    let ignored = listed.as_array().unwrap().last().unwrap();
    assert_eq!(ignored["name"], "/etc/atoll/services/setup.json.txt", "{listed}");
    assert!(ignored["error"].as_str().unwrap().contains("does not end in .json"), "{ignored}");

    services.exec(r#"echo '{"command": "id -un", "restart": "never"}' > /etc/atoll/services/writable.json"#);
    services.post("/services/writable/restart");
    services.wait_for("writable", "exited");
    assert!(services.log("writable").contains("\ndaytona\n"));

    services.request(Method::DELETE, "/services/setup", None).expect(409);
    assert_eq!(services.set("setup", json!({ "command": "sleep 999" })).expect(200).json()["source"], "api");
    services.request(Method::DELETE, "/services/setup", None).expect(204);
    assert_eq!(services.wait_for("setup", "exited")["source"], "file");
}

fn node_loss(world: &World) {
    let sandbox = world.create(0);
    let services = Services { world, node: sandbox.owner, sandbox: &sandbox };
    services.serve("moved");
    services.set("job", json!({ "command": "exit 3", "restart": "never" })).expect(200);
    let incident = services.wait_for_event("service_failed");
    let first_owner = &world.cluster.node(sandbox.owner).name;
    world.atoll(&["node", "drain", first_owner]).unwrap();
    assert_eq!(services.preview().expect(200).body, "moved\n");
    let (owner, _) = world.cluster.node_by_id(services.get("")["runnerId"].as_str().unwrap()).unwrap();
    assert_ne!(owner, sandbox.owner);

    // This declaration is newer than the checkpoint.
    services.post("/backup");
    services.serve("survived");
    world.cluster.kill(owner).unwrap();
    let killed_at = Instant::now();

    // A loaded machine can exceed one request's deadline. bench/ measures the time.
    let page = world.eventually(TIMEOUT, || {
        let response = services.preview();
        assert!(!response.body.contains("PORT_CLOSED"), "the request did not wait for the service");
        (response.status == 200, response.body)
    });
    assert_eq!(page, "survived\n");
    println!("the preview URL served again after {:?}", killed_at.elapsed());

    assert_eq!(services.wait_for_event("service_failed"), incident);
    for kind in ["moved", "node_lost"] {
        assert_eq!(services.wait_for_event(kind)["node"], world.cluster.node(owner).name);
    }
    let failover = services.wait_for_event("failed_over");
    assert!(failover["lostFrom"].as_str().unwrap() < failover["lostUntil"].as_str().unwrap(), "{failover}");
}
