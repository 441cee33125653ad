//! `/v2/processes`: the records and logs of all kinds of job.

use axum::body::Body;
use futures_util::StreamExt;
use hyper::Method;
use serde_json::{Value, json};

use crate::strace::Strace;
use crate::world::{World, eventually};

async fn start_job(world: &World, request: Value) -> Value {
    world.post("/v2/processes", request).await.expect(201).json()
}

async fn run_to_completion(world: &World, command: &str) -> Value {
    let request = json!({ "shellCommand": command });
    world.post("/v2/processes?waitMs=20000&logs=text", request).await.expect(201).json()
}

fn path(process: &Value) -> String {
    format!("/v2/processes/{}", process["id"].as_str().unwrap())
}

fn log_text(page: &Value) -> String {
    page["frames"].as_array().unwrap().iter().map(|frame| frame["data"].as_str().unwrap()).collect()
}

#[tokio::test]
#[ignore = "needs root"]
async fn single_request_runs_a_command_and_returns_its_output() {
    let world = World::new().await;

    let process = run_to_completion(&world, "echo out; echo err >&2; exit 3").await;

    assert_eq!((&process["state"], &process["reason"]), (&json!("terminal"), &json!("exited")), "{process}");
    assert_eq!(process["exitCode"], 3);
    assert_eq!((log_text(&process["logs"]), &process["logs"]["eof"]), ("out\nerr\n".into(), &json!(true)));
    let channels: Vec<_> =
        process["logs"]["frames"].as_array().unwrap().iter().map(|f| &f["channel"]).collect();
    assert_eq!(channels, ["stdout", "stderr"]);
    // A background child does not delay the response, which would otherwise have its output.
    assert_eq!(
        log_text(&run_to_completion(&world, "(sleep 20; echo late) & echo now").await["logs"]),
        "now\n"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn log_can_be_paged_and_followed_from_a_cursor() {
    let world = World::new().await;
    let process =
        start_job(&world, json!({ "shellCommand": "echo one; read word; echo $word", "stdin": "open" }))
            .await;
    let logs = format!("{}/logs", path(&process));
    let mut first = Value::Null;
    eventually("the first line", async || {
        first = world.get(&logs).await.expect(200).json();
        log_text(&first) == "one\n"
    })
    .await;
    assert_eq!(first["eof"], false);
    let cursor = first["nextCursor"].as_str().unwrap();

    world.post(&format!("{}/stdin", path(&process)), json!({ "data": "two\n" })).await.expect(204);
    let since = [("last-event-id", cursor)];
    let events = world.call(Method::GET, &logs, Body::empty(), &since).await.expect(200).text();

    let kinds: Vec<_> = events.lines().filter_map(|line| line.strip_prefix("event: ")).collect();
    assert_eq!(kinds, ["log", "eof"], "{events}");
    assert!(events.contains("two") && !events.contains("one"), "{events}");
    let rest = world.get(&format!("{logs}?cursor={cursor}")).await.expect(200).json();
    assert_eq!((log_text(&rest), &rest["eof"]), ("two\n".into(), &json!(true)));
    world.get(&format!("{logs}?cursor=9999")).await.expect_error(400, "INVALID_CURSOR");
    world.get(&format!("{logs}?cursor=x")).await.expect_error(400, "INVALID_CURSOR");
}

#[tokio::test]
#[ignore = "needs root"]
async fn timeout_kills_the_job_and_its_children() {
    let world = World::new().await;
    let command = "sleep 1234 & echo $! ; wait";

    // The timeout starts at launch, and the shell must fork before it expires, even on a busy machine.
    let process = start_job(&world, json!({ "shellCommand": command, "timeoutMs": 3000 })).await;
    let end = world.get(&format!("{}/wait?timeoutMs=0", path(&process))).await.expect(200).json();

    assert_eq!(end["reason"], "timed_out");
    let log = world.get(&format!("{}/logs", path(&process))).await.expect(200).json();
    let pid: u32 = log_text(&log).trim().parse().expect("the shell printed its child's PID");
    let child = format!("kill -0 {pid}");
    eventually("the child has exited", async || world.execute(&child).await["exitCode"] != 0).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn late_attach_replays_all_terminal_output() {
    let world = World::new().await;
    let lines = "i=0; while [ $i -lt 30 ]; do seq 1 9000; i=$((i+1)); done";
    let process = start_job(&world, json!({ "kind": "pty", "shellCommand": lines })).await;
    world.get(&format!("{}/wait?timeoutMs=0", path(&process))).await.expect(200);

    let (mut socket, _) = world.websocket(&format!("{}/attach", path(&process)), "").await;
    let mut line_count = 0;
    while let Some(Ok(message)) = socket.next().await {
        if message.is_close() {
            break;
        }
        line_count += message.into_data().iter().filter(|byte| **byte == b'\n').count();
    }

    assert_eq!(line_count, 30 * 9_000);
    world
        .post(&format!("{}/resize", path(&process)), json!({ "cols": 80, "rows": 24 }))
        .await
        .expect_error(409, "PROCESS_TERMINAL");
}

#[tokio::test]
#[ignore = "needs root"]
async fn session_commands_are_cancelled_individually() {
    let world = World::new().await;
    let session = start_job(&world, json!({ "kind": "session", "env": { "S": "s" } })).await;
    let run = async |command: &str, timeout_ms: u64| {
        let request = json!({ "shellCommand": command, "sessionId": session["id"], "timeoutMs": timeout_ms });
        start_job(&world, request).await
    };
    let end = async |process: &Value| {
        world.get(&format!("{}/wait?timeoutMs=0", path(process))).await.expect(200).json()
    };
    let first = run("trap '' TERM; until [ -e go ]; do sleep 0.02; done; echo $S", 0).await;
    let second = run("echo never", 0).await;
    let slow = run("sleep 1000; touch rest", 1500).await;

    // Signalling a queued command cancels it.
    world.post(&format!("{}/signals", path(&second)), json!({ "signal": "SIGTERM" })).await.expect(204);
    std::fs::write(world.home().join("go"), "").unwrap();
    assert_eq!(end(&second).await["exitCode"], 143);
    assert_eq!(end(&first).await["exitCode"], 0);
    assert_eq!(end(&slow).await["reason"], "timed_out");
    assert!(!world.home().join("rest").exists());
    // Without the trap that ends a command, a loop can only be stopped by killing the shell.
    assert_eq!(end(&run("trap - URG", 0).await).await["exitCode"], 0);
    assert_eq!(end(&run("while :; do sleep 1; done", 300).await).await["reason"], "timed_out");
    let request = json!({ "shellCommand": "true", "sessionId": session["id"] });
    assert_eq!(world.post("/v2/processes", request).await.status, 410);
}

#[tokio::test]
#[ignore = "needs root"]
async fn jobs_are_listed_and_killed_by_tag() {
    let world = World::new().await;
    let stubborn =
        json!({ "shellCommand": "trap '' TERM; while :; do sleep 0.1; done", "tag": "t", "name": "n" });
    let process = start_job(&world, stubborn.clone()).await;
    start_job(&world, json!({ "argv": ["sleep", "60"], "tag": "other" })).await;
    world.post("/v2/processes", stubborn).await.expect_error(409, "NAME_CONFLICT");
    let listed = world.get("/v2/processes?tag=t&state=running").await.expect(200).json();
    assert_eq!(listed["items"].as_array().unwrap().len(), 1);
    assert_eq!(world.get("/v2/processes/n").await.expect(200).json()["id"], process["id"]);

    let killed = world.post("/v2/processes:kill", json!({ "tag": "t" })).await.expect(200).json();

    assert_eq!(killed["processIds"], json!([process["id"]]));
    assert_eq!(world.get(&path(&process)).await.expect(200).json()["state"], "terminal");
    assert_eq!(world.get("/v2/processes?state=running").await.json()["items"].as_array().unwrap().len(), 1);
    world.delete(&path(&process)).await.expect(204);
    world.get(&path(&process)).await.expect_error(404, "PROCESS_NOT_FOUND");
}

#[tokio::test]
#[ignore = "needs root"]
async fn invalid_requests_start_no_job() {
    let world = World::new().await;
    let cases = [
        (json!({}), 400, "BAD_REQUEST"),
        (json!({ "shellCommand": "true", "argv": ["true"] }), 400, "BAD_REQUEST"),
        (json!({ "argv": [] }), 400, "BAD_REQUEST"),
        (json!({ "argv": ["no such program"] }), 400, "PROCESS_START_FAILED"),
        (json!({ "shellCommand": "true", "name": "a b" }), 400, "BAD_REQUEST"),
        (json!({ "shellCommand": "true", "sessionId": "none" }), 404, "SESSION_NOT_FOUND"),
        (json!({ "kind": "pty", "terminal": { "cols": 0, "rows": 5 } }), 400, "BAD_REQUEST"),
        (json!({ "shellCommand": 7 }), 400, "INVALID_REQUEST_BODY"),
    ];
    for (request, status, code) in cases {
        let response = world.post("/v2/processes", request.clone()).await;
        assert_eq!((response.status.as_u16(), &response.json()["code"]), (status, &json!(code)), "{request}");
    }
    assert_eq!(world.get("/v2/processes").await.expect(200).json()["items"], json!([]));
}

#[tokio::test]
#[ignore = "needs root"]
async fn running_job_count_is_limited() {
    const RUNNING_MAX: usize = 512;
    let world = World::new().await;
    for _ in 0..RUNNING_MAX {
        start_job(&world, json!({ "argv": ["sleep", "600"], "tag": "many" })).await;
    }
    world.post("/v2/processes", json!({ "shellCommand": "true" })).await.expect_error(409, "CONFLICT");

    let killed = world.post("/v2/processes:kill", json!({ "tag": "many" })).await.expect(200).json();

    assert_eq!(killed["processIds"].as_array().unwrap().len(), RUNNING_MAX);
    assert_eq!(run_to_completion(&world, "echo again").await["exitCode"], 0);
}

#[tokio::test]
#[ignore = "needs root"]
async fn killing_by_tag_does_not_scan_the_process_table_for_each_job() {
    const JOBS: usize = 20;
    let world = World::new().await;
    for _ in 0..JOBS {
        start_job(&world, json!({ "argv": ["sleep", "600"], "tag": "many" })).await;
    }
    let strace = Strace::attach(&world, &["-e", "trace=%file"]).await;

    let killed = world.post("/v2/processes:kill", json!({ "tag": "many" })).await.expect(200).json();

    assert_eq!(killed["processIds"].as_array().unwrap().len(), JOBS);
    // The metrics sampler may scan it too.
    let scans = strace.count("\"/proc\"");
    assert!((1..JOBS / 2).contains(&scans), "{scans} scans");
}

#[tokio::test]
#[ignore = "needs root"]
async fn variables_persist_in_every_language() {
    let world = World::new().await;
    for (language, first, second, result) in [
        ("python", "x = 20", "x + 1", "21"),
        ("javascript", "import { sep } from 'path'\nconst x = 20", "const x = sep; x", "'/'"),
        ("typescript", "interface N { n: number }\nconst x: N = { n: 20 }", "x.n + 1", "21"),
    ] {
        for (code, expected) in [(first, None), (second, Some(result))] {
            let process = start_job(&world, json!({ "code": code, "language": language })).await;
            let end = world.get(&format!("{}/wait?timeoutMs=0", path(&process))).await.expect(200).json();
            let log = world.get(&format!("{}/logs", path(&process))).await.expect(200).json();
            assert_eq!(end["exitCode"], 0, "{log}");
            let actual: Option<Value> = log["frames"].as_array().unwrap().iter().find_map(|frame| {
                let is_result = frame["channel"] == "execute_result";
                is_result.then(|| serde_json::from_str(frame["data"].as_str().unwrap()).unwrap())
            });
            assert_eq!(
                actual.map(|actual| actual["data"]["text/plain"].clone()),
                expected.map(Value::from),
                "{code}"
            );
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn early_interrupt_preserves_javascript_variables() {
    let world = World::new().await;
    let start = async |code| start_job(&world, json!({ "code": code, "language": "javascript" })).await;
    let end =
        async |process| world.get(&format!("{}/wait?timeoutMs=0", path(&process))).await.expect(200).json();
    // Widen the window in which Node.js has no SIGINT handler.
    let slow = "const x = 1; process.once('removeListener', () => { require('fs').writeFileSync('now', ''); \
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 600) })";
    assert_eq!(end(start(slow).await).await["exitCode"], 0);

    let endless = start("await new Promise(() => {})").await;
    eventually("Node.js has removed its handler", async || world.home().join("now").exists()).await;
    world.post(&format!("{}/signals", path(&endless)), json!({ "signal": "SIGINT" })).await.expect(204);

    assert_eq!(end(endless).await["reason"], "signaled");
    assert_eq!(end(start("if (x !== 1) throw x").await).await["exitCode"], 0);
}
