//! Background processes that outlive their command and keep writing output.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::channels::{Channel, exec};
use crate::world::{World, eventually};

async fn wait_for_file_suffix(world: &World, file: &str, text: &str) {
    let path = world.home().join(file);
    eventually(&format!("{file} has {text:?}"), async || {
        std::fs::read_to_string(&path).is_ok_and(|found| found.ends_with(text))
    })
    .await;
}

fn open_files(world: &World) -> usize {
    std::fs::read_dir(format!("/proc/{}/fd", world.pid())).unwrap().count()
}

#[tokio::test]
#[ignore = "needs root"]
async fn background_child_outlives_its_command() {
    let world = World::new().await;

    // The jobs continue only after all three commands have responded.
    let job = "sleep 7; until [ -e go ]; do sleep 0.1; done; echo late; echo later >&2; /bin/echo last && echo alive > NAME";
    let result = world.execute(&format!("({}) & echo started", job.replace("NAME", "exec"))).await;
    assert_eq!((&result["result"], &result["exitCode"]), (&json!("started\n"), &json!(0)));
    let code = format!("import os\nos.system('''({}) &''')\nprint('started')", job.replace("NAME", "code"));
    let result =
        world.post("/process/code-run", json!({ "code": code, "language": "python" })).await.expect(200);
    assert_eq!(result.json()["result"], "started\n");
    let command = format!("({}) & echo started", job.replace("NAME", "ssh"));
    let (stdout, _, _) = Channel::opened(&world, &exec(&command)).await.finish().await;
    assert_eq!(stdout, "started\n");
    std::fs::write(world.home().join("go"), "").unwrap();

    for name in ["exec", "code", "ssh"] {
        wait_for_file_suffix(&world, name, "alive\n").await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn background_server_keeps_serving() {
    let world = World::new().await;
    // The server logs a line for each request.
    let server = "import http.server as h; s = h.ThreadingHTTPServer(('127.0.0.1', 0), h.SimpleHTTPRequestHandler); open('port', 'w').write(str(s.server_port) + '\\n'); s.serve_forever()";
    world.execute(&format!("python3 -u -c \"{server}\" &")).await;
    wait_for_file_suffix(&world, "port", "\n").await;
    let port = std::fs::read_to_string(world.home().join("port")).unwrap();

    for _ in 0..5 {
        world.get(&format!("/proxy/{}/port", port.trim())).await.expect(200);
    }
}

/// Covers a process that daemonizes with `setsid`.
#[tokio::test]
#[ignore = "needs root"]
async fn detached_process_survives_session_deletion() {
    let world = World::new().await;
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    let command = "setsid sh -c 'echo > left; while [ ! -e go ]; do sleep 0.02; done; echo a; /bin/echo b && echo alive > file' &";
    world.post("/process/session/s/exec", json!({ "command": command })).await.expect(200);
    wait_for_file_suffix(&world, "left", "\n").await;

    world.delete("/process/session/s").await.expect(204);
    std::fs::write(world.home().join("go"), "").unwrap();

    wait_for_file_suffix(&world, "file", "alive\n").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn pipes_are_closed_when_background_children_exit() {
    let world = World::new().await;
    world.execute("true").await;
    let before = open_files(&world);

    for _ in 0..20 {
        world.execute("while [ ! -e go ]; do sleep 0.05; done & echo started").await;
    }
    assert!(open_files(&world) > before, "the pipes of running children stay open");
    world.execute("touch go").await;

    eventually("all pipes are closed", async || open_files(&world) <= before).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn endless_background_output_uses_little_cpu_and_memory() {
    let world = World::new().await;
    for _ in 0..4 {
        world.execute("yes &").await;
    }

    let used =
        async || world.execute(&format!("awk '{{ print $14 + $15 }}' /proc/{}/stat", world.pid())).await;
    let ticks = async || used().await["result"].as_str().unwrap().trim().parse::<u64>().unwrap();
    let (start, before) = (Instant::now(), ticks().await);
    for _ in 0..50 {
        assert_eq!(world.execute("echo on").await["result"], "on\n");
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let share = (ticks().await - before) as f64 / 100.0 / start.elapsed().as_secs_f64();

    assert!(share < 0.5, "the daemon uses {share:.2} CPUs");
    assert!(crate::processes::status_kib(world.pid(), "VmRSS") < 40 * 1024);
}

#[tokio::test]
#[ignore = "needs root"]
async fn command_continues_after_closing_its_output() {
    let world = World::new().await;

    let result = world.execute("echo first; exec >&- 2>&-; sleep 0.3; touch done; exit 3").await;

    assert_eq!((&result["result"], &result["exitCode"]), (&json!("first\n"), &json!(3)));
    assert!(world.home().join("done").exists());
    let (stdout, _, exit) =
        Channel::opened(&world, &exec("echo first; exec >&- 2>&-; sleep 0.3; exit 3")).await.finish().await;
    assert_eq!((stdout.as_str(), exit), ("first\n", atoll_api::channel::ChannelExit::Code(3)));
}
