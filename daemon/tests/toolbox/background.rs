//! Background processes that outlive their command and keep writing output.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::channels::{Channel, exec};
use crate::world::{World, eventually};

/// Time limit for a command whose child keeps its pipes open. The response must arrive before the child's
/// first output.
const AT_ONCE: Duration = Duration::from_secs(3);

async fn ends_with(world: &World, file: &str, text: &str) {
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
async fn a_child_lives_on_when_its_command_is_answered() {
    let world = World::new().await;
    let begin = Instant::now();

    let job = "sleep 7; echo late; echo later >&2; /bin/echo last && echo alive > NAME";
    let ended = world.execute(&format!("({}) & echo started", job.replace("NAME", "exec"))).await;
    assert_eq!((&ended["result"], &ended["exitCode"]), (&json!("started\n"), &json!(0)));
    let code = format!("import os\nos.system('''({}) &''')\nprint('started')", job.replace("NAME", "code"));
    let ended =
        world.post("/process/code-run", json!({ "code": code, "language": "python" })).await.expect(200);
    assert_eq!(ended.json()["result"], "started\n");
    assert!(begin.elapsed() < 2 * AT_ONCE, "{:?}", begin.elapsed());
    let begin = Instant::now();
    let command = format!("({}) & echo started", job.replace("NAME", "ssh"));
    let (stdout, _, _) = Channel::opened(&world, &exec(&command)).await.finish().await;
    assert_eq!(stdout, "started\n");
    assert!(begin.elapsed() < AT_ONCE, "{:?}", begin.elapsed());

    for name in ["exec", "code", "ssh"] {
        ends_with(&world, name, "alive\n").await;
    }
}

#[tokio::test]
async fn a_server_in_the_background_serves() {
    let world = World::new().await;
    // The server logs a line for each request.
    let server = "import http.server as h; s = h.ThreadingHTTPServer(('127.0.0.1', 0), h.SimpleHTTPRequestHandler); open('port', 'w').write(str(s.server_port) + '\\n'); s.serve_forever()";
    world.execute(&format!("python3 -u -c \"{server}\" &")).await;
    ends_with(&world, "port", "\n").await;
    let port = std::fs::read_to_string(world.home().join("port")).unwrap();

    for _ in 0..5 {
        world.get(&format!("/proxy/{}/port", port.trim())).await.expect(200);
    }
}

/// Covers a process that daemonizes with `setsid`.
#[tokio::test]
async fn who_has_left_a_session_outlives_it() {
    let world = World::new().await;
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    let command = "setsid sh -c 'echo > left; while [ ! -e go ]; do sleep 0.02; done; echo a; /bin/echo b && echo alive > file' &";
    world.post("/process/session/s/exec", json!({ "command": command })).await.expect(200);
    ends_with(&world, "left", "\n").await;

    world.delete("/process/session/s").await.expect(204);
    std::fs::write(world.home().join("go"), "").unwrap();

    ends_with(&world, "file", "alive\n").await;
}

#[tokio::test]
async fn nothing_is_left_of_commands_whose_children_have_ended() {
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
async fn who_prints_without_end_in_the_background_costs_little() {
    let world = World::new().await;
    for _ in 0..4 {
        world.execute("yes &").await;
    }

    let used =
        async || world.execute(&format!("awk '{{ print $14 + $15 }}' /proc/{}/stat", world.pid())).await;
    let ticks = async || used().await["result"].as_str().unwrap().trim().parse::<u64>().unwrap();
    let (begin, before) = (Instant::now(), ticks().await);
    for _ in 0..50 {
        assert_eq!(world.execute("echo on").await["result"], "on\n");
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let share = (ticks().await - before) as f64 / 100.0 / begin.elapsed().as_secs_f64();

    assert!(share < 0.5, "the daemon uses {share:.2} CPUs");
    assert!(crate::processes::status_kib(world.pid(), "VmRSS") < 40 * 1024);
}

#[tokio::test]
async fn a_command_may_close_its_output_and_go_on() {
    let world = World::new().await;

    let ended = world.execute("echo first; exec >&- 2>&-; sleep 0.3; touch done; exit 3").await;

    assert_eq!((&ended["result"], &ended["exitCode"]), (&json!("first\n"), &json!(3)));
    assert!(world.home().join("done").exists());
    let (stdout, _, exit) =
        Channel::opened(&world, &exec("echo first; exec >&- 2>&-; sleep 0.3; exit 3")).await.finish().await;
    assert_eq!((stdout.as_str(), exit), ("first\n", atoll_api::channel::ChannelExit::Code(3)));
}
