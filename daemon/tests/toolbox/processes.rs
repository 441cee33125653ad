//! Execute, code-run, environment, info, metrics, ports and the proxy.

use std::time::{Duration, Instant};

use axum::body::Body;
use hyper::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::world::{SECOND_GROUP, Setup, UID, USER, World, eventually};

#[tokio::test]
#[ignore = "needs root"]
async fn info_endpoints_describe_the_sandbox() {
    let world = World::new().await;

    let home = world.home().to_str().unwrap().to_owned();
    assert_eq!(world.hello.sandbox_id, "sandbox-1");
    assert_eq!(world.hello.secret, world.secret());
    assert_eq!(
        world.get("/version").await.expect(200).json()["version"],
        format!("v{}", world.hello.version)
    );
    for path in ["/work-dir", "/user-home-dir", "/project-dir"] {
        assert_eq!(world.get(path).await.expect(200).json(), json!({ "dir": home }));
    }
    assert!(world.post("/init", json!({ "token": "t" })).await.expect(200).json()["message"].is_string());
    let metrics = world.get("/system/metrics").await.expect(200).json();
    for field in ["cpuCount", "memTotal", "memUsed", "diskTotal", "diskFree", "timestampUnix"] {
        assert!(metrics[field].as_u64().unwrap() > 0, "{field}: {metrics}");
    }
    for field in ["memCache", "diskUsed"] {
        assert!(metrics[field].is_u64(), "{field}: {metrics}");
    }
    assert!(
        metrics["cpuUsedPct"].is_number() && metrics["timestamp"].as_str().unwrap().contains('T'),
        "{metrics}"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn metrics_reflect_the_sandbox_limits_and_usage() {
    // If the tests run in a sandbox, the daemon reports its limits, which scripts/run_in_sandbox.sh passes.
    let limit = |name: &str, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let cpus = limit("ATOLL_TEST_SANDBOX_CPUS", 1);
    let memory_bytes = limit("ATOLL_TEST_SANDBOX_MEMORY_GIB", 2) * 1024 * 1024 * 1024;
    let limits = vec![("ATOLL_CPUS", cpus.to_string()), ("ATOLL_MEMORY_BYTES", memory_bytes.to_string())];
    let world = World::with(Setup { env: limits, ..Setup::default() }).await;
    let metrics = async || world.get("/system/metrics").await.expect(200).json();

    let idle = metrics().await;
    assert_eq!((&idle["cpuCount"], &idle["memTotal"]), (&json!(cpus), &json!(memory_bytes)));
    let used = idle["memUsed"].as_u64().unwrap();
    assert!((1..100_000_000).contains(&used), "{used}");
    world.execute("exec python3 -c 'kept = bytearray(200_000_000)\nwhile True: pass' & true").await;
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let busy = metrics().await;
        let is_busy = busy["cpuUsedPct"].as_f64().unwrap() > 1.0;
        if is_busy && busy["memUsed"].as_u64().unwrap().abs_diff(used + 200_000_000) < 50_000_000 {
            break;
        }
        assert!(Instant::now() < deadline, "{busy}");
    }
    assert_eq!(world.execute("env | grep -E '^ATOLL_(CPUS|MEMORY_BYTES)='").await["result"], "");
}

#[tokio::test]
#[ignore = "needs root"]
async fn request_id_is_echoed() {
    let world = World::new().await;

    let response = world.call(Method::GET, "/nowhere", Body::empty(), &[("x-request-id", "r-1")]).await;

    assert_eq!(response.headers["x-request-id"], "r-1");
    response.expect_error(404, "NOT_FOUND");
}

#[tokio::test]
#[ignore = "needs root"]
async fn invalid_input_returns_documented_errors() {
    let world = World::new().await;
    let raw = async |body: Vec<u8>| world.call(Method::POST, "/process/execute", Body::from(body), &[]).await;

    raw(b"{".to_vec()).await.expect_error(400, "INVALID_REQUEST_BODY");
    raw(b"".to_vec()).await.expect_error(400, "INVALID_REQUEST_BODY");
    raw(br#"{"command":7}"#.to_vec()).await.expect_error(400, "INVALID_REQUEST_BODY");
    raw(vec![b'['; 100_000]).await.expect_error(400, "INVALID_REQUEST_BODY");
    raw(vec![b' '; 9 * 1024 * 1024]).await.expect_error(413, "BAD_REQUEST");
    for bad in [
        json!({ "command": "  " }),
        json!({ "command": "true", "envs": { "A-B": "1" } }),
        json!({ "command": "true", "envs": { "A": "\u{0}" } }),
        json!({ "command": "true", "timeout": -1 }),
    ] {
        world.post("/process/execute", bad).await.expect_error(400, "BAD_REQUEST");
    }
    world
        .post("/process/code-run", json!({ "code": "", "language": "cobol" }))
        .await
        .expect_error(400, "INVALID_REQUEST_BODY");
    world.get("/files/info").await.expect_error(400, "BAD_REQUEST");
    world.get("/files?depth=x").await.expect_error(400, "BAD_REQUEST");
    world.delete("/process/execute").await.expect_error(405, "BAD_REQUEST");
    world.get("/port/80/in-use").await.expect_error(400, "BAD_REQUEST");
    world.get("/port/x/in-use").await.expect_error(400, "BAD_REQUEST");
    world.get("/atoll/channel").await.expect_error(400, "BAD_REQUEST");
    world.get("/process/pty/x/connect").await.expect_error(400, "BAD_REQUEST");
    world.get("/files/%FF%FE/x").await.expect_error(400, "BAD_REQUEST");
    world.post("/process/execute", json!({ "command": "\u{0}" })).await.expect(200);
    // The daemon still works afterwards.
    assert_eq!(world.execute("echo on").await["result"], "on\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn stdout_and_stderr_keep_their_order() {
    let world = World::new().await;

    let result = world.execute("for i in 1 2 3; do echo out$i; echo err$i >&2; done; exit 7").await;

    let expected = json!({
        "exitCode": 7,
        "result": "out1\nerr1\nout2\nerr2\nout3\nerr3\n",
        "stdout": "out1\nout2\nout3\n",
        "stderr": "err1\nerr2\nerr3\n",
    });
    assert_eq!(result, expected);
}

/// Makes as many back-to-back writes as the pipes can hold, some larger than one packet.
const FAST_WRITES: &str = r#"
import os
for i in range(300):
    os.write(1 if i * i % 7 < 3 else 2, b"%d\n" % i)
    if i % 40 == 0:
        os.write(1, b"o" * 9999 + b"\n")
        os.write(2, b"e" * 9999 + b"\n")
"#;

fn assert_fast_writes_order(result: &Value) {
    let (mut both, mut separate) = (String::new(), [String::new(), String::new()]);
    for i in 0..300 {
        let mut write = |stream: usize, text: &str| {
            both.push_str(text);
            separate[stream].push_str(text);
        };
        write(usize::from(i * i % 7 >= 3), &format!("{i}\n"));
        if i % 40 == 0 {
            write(0, &format!("{}\n", "o".repeat(9999)));
            write(1, &format!("{}\n", "e".repeat(9999)));
        }
    }
    assert_eq!(result["exitCode"], 0, "{result}");
    for (field, expected) in [("result", &both), ("stdout", &separate[0]), ("stderr", &separate[1])] {
        let got = result[field].as_str().unwrap();
        let differs = got.bytes().zip(expected.bytes()).position(|(got, expected)| got != expected);
        assert!(got == expected, "{field} differs from byte {differs:?} of {} on", expected.len());
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn write_order_is_exact_for_rapid_writes() {
    let world = World::new().await;
    for _ in 0..20 {
        let request = json!({ "code": FAST_WRITES, "language": "python" });
        let result = world.post("/process/code-run", request).await.expect(200).json();

        assert_fast_writes_order(&result);
    }
}

/// Simulates a loaded machine, on which the daemon is descheduled while the program runs.
#[tokio::test]
#[ignore = "needs root"]
async fn write_order_is_exact_after_the_daemon_is_suspended() {
    let world = World::new().await;
    for then in ["", "time.sleep(0.5)"] {
        let (started, go) = (world.home().join("started"), world.home().join("go"));
        let code = format!(
            "import os, time\nopen({started:?}, 'w').close()\nwhile not os.path.exists({go:?}): time.sleep(0.01)\n{FAST_WRITES}\nopen({started:?} + '.done', 'w').close()\n{then}"
        );
        let run = world.post("/process/code-run", json!({ "code": code, "language": "python" }));
        let suspend = async {
            eventually("the program starts", async || started.exists()).await;
            world.signal(Signal::STOP);
            std::fs::write(&go, "").unwrap();
            eventually("the program has written", async || started.with_extension("done").exists()).await;
            // Wait longer than the daemon's fallback polling interval.
            tokio::time::sleep(Duration::from_millis(300)).await;
            world.signal(Signal::CONT);
        };
        let (result, ()) = tokio::join!(run, suspend);

        assert_fast_writes_order(&result.expect(200).json());
        std::fs::remove_file(&started).unwrap();
        std::fs::remove_file(&go).unwrap();
        std::fs::remove_file(started.with_extension("done")).unwrap();
    }
}

/// Node.js writes without blocking, and drops unwritten output when it exits.
#[tokio::test]
#[ignore = "needs root"]
async fn nonblocking_writer_loses_no_output_at_exit() {
    let world = World::new().await;
    let long = "console.log('x'.repeat(300000)); console.error('y'.repeat(300000)); process.exit(3)";
    let many = "for (let i = 0; i < 2000; i++) { console.log(i); if (i == 20) { const end = Date.now() + 1500; while (Date.now() < end); } } process.exit(3)";
    let thrown = "console.log('before'); for (let i = 0; i < 10; i++) console.error(i); throw new Error('z'.repeat(5000))";

    let run = async |code: &str| {
        let request = json!({ "command": format!("node -e \"{code}\"") });
        world.post("/process/execute", request).await.expect(200).json()
    };

    let long = run(long).await;
    assert_eq!((&long["exitCode"], long["stdout"].as_str().unwrap().len()), (&json!(3), 300_001));
    assert_eq!(long["stderr"].as_str().unwrap().len(), 300_001);
    let many = run(many).await;
    let expected: String = (0..2000).map(|number| format!("{number}\n")).collect();
    assert!(many["stdout"] == expected && many["result"] == expected, "{many}");
    let thrown = run(thrown).await;
    let stderr = thrown["stderr"].as_str().unwrap();
    assert!(stderr.starts_with("0\n1\n2\n") && stderr.contains(&"z".repeat(5000)), "{thrown}");
    assert!(stderr.trim_end().lines().last().unwrap().starts_with("Node.js v"), "{thrown}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_writers_lose_no_output() {
    let world = World::new().await;

    // The second half uses concurrent writers and reopened descriptors.
    let command = "seq 1 100000; seq 1 100000 >&2; seq 1 9 >/dev/stdout & seq 1 9 >/dev/stderr; wait";
    let result = world.execute(command).await;

    let expected: String = (1..=100_000).chain(1..=9).map(|number| format!("{number}\n")).collect();
    assert!(result["stdout"] == expected && result["stderr"] == expected);
    assert_eq!(result["result"].as_str().unwrap().len(), 2 * expected.len());
}

#[tokio::test]
#[ignore = "needs root"]
async fn command_runs_with_the_user_ids_and_environment() {
    let world = World::new().await;

    let request = json!({ "command": "id -u; id -G; echo $USER $HOME $FROM_CONFIG $EXTRA; pwd; umask", "envs": { "EXTRA": "x" } });
    let result = world.post("/process/execute", request).await.expect(200).json();

    let home = world.home().display().to_string();
    let expected = format!("{UID}\n{UID} {SECOND_GROUP}\n{USER} {home} yes x\n{home}\n0022\n");
    assert_eq!(result["result"], expected);
}

/// The test harness starts the daemon with some signals ignored.
#[tokio::test]
#[ignore = "needs root"]
async fn command_starts_with_default_signal_handling() {
    let world = World::new().await;

    let result = world.execute("sed -n 's/^Sig\\(Blk\\|Ign\\):\\t//p' /proc/self/status").await;

    let sets = result["result"].as_str().unwrap().lines();
    // Ignore real-time signals, two of which the C library reserves.
    let sets: Vec<u64> = sets.map(|set| u64::from_str_radix(set, 16).unwrap() & 0x7fff_ffff).collect();
    assert_eq!(sets, [0, 0]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn command_has_empty_stdin_and_honours_cwd() {
    let world = World::new().await;

    assert_eq!(world.execute("cat; echo done").await["result"], "done\n");
    let in_usr = world.post("/process/execute", json!({ "command": "pwd", "cwd": "/usr" })).await.json();
    assert_eq!(in_usr["result"], "/usr\n");
    let missing =
        world.post("/process/execute", json!({ "command": "pwd", "cwd": "/no/such" })).await.expect(200);
    let missing = missing.json();
    assert_eq!(missing["exitCode"], -1);
    assert!(missing["result"].as_str().unwrap().contains(" in /no/such: "), "{missing}");
    let forbidden =
        world.post("/process/execute", json!({ "command": "pwd", "cwd": "/root" })).await.expect(200);
    assert_eq!(forbidden.json()["exitCode"], -1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn timeout_kills_the_process_group() {
    let world = World::new().await;
    let marker = world.home().join("pid");

    let command = format!("sleep 300 & echo $! > {}; wait", marker.display());
    let response = world.post("/process/execute", json!({ "command": command, "timeout": 1 })).await;

    assert!(response.text().contains("timeout of 1 s"), "{}", response.text());
    response.expect_error(408, "PROCESS_EXECUTION_TIMEOUT");
    let pid = std::fs::read_to_string(marker).unwrap();
    let process = format!("/proc/{}", pid.trim());
    eventually("the child is gone", async || !std::path::Path::new(&process).exists()).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn background_child_does_not_delay_the_response() {
    let world = World::new().await;

    let silent = world.execute("sleep 300 & echo $! > pid; echo started").await;
    let chatty = world.execute("while :; do echo; sleep 0.02; done & echo started").await;

    assert_eq!(silent["result"], "started\n");
    assert_eq!(chatty["result"].as_str().unwrap().trim(), "started");
    assert_eq!(world.execute("kill -0 $(cat pid)").await["exitCode"], 0, "the child must still run");
}

#[tokio::test]
#[ignore = "needs root"]
async fn disconnect_kills_the_command() {
    let world = World::new().await;
    let marker = world.home().join("pid");
    let body = json!({ "command": format!("echo $$ > {}; sleep 300", marker.display()) }).to_string();
    let mut stream = world.connect().await;
    let head =
        format!("POST /process/execute HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(head.as_bytes()).await.unwrap();
    eventually("the command has started", async || {
        std::fs::read_to_string(&marker).is_ok_and(|pid| pid.ends_with('\n'))
    })
    .await;

    drop(stream);

    let pid = std::fs::read_to_string(&marker).unwrap();
    eventually("the command has exited", async || {
        !std::path::Path::new(&format!("/proc/{}", pid.trim())).exists()
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn code_runs_with_arguments_and_variables() {
    let world = World::new().await;
    let runs: [(&str, &str); 2] = [
        ("python", "import sys, os\nprint(sys.argv[1:], os.environ['V'])\nsys.exit(3)"),
        (
            "javascript",
            "console.log(JSON.stringify(process.argv.slice(2)).replace(',', ', ').replaceAll('\"', \"'\"), process.env.V); process.exit(3)",
        ),
    ];

    for (language, code) in runs {
        for path in ["/process/code-run", "/process/code"] {
            let request =
                json!({ "code": code, "language": language, "argv": ["a b", "$(c)"], "envs": { "V": "v" } });
            let result = world.post(path, request).await.expect(200).json();
            let printed = "['a b', '$(c)'] v\n";
            let expected = json!({ "exitCode": 3, "result": printed, "stdout": printed, "stderr": "" });
            assert_eq!(result, expected, "{language}");
        }
    }
    let slow = json!({ "code": "import time; time.sleep(300)", "language": "python", "timeout": 1 });
    world.post("/process/code-run", slow).await.expect_error(408, "PROCESS_EXECUTION_TIMEOUT");
}

#[tokio::test]
#[ignore = "needs root"]
async fn later_processes_see_a_changed_environment() {
    let world = World::new().await;

    world.post("/env", json!({ "set": { "NEW": "1" }, "unset": ["FROM_CONFIG"] })).await.expect(200);

    assert_eq!(world.execute("echo [$NEW] [$FROM_CONFIG]").await["result"], "[1] []\n");
    world.post("/env", json!({ "set": { "A B": "1" } })).await.expect_error(400, "BAD_REQUEST");
    let secrets = json!({ "set": { "S1": "secret-1", "S2": "secret-2", "NEW": null } });
    world.post("/env", secrets).await.expect_error(400, "INVALID_REQUEST_BODY");
    world.post("/env", json!({ "set": { "S1": "secret-1", "S2": "secret-2" } })).await.expect(200);
    let reconciled = json!({ "set": { "S2": "secret-3" }, "unsetValuePrefix": "secret-" });
    world.post("/env", reconciled).await.expect(200);
    assert_eq!(world.execute("echo [$S1] [$S2] [$NEW]").await["result"], "[] [secret-3] [1]\n");
    // The change also applies to new sessions and terminals.
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    let exec = world.post("/process/session/s/exec", json!({ "command": "echo $S2" })).await.expect(200);
    assert_eq!(exec.json()["output"], "secret-3\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn single_port_can_be_queried() {
    let world = World::new().await;
    let listener = async {
        for port in 3000..=9999 {
            if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)).await {
                return listener;
            }
        }
        panic!("no port from 3000 to 9999 is free");
    };
    let listener = listener.await;
    let path = format!("/port/{}/in-use", listener.local_addr().unwrap().port());

    assert_eq!(world.get(&path).await.expect(200).json(), json!({ "isInUse": true }));
    drop(listener);
    eventually("the port is free", async || world.get(&path).await.json() == json!({ "isInUse": false }))
        .await;
    world.get("/port/2999/in-use").await.expect_error(400, "BAD_REQUEST");
}

#[tokio::test]
#[ignore = "needs root"]
async fn entrypoint_runs_and_is_logged() {
    let entrypoint = ["sh", "-c", "echo up; echo oh >&2; id -u; exec sleep 300"].map(str::to_owned).into();
    let world = World::with(Setup { entrypoint, ..Setup::default() }).await;

    let logs = async || {
        let path = "/process/session/entrypoint/logs";
        world.call(Method::GET, path, Body::empty(), &[crate::world::NEW_SDK]).await.expect(200).json()
    };

    eventually("the entrypoint's output is logged", async || {
        let logs = logs().await;
        logs["stdout"] == format!("up\n{UID}\n") && logs["stderr"] == "oh\n"
    })
    .await;
    let session = world.get("/process/session/entrypoint").await.expect(200).json();
    assert_eq!(session["commands"][0]["id"], "entrypoint_command");
    assert_eq!(session["commands"][0].get("exitCode"), None);
    assert_eq!(world.get("/process/session").await.json(), json!([]));
    world.delete("/process/session/entrypoint").await.expect_error(400, "BAD_REQUEST");
    world
        .post("/process/session", json!({ "sessionId": "entrypoint" }))
        .await
        .expect_error(400, "BAD_REQUEST");
    let exec = world.post("/process/session/entrypoint/exec", json!({ "command": "true" })).await;
    exec.expect_error(400, "BAD_REQUEST");
}

#[tokio::test]
#[ignore = "needs root"]
async fn listening_ports_are_listed_and_proxied() {
    let world = World::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let server = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = vec![0; 4096];
        let read = stream.read(&mut head).await.unwrap();
        stream.write_all(b"HTTP/1.1 418 Teapot\r\nContent-Length: 3\r\nX-Own: 1\r\n\r\ntea").await.unwrap();
        String::from_utf8_lossy(&head[..read]).into_owned()
    });

    let ports = world.get("/port").await.expect(200).json();
    let response = world.get(&format!("/proxy/{port}/a%20b?c=%2F")).await.expect(418);

    assert!(ports["ports"].as_array().unwrap().contains(&json!(port)), "{ports}");
    assert_eq!((response.text().as_str(), &response.headers["x-own"]), ("tea", &"1".parse().unwrap()));
    let head = server.await.unwrap().to_lowercase();
    assert!(head.starts_with("get /a%20b?c=%2f http/1.1\r\n"), "{head}");
    assert!(head.contains(&format!("host: localhost:{port}\r\n")), "{head}");
    world.get(&format!("/proxy/{port}/")).await.expect_error(502, "BAD_GATEWAY");
    world.get("/proxy/2280/").await.expect_error(400, "BAD_REQUEST");
}

#[tokio::test]
#[ignore = "needs root"]
async fn proxy_forwards_upgrades() {
    let world = World::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        use futures_util::{SinkExt, StreamExt};
        let stream = listener.accept().await.unwrap().0;
        let app = async |stream| {
            let mut socket: tokio_tungstenite::WebSocketStream<tokio::net::TcpStream> =
                tokio_tungstenite::accept_async(stream).await.unwrap();
            let message = socket.next().await.unwrap().unwrap();
            socket.send(message).await.unwrap();
        };
        app(stream).await;
    });

    let (mut socket, _) = world.websocket(&format!("/proxy/{port}/ws"), "").await;
    use futures_util::{SinkExt, StreamExt};
    socket.send("ping".into()).await.unwrap();

    assert_eq!(socket.next().await.unwrap().unwrap().to_text().unwrap(), "ping");
}

/// Returns a field of `/proc/<pid>/status`, in KiB.
pub fn status_kib(pid: i32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[tokio::test]
#[ignore = "needs root"]
async fn typescript_uses_the_project_ts_node() {
    let world = World::new().await;
    let modules = std::env::var("ATOLL_NODE_MODULES").expect("deploy/test.sh sets ATOLL_NODE_MODULES");
    // Simulate a project-local installation.
    std::os::unix::fs::symlink(&modules, world.home().join("node_modules")).unwrap();

    let code = "interface Pair { a: number }\nconst pair: Pair = { a: 1 };\nimport * as os from 'os';\nconsole.log(pair.a, typeof os.hostname(), process.argv.slice(2), process.env.V); process.exit(3)";
    let request =
        json!({ "code": code, "language": "typescript", "argv": ["a b", "$(c)"], "envs": { "V": "v" } });
    let result = world.post("/process/code-run", request).await.expect(200).json();
    assert_eq!(
        (&result["exitCode"], &result["result"]),
        (&json!(3), &json!("1 string [ 'a b', '$(c)' ] v\n"))
    );

    let wrong = json!({ "code": "const n: number = 'text'", "language": "typescript" });
    let wrong = world.post("/process/code-run", wrong).await.expect(200).json();
    assert_eq!(wrong["exitCode"], 1);
    assert!(wrong["result"].as_str().unwrap().contains("TS2322"), "{wrong}");
    let slow = json!({ "code": "setInterval(() => {}, 1000)", "language": "typescript", "timeout": 3 });
    world.post("/process/code-run", slow).await.expect_error(408, "PROCESS_EXECUTION_TIMEOUT");
    let slow = json!({ "code": "setInterval(() => {}, 1000)", "language": "javascript", "timeout": 1 });
    let response = world.post("/process/code-run", slow).await;
    assert!(response.text().contains("timeout of 1 s"), "{}", response.text());
    response.expect_error(408, "PROCESS_EXECUTION_TIMEOUT");
}
