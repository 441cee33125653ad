//! PTY sessions over WebSocket.

use base64::Engine;
use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

use crate::world::{Setup, Socket, TIMEOUT, World, eventually};

const EXIT_CONTROL: &str = "X-Daytona-Pty-Exit-Control";

struct Received {
    text: String,
    controls: Vec<Value>,
    close: Option<CloseFrame>,
}

/// Reads until `is_done` returns true or the socket closes.
async fn read_until(socket: &mut Socket, is_done: impl Fn(&str) -> bool) -> Received {
    let mut received = Received { text: String::new(), controls: Vec::new(), close: None };
    let reading = async {
        while !is_done(&received.text) {
            match socket.next().await {
                Some(Ok(Message::Binary(bytes))) => received.text += &String::from_utf8_lossy(&bytes),
                Some(Ok(Message::Text(text))) => received.controls.push(serde_json::from_str(&text).unwrap()),
                Some(Ok(Message::Close(frame))) => {
                    received.close = frame;
                    break;
                }
                Some(Ok(_)) => {}
                Some(Err(error)) => panic!("{error}"),
                None => break,
            }
        }
    };
    if tokio::time::timeout(TIMEOUT * 2, reading).await.is_err() {
        let tail = received.text.len().saturating_sub(1000);
        panic!("timed out; last output: {:?}", received.text.get(tail..));
    }
    received
}

async fn connect(world: &World, path: &str, protocols: &str) -> Socket {
    let (mut socket, _) = world.websocket(path, protocols).await;
    let first = socket.next().await.unwrap().unwrap();
    assert_eq!(first.to_text().unwrap(), r#"{"status":"connected","type":"control"}"#);
    socket
}

fn close_status(received: &Received) -> (u16, Value) {
    let close = received.close.as_ref().expect("a close frame");
    (close.code.into(), serde_json::from_str(&close.reason).unwrap())
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_large_input_message_reaches_the_program() {
    let world = World::new().await;
    let mut socket = connect(&world, "/process/pty/create-connect?id=t", EXIT_CONTROL).await;
    let command = "stty raw -echo; echo ready$((1 + 1)); head -c 200000 | tr -dc y | wc -c\n";
    socket.send(Message::Text(command.into())).await.unwrap();
    read_until(&mut socket, |text| text.contains("ready2")).await;

    socket.send(Message::Binary(b"xy".repeat(100_000).into())).await.unwrap();

    let received = read_until(&mut socket, |text| text.contains("100000")).await;
    assert!(received.close.is_none() && received.text.contains("100000"), "{}", received.text);
}

#[tokio::test]
#[ignore = "needs root"]
async fn create_connect_terminal_lives_until_its_shell_exits() {
    let world = World::new().await;
    let envs = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(r#"{"PTYVAR":"v1"}"#);
    let protocols = format!("{EXIT_CONTROL}, X-Daytona-Pty-Envs~{envs}, X-Daytona-SDK-Version~0.226.1");
    let (mut socket, handshake) =
        world.websocket("/process/pty/create-connect?id=t&cols=100&rows=30&cwd=/usr", &protocols).await;
    assert_eq!(handshake.headers()["sec-websocket-protocol"], EXIT_CONTROL);

    socket.send(Message::Binary("stty size; pwd; echo [$PTYVAR] [$TERM]; tty\n".into())).await.unwrap();
    let received = read_until(&mut socket, |text| text.contains("/dev/pts/") && text.contains("[v1]")).await;
    assert_eq!(received.controls, [json!({ "type": "control", "status": "connected" })]);
    assert!(received.text.contains("30 100") && received.text.contains("/usr\r\n"), "{}", received.text);
    assert!(received.text.contains("[v1] [xterm-256color]"), "{}", received.text);
    socket.send(Message::Text("exit 3\n".into())).await.unwrap();
    let received = read_until(&mut socket, |_| false).await;

    let exited =
        json!({ "type": "control", "status": "exited", "exitCode": 3, "exitReason": "non-zero exit" });
    assert_eq!(received.controls, [exited]);
    assert_eq!(close_status(&received), (1011, json!({ "exitCode": 3, "exitReason": "non-zero exit" })));
    world.get("/process/pty/t").await.expect_error(404, "PROCESS_NOT_FOUND");
}

#[tokio::test]
#[ignore = "needs root"]
async fn clean_exit_closes_normally_without_exit_control() {
    let world = World::new().await;
    let mut socket = connect(&world, "/process/pty/create-connect?id=t", "something-else").await;

    socket.send(Message::Text("exit 0\n".into())).await.unwrap();
    let received = read_until(&mut socket, |_| false).await;

    assert_eq!(received.controls, Vec::<Value>::new());
    assert_eq!(close_status(&received), (1000, json!({ "exitCode": 0 })));
}

#[tokio::test]
#[ignore = "needs root"]
async fn terminal_is_created_listed_resized_shared_and_killed() {
    let world = World::new().await;
    let created =
        world.post("/process/pty", json!({ "id": "t", "envs": { "A": "1" } })).await.expect(201).json();
    assert_eq!(created, json!({ "sessionId": "t" }));
    world.post("/process/pty", json!({ "id": "t" })).await.expect_error(409, "CONFLICT");
    let info = world.get("/process/pty/t").await.expect(200).json();
    assert_eq!((&info["cols"], &info["rows"], &info["active"]), (&json!(80), &json!(24), &json!(true)));
    assert_eq!((&info["envs"], &info["lazyStart"]), (&json!({ "A": "1" }), &json!(false)));
    assert_eq!(world.get("/process/pty").await.json()["sessions"][0]["id"], "t");

    let mut one = connect(&world, "/process/pty/t/connect", EXIT_CONTROL).await;
    let mut two = connect(&world, "/process/pty/t/connect", EXIT_CONTROL).await;
    let resized =
        world.post("/process/pty/t/resize", json!({ "cols": 132, "rows": 50 })).await.expect(200).json();
    assert_eq!((&resized["cols"], &resized["rows"]), (&json!(132), &json!(50)));
    one.send(Message::Text("stty size\n".into())).await.unwrap();
    read_until(&mut one, |text| text.contains("50 132")).await;
    read_until(&mut two, |text| text.contains("50 132")).await;
    world.delete("/process/pty/t").await.expect(200);

    for socket in [&mut one, &mut two] {
        let received = read_until(socket, |_| false).await;
        assert_eq!(close_status(&received), (1011, json!({ "exitCode": 137, "exitReason": "SIGKILL" })));
    }
    world.delete("/process/pty/t").await.expect_error(404, "PROCESS_NOT_FOUND");
}

/// Reproduces bash's read and write-back of the window size, with a pause in between.
const WRITE_BACK_SIZE_SCRIPT: &str = r#"
import fcntl, sys, termios
size = fcntl.ioctl(0, termios.TIOCGWINSZ, bytes(8))
print("re" + "ad", flush=True)
sys.stdin.readline()
fcntl.ioctl(0, termios.TIOCSWINSZ, size)
print("writ" + "ten", flush=True)
"#;

#[tokio::test]
#[ignore = "needs root"]
async fn resize_survives_readline_write_back() {
    let world = World::new().await;
    std::fs::write(world.home().join("prepare.py"), WRITE_BACK_SIZE_SCRIPT).unwrap();
    let path = format!("/process/pty/create-connect?id=t&cwd={}", world.home().display());
    let mut socket = connect(&world, &path, EXIT_CONTROL).await;
    socket.send(Message::Text("python3 prepare.py\n".into())).await.unwrap();
    read_until(&mut socket, |text| text.contains("read\r\n")).await;

    world.post("/process/pty/t/resize", json!({ "cols": 132, "rows": 50 })).await.expect(200);
    socket.send(Message::Text("\n".into())).await.unwrap();
    // The daemon restores the size only when it reads this output.
    read_until(&mut socket, |text| text.contains("written")).await;

    socket.send(Message::Text("stty size\n".into())).await.unwrap();
    let received = read_until(&mut socket, |text| text.contains("50 132") || text.contains("24 80")).await;
    assert!(received.text.contains("50 132"), "{}", received.text);
}

#[tokio::test]
#[ignore = "needs root"]
async fn lazy_terminal_starts_on_first_attach() {
    let world = World::new().await;
    world.post("/process/pty", json!({ "id": "t", "lazyStart": true })).await.expect(201);
    assert_eq!(world.get("/process/pty/t").await.json()["active"], false);
    world.post("/process/pty/t/resize", json!({ "cols": 90, "rows": 20 })).await.expect(200);

    let mut socket = connect(&world, "/process/pty/t/connect", EXIT_CONTROL).await;
    socket.send(Message::Text("stty size\n".into())).await.unwrap();

    read_until(&mut socket, |text| text.contains("20 90")).await;
    assert_eq!(world.get("/process/pty/t").await.json()["active"], true);
}

#[tokio::test]
#[ignore = "needs root"]
async fn connect_errors_are_reported_over_the_socket() {
    let world = World::new().await;
    world.post("/process/pty", json!({ "id": "taken" })).await.expect(201);

    for path in [
        "/process/pty/nobody/connect",
        "/process/pty/create-connect?id=taken",
        "/process/pty/create-connect?cols=80",
        "/process/pty/create-connect?id=x&cols=0",
        "/process/pty/create-connect?id=x&cwd=/no/such",
    ] {
        let (mut socket, _) = world.websocket(path, EXIT_CONTROL).await;
        let received = read_until(&mut socket, |_| false).await;
        assert_eq!(received.controls.len(), 1, "{path}");
        assert_eq!(received.controls[0]["status"], "error", "{path}");
        assert!(received.close.is_some(), "{path}");
    }
    world.post("/process/pty", json!({ "id": "x", "cols": 1001 })).await.expect_error(400, "BAD_REQUEST");
    world
        .post("/process/pty", json!({ "id": "x", "cwd": "/no/such" }))
        .await
        .expect_error(400, "BAD_REQUEST");
    world.get("/process/pty/x").await.expect_error(404, "PROCESS_NOT_FOUND");
}

#[tokio::test]
#[ignore = "needs root"]
async fn ctrl_c_and_pings_work_while_a_program_runs() {
    let world = World::new().await;
    let mut socket = connect(&world, "/process/pty/create-connect?id=t", EXIT_CONTROL).await;
    socket.send(Message::Text("sh -c 'echo be\"\"gin; exec sleep 300'\n".into())).await.unwrap();
    read_until(&mut socket, |text| text.contains("begin")).await;

    socket.send(Message::Ping("p".into())).await.unwrap();
    let pong = async { while !matches!(socket.next().await.unwrap().unwrap(), Message::Pong(_)) {} };
    tokio::time::timeout(TIMEOUT, pong).await.unwrap();
    socket.send(Message::Binary(vec![3].into())).await.unwrap();
    // Input sent before the shell regains the terminal may be flushed by the signal.
    read_until(&mut socket, |text| text.contains("$ ") || text.contains("# ")).await;

    socket.send(Message::Text("echo af''ter\n".into())).await.unwrap();
    let received = read_until(&mut socket, |text| text.contains("after")).await;
    assert!(received.text.contains("after"), "{}", received.text);
}

#[tokio::test]
#[ignore = "needs root"]
async fn slow_client_is_disconnected_without_affecting_others() {
    let world = World::new().await;
    let mut reader = connect(&world, "/process/pty/create-connect?id=t", EXIT_CONTROL).await;
    let mut slow_client = connect(&world, "/process/pty/t/connect", EXIT_CONTROL).await;

    reader.send(Message::Text("seq 1 3000000; echo en''d\n".into())).await.unwrap();
    let has_end_marker = |text: &str| {
        text.as_bytes()[text.len().saturating_sub(300)..].windows(5).any(|end| end == b"end\r\n")
    };
    // This exceeds the socket buffers, so the slow client has been dropped. Its close frame is available only
    // briefly.
    read_until(&mut reader, |text| text.len() > 12_000_000).await;
    let (_, received) =
        tokio::join!(read_until(&mut reader, has_end_marker), read_until(&mut slow_client, |_| false));

    assert_eq!(u16::from(received.close.unwrap().code), 1008);
    eventually("the terminal is alive", async || world.get("/process/pty/t").await.status == 200).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn exit_status_maps_to_close_code_and_reason() {
    let world = World::new().await;
    for (input, code, exit) in [
        ("exit\n", 1000, json!({ "exitCode": 0 })),
        ("exit 3\n", 1011, json!({ "exitCode": 3, "exitReason": "non-zero exit" })),
        ("exit 130\n", 1011, json!({ "exitCode": 130, "exitReason": "Ctrl+C" })),
        ("exec sh -c 'kill -TERM $$'\n", 1011, json!({ "exitCode": 143, "exitReason": "SIGTERM" })),
        ("exec sh -c 'kill -KILL $$'\n", 1011, json!({ "exitCode": 137, "exitReason": "SIGKILL" })),
        ("exec sh -c 'kill -USR1 $$'\n", 1011, json!({ "exitCode": 138, "exitReason": "signal 10" })),
    ] {
        let mut capable = connect(&world, "/process/pty/create-connect?id=t", EXIT_CONTROL).await;
        let mut plain = connect(&world, "/process/pty/t/connect", "X-Daytona-SDK-Version~0.226.1").await;
        capable.send(Message::Text(input.into())).await.unwrap();

        let (capable_received, plain_received) =
            (read_until(&mut capable, |_| false).await, read_until(&mut plain, |_| false).await);

        assert_eq!(close_status(&capable_received), (code, exit.clone()), "{input}");
        assert_eq!(close_status(&plain_received), (code, exit.clone()), "{input}");
        let control = &capable_received.controls[0];
        assert_eq!(
            (&control["status"], &control["exitCode"]),
            (&json!("exited"), &exit["exitCode"]),
            "{input}"
        );
        assert!(plain_received.controls.is_empty(), "{input}");
        world.post("/process/pty/t/resize", json!({ "cols": 9, "rows": 9 })).await.expect_error(410, "GONE");
        let unknown = world.post("/process/pty/never/resize", json!({ "cols": 9, "rows": 9 })).await;
        unknown.expect_error(404, "PROCESS_NOT_FOUND");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn login_shell_reads_the_profile_and_keeps_path() {
    for login_shell in ["/bin/bash", "/bin/sh"] {
        let world = World::with(Setup { login_shell, ..Setup::default() }).await;
        let (home, tools) = (world.home(), world.home().join("tools"));
        std::fs::create_dir(&tools).unwrap();
        std::fs::write(tools.join("my-tool"), "#!/bin/sh\necho found\n").unwrap();
        crate::world::make_world_accessible(&tools.join("my-tool"));
        std::fs::write(home.join(".profile"), "PATH=$HOME/own:$PATH; greet() { echo hel''lo; }\n").unwrap();
        let path = format!("{}:/usr/bin:/bin", tools.display());

        let envs = json!({ "PATH": path, "ENV": "production" });
        world.post("/process/pty", json!({ "id": "t", "envs": envs })).await.expect(201);
        let mut socket = connect(&world, "/process/pty/t/connect", EXIT_CONTROL).await;
        let input = "my-tool; greet; echo \"[$PATH] [$ENV] [${ATOLL_PATH-none}]\"; exit\n";
        socket.send(Message::Text(input.into())).await.unwrap();
        let received = read_until(&mut socket, |_| false).await.text;

        assert!(
            received.contains("found\r\n") && received.contains("hello\r\n"),
            "{login_shell}: {received}"
        );
        let prefix = format!("[{}/own:{path}", home.display());
        assert!(
            received.contains(&prefix) && received.contains("] [production] [none]"),
            "{login_shell}: {received}"
        );
    }
}
