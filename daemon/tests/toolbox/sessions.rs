//! Shell sessions: sequential commands, input and log streaming.

use std::time::Duration;

use axum::body::Body;
use futures_util::{SinkExt, StreamExt};
use hyper::Method;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use crate::world::{NEW_SDK, Setup, Socket, World, eventually};

async fn with_session() -> World {
    let world = World::new().await;
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    world
}

/// Runs a command with the headers of a current SDK.
async fn exec(world: &World, command: &str) -> Value {
    let body = Body::from(json!({ "command": command }).to_string());
    world.call(Method::POST, "/process/session/s/exec", body, &[NEW_SDK]).await.expect(200).json()
}

async fn exec_async(world: &World, command: &str) -> String {
    let body = json!({ "command": command, "runAsync": true });
    let response = world.post("/process/session/s/exec", body).await.expect(202).json();
    response["cmdId"].as_str().unwrap().to_owned()
}

async fn logs(world: &World, command: &str, headers: &[(&str, &str)]) -> crate::world::TestResponse {
    let path = format!("/process/session/s/command/{command}/logs");
    world.call(Method::GET, &path, Body::empty(), headers).await.expect(200)
}

async fn exit_code(world: &World, command: &str) -> Option<i64> {
    world.get(&format!("/process/session/s/command/{command}")).await.expect(200).json()["exitCode"].as_i64()
}

#[tokio::test]
#[ignore = "needs root"]
async fn commands_share_directory_and_variables() {
    let world = with_session().await;

    exec(&world, "cd /usr; X=1; export Y=2; f() { echo $X$Y; }").await;
    let second = exec(&world, "pwd; f; echo oops >&2; (exit 5)").await;

    assert_eq!((&second["stdout"], &second["stderr"]), (&json!("/usr\n12\n"), &json!("oops\n")));
    assert_eq!(second["exitCode"], 5);
    assert!(second["output"].as_str().unwrap().contains("\x01\x01\x01/usr\n"));
    let session = world.get("/process/session/s").await.expect(200).json();
    assert_eq!(session["sessionId"], "s");
    assert_eq!(session["commands"][1]["exitCode"], 5);
    assert_eq!(world.get("/process/session").await.expect(200).json().as_array().unwrap().len(), 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn invalid_session_requests_are_rejected() {
    let world = with_session().await;

    world.post("/process/session", json!({ "sessionId": "s" })).await.expect_error(409, "CONFLICT");
    world.post("/process/session", json!({ "sessionId": "" })).await.expect_error(400, "BAD_REQUEST");
    world.get("/process/session/x").await.expect_error(404, "PROCESS_NOT_FOUND");
    world.delete("/process/session/x").await.expect_error(404, "PROCESS_NOT_FOUND");
    world
        .post("/process/session/x/exec", json!({ "command": "true" }))
        .await
        .expect_error(404, "PROCESS_NOT_FOUND");
    world.post("/process/session/s/exec", json!({ "command": " " })).await.expect_error(400, "BAD_REQUEST");
    world.get("/process/session/s/command/x").await.expect_error(404, "PROCESS_NOT_FOUND");
    world.get("/process/session/s/command/x/logs").await.expect_error(404, "PROCESS_NOT_FOUND");
}

#[tokio::test]
#[ignore = "needs root"]
async fn malformed_command_does_not_affect_the_next() {
    for shells in ["/bin/bash\n", ""] {
        let world = World::with(Setup { shells, ..Setup::default() }).await;
        world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);

        for (command, stdout, code) in [
            ("cat <<EOF\nhello\nEOF", "hello\n", Some(0)),
            ("cat <<EOF\nno end", "no end\n", Some(0)),
            ("cat", "", Some(0)),
            ("if", "", None),
            ("echo 'open", "", None),
            ("set -C; alias echo=false; echo() { :; }", "", Some(0)),
            ("printf still", "still", Some(0)),
            ("sleep 300 & printf bg", "bg", Some(0)),
            ("PATH=; IFS=0", "", Some(0)),
            ("printf still", "still", Some(0)),
        ] {
            let result = exec(&world, command).await;
            assert_eq!(result["stdout"], stdout, "{command:?} in {shells:?}: {result}");
            match code {
                Some(code) => assert_eq!(result["exitCode"], code, "{command:?} in {shells:?}"),
                None => assert_ne!(result["exitCode"], 0, "{command:?} in {shells:?}"),
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn shell_exit_ends_the_session() {
    let world = with_session().await;

    let last = exec(&world, "echo bye; exit 9").await;

    assert_eq!((&last["exitCode"], &last["stdout"]), (&json!(9), &json!("bye\n")));
    let after = world.post("/process/session/s/exec", json!({ "command": "true" })).await;
    after.expect_error(410, "SESSION_ENDED");
    world.delete("/process/session/s").await.expect(204);
}

#[tokio::test]
#[ignore = "needs root"]
async fn async_command_accepts_input_until_it_exits() {
    let world = with_session().await;
    let command = exec_async(&world, "read a; read b; echo got $a $b").await;
    let input = format!("/process/session/s/command/{command}/input");

    world.post(&input, json!({ "data": "one" })).await.expect(204);
    assert_eq!(exit_code(&world, &command).await, None);
    world.post(&input, json!({ "data": "two\n" })).await.expect(204);

    eventually("the command has exited", async || exit_code(&world, &command).await == Some(0)).await;
    let stdout = logs(&world, &command, &[NEW_SDK]).await.json()["stdout"].as_str().unwrap().to_owned();
    assert_eq!(stdout, "one\ntwo\ngot one two\n");
    world.post(&input, json!({ "data": "late" })).await.expect_error(410, "COMMAND_ALREADY_COMPLETED");
}

#[tokio::test]
#[ignore = "needs root"]
async fn commands_run_sequentially() {
    let world = with_session().await;

    exec_async(&world, "read wait; echo first >> order").await;
    let second = exec_async(&world, "echo second >> order").await;
    assert_eq!(exit_code(&world, &second).await, None);
    let first =
        world.get("/process/session/s").await.json()["commands"][0]["id"].as_str().unwrap().to_owned();
    world.post(&format!("/process/session/s/command/{first}/input"), json!({ "data": "" })).await.expect(204);

    assert_eq!(exec(&world, "cat order").await["stdout"], "first\nsecond\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn log_format_depends_on_the_sdk_version() {
    let world = with_session().await;
    let command = exec_async(&world, "echo out; sleep 0.05; echo err >&2").await;
    eventually("the command has exited", async || exit_code(&world, &command).await.is_some()).await;

    let marked = "\x01\x01\x01out\n\x02\x02\x02err\n";
    assert_eq!(
        logs(&world, &command, &[NEW_SDK]).await.json(),
        json!({ "output": marked, "stdout": "out\n", "stderr": "err\n" })
    );
    assert_eq!(logs(&world, &command, &[("X-Daytona-SDK-Version", "0.100.0")]).await.text(), marked);
    assert_eq!(logs(&world, &command, &[("X-Daytona-SDK-Version", "0.26.0")]).await.text(), "out\nerr\n");
    assert_eq!(logs(&world, &command, &[]).await.text(), "out\nerr\n");
    assert_eq!(logs(&world, &command, &[("X-Daytona-Split-Output", "true")]).await.text(), marked);
}

/// Reads the log until the socket closes, and returns it with the close code.
async fn follow(mut socket: Socket) -> (Vec<u8>, CloseCode) {
    let mut log = Vec::new();
    loop {
        match socket.next().await.unwrap().unwrap() {
            Message::Binary(chunk) => log.extend_from_slice(&chunk),
            Message::Close(frame) => return (log, frame.unwrap().code),
            Message::Pong(_) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn follower_receives_the_log_and_a_close_frame() {
    let world = with_session().await;
    let command = exec_async(&world, "echo before; read x; echo after; printf tail >&2").await;
    let path = format!("/process/session/s/command/{command}/logs?follow=true");
    let (mut socket, _) = world.websocket(&path, "").await;

    let first = socket.next().await.unwrap().unwrap();
    assert_eq!(first.into_data(), "\x01\x01\x01before\n");
    socket.send(Message::Ping("p".into())).await.unwrap();
    assert_eq!(socket.next().await.unwrap().unwrap(), Message::Pong("p".into()));
    world
        .post(&format!("/process/session/s/command/{command}/input"), json!({ "data": "go" }))
        .await
        .expect(204);
    let (log, code) = follow(socket).await;

    assert_eq!(code, CloseCode::Normal);
    assert_eq!(String::from_utf8(log).unwrap(), "\x01\x01\x01go\n\x01\x01\x01after\n\x02\x02\x02tail");
    // A late follower receives the whole log.
    let (log, code) = follow(world.websocket(&path, "").await.0).await;
    assert_eq!((log.len() > 30, code), (true, CloseCode::Normal));
}

#[tokio::test]
#[ignore = "needs root"]
async fn follower_receives_all_of_a_large_log() {
    let world = with_session().await;
    let command = exec_async(&world, "seq 1 300000").await;

    let path = format!("/process/session/s/command/{command}/logs?follow=true");
    let (log, code) = follow(world.websocket(&path, "").await.0).await;

    let text = String::from_utf8(log).unwrap().replace("\x01\x01\x01", "");
    let expected: String = (1..=300_000).map(|number| format!("{number}\n")).collect();
    assert_eq!(code, CloseCode::Normal);
    assert!(text == expected, "{} of {} bytes", text.len(), expected.len());
}

#[tokio::test]
#[ignore = "needs root"]
async fn async_python_follower_never_has_a_full_queue() {
    const QUEUE_BYTES: usize = 128 * 1024;
    let world = with_session().await;
    let command = exec(&world, "yes $(printf %0999d 0) | head -n 1000").await;
    let id = command["cmdId"].as_str().unwrap();
    let url = format!("ws://sandbox/process/session/s/command/{id}/logs?follow=true");
    let mut request = url.into_client_request().unwrap();
    request.headers_mut().insert("x-daytona-source", "sdk-python-async".parse().unwrap());
    let connect =
        async || tokio_tungstenite::client_async(request.clone(), world.connect().await).await.unwrap().0;

    let (mut stalled, mut queue) = (connect().await, vec![0; QUEUE_BYTES]);
    let filled =
        tokio::time::timeout(Duration::from_millis(500), stalled.get_mut().read_exact(&mut queue)).await;
    assert!(filled.is_err(), "{filled:?}");

    let mut socket = connect().await;
    let (mut received, mut acknowledged) = (0, 0);
    loop {
        match socket.next().await.unwrap().unwrap() {
            Message::Binary(frame) => received += frame.len(),
            Message::Ping(_) => acknowledged = received,
            Message::Close(frame) => break assert_eq!(frame.unwrap().code, CloseCode::Normal),
            other => panic!("{other:?}"),
        }
        assert!(received - acknowledged < QUEUE_BYTES);
    }
    assert_eq!((received, acknowledged), (1_003_000, 1_003_000));
}

#[tokio::test]
#[ignore = "needs root"]
async fn deleting_a_session_kills_its_processes() {
    let world = with_session().await;
    let command =
        exec_async(&world, "trap '' TERM; sh -c 'trap \"\" TERM; echo $$ > pid; sleep 300' & sleep 300")
            .await;
    let marker = world.home().join("pid");
    eventually("the command has started", async || {
        std::fs::read_to_string(&marker).is_ok_and(|pid| pid.ends_with('\n'))
    })
    .await;
    let path = format!("/process/session/s/command/{command}/logs?follow=true");
    let (socket, _) = world.websocket(&path, "").await;

    world.delete("/process/session/s").await.expect(204);

    let pid = std::fs::read_to_string(marker).unwrap();
    eventually("the children have exited", async || {
        !std::path::Path::new(&format!("/proc/{}", pid.trim())).exists()
    })
    .await;
    assert_eq!(follow(socket).await.1, CloseCode::Normal);
    world.get("/process/session/s").await.expect_error(404, "PROCESS_NOT_FOUND");
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
}

#[tokio::test]
#[ignore = "needs root"]
async fn deleting_a_session_allows_graceful_exit() {
    let world = with_session().await;
    let command = "python3 -c \"import signal, sys, time; signal.signal(signal.SIGTERM, lambda *_: (time.sleep(0.3), open('bye', 'w').close(), sys.exit())); open('up', 'w').close(); time.sleep(300)\"";
    exec_async(&world, command).await;
    eventually("the command has started", async || world.home().join("up").exists()).await;

    world.delete("/process/session/s").await.expect(204);

    assert!(world.home().join("bye").exists(), "cleanup finishes even if the shell exits first");
}

#[tokio::test]
#[ignore = "needs root"]
async fn commands_survive_a_client_disconnect() {
    use tokio::io::AsyncWriteExt;
    let world = with_session().await;
    for (number, run_async) in [(1, true), (2, false)] {
        let body =
            json!({ "command": format!("sleep 0.2; touch done{number}"), "runAsync": run_async }).to_string();
        let mut stream = world.connect().await;
        let head = format!(
            "POST /process/session/s/exec HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        eventually("the command is queued", async || {
            world.get("/process/session/s").await.json()["commands"].as_array().unwrap().len() == number
        })
        .await;
        drop(stream);
    }

    for number in [1, 2] {
        let file = world.home().join(format!("done{number}"));
        eventually("the command has completed", async || file.exists()).await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn entrypoint_log_can_be_followed() {
    let entrypoint = ["sh", "-c", "echo up; echo oh >&2; exit 3"].map(str::to_owned).into();
    let world = World::with(Setup { entrypoint, ..Setup::default() }).await;

    let (log, code) =
        follow(world.websocket("/process/session/entrypoint/logs?follow=true", "").await.0).await;

    assert_eq!(code, CloseCode::Normal);
    let log = String::from_utf8(log).unwrap();
    assert!(log.contains("\x01\x01\x01up\n") && log.contains("\x02\x02\x02oh\n"), "{log:?}");
    let session = world.get("/process/session/entrypoint").await.expect(200).json();
    assert_eq!(session["commands"][0]["exitCode"], 3);
}

#[tokio::test]
#[ignore = "needs root"]
async fn missing_entrypoint_has_an_empty_reserved_session() {
    let world = World::new().await;
    let path = "/process/session/entrypoint";

    let session = world.get(path).await.expect(200).json();
    assert_eq!(session, json!({ "sessionId": "entrypoint", "commands": [] }));
    let logs = world.call(Method::GET, &format!("{path}/logs"), Body::empty(), &[NEW_SDK]).await.expect(200);
    assert_eq!(logs.json(), json!({ "output": "", "stdout": "", "stderr": "" }));
    assert_eq!(world.get(&format!("{path}/logs")).await.expect(200).text(), "");
    let (log, code) = follow(world.websocket(&format!("{path}/logs?follow=true"), "").await.0).await;
    assert_eq!((log.as_slice(), code), (&b""[..], CloseCode::Normal));
    assert_eq!(world.get("/process/session").await.expect(200).json(), json!([]));
    world.post(&format!("{path}/exec"), json!({ "command": "true" })).await.expect_error(400, "BAD_REQUEST");
    world.delete(path).await.expect_error(400, "BAD_REQUEST");
}

#[tokio::test]
#[ignore = "needs root"]
async fn log_frames_are_small_and_end_outside_markers() {
    let world = with_session().await;
    let command = exec(&world, "yes $(printf %0919d 0) | head -n 100").await;

    let path = format!("/process/session/s/command/{}/logs?follow=true", command["cmdId"].as_str().unwrap());
    let (mut socket, _) = world.websocket(&path, "").await;
    let mut characters = 0;
    while let Some(Ok(Message::Binary(frame))) = socket.next().await {
        assert!(frame.len() <= 4096 && frame.ends_with(b"\n"), "a frame of {} bytes", frame.len());
        characters += String::from_utf8_lossy(&frame).replace("\x01\x01\x01", "").len();
    }
    assert_eq!(characters, 92_000);
}
