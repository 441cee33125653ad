//! E2B's in-sandbox protocols at the wire level.

mod interpreter;

use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Command;

use axum::body::Body;
use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::Method;
use serde_json::{Value, json};

use crate::world::{Setup, TestResponse, UID, World, encoded, eventually};

pub const AS_ROOT: (&str, &str) = ("authorization", "Basic cm9vdDo=");

/// Starts a daemon whose `sudo` is a shell script.
pub async fn world_with_sudo(script: &str) -> World {
    let world = World::new().await;
    let [usr, bin, sudo] = ["usr", "usr/bin", "usr/bin/sudo"].map(|path| world.dir.path().join(path));
    std::fs::create_dir_all(&bin).unwrap();
    // If this process wrote the executable, a child that another test is spawning could inherit the descriptor,
    // and executing the file would fail with ETXTBSY.
    let source = sudo.with_extension("sh");
    std::fs::write(&source, format!("#!/bin/sh\n{script}\n")).unwrap();
    assert!(Command::new("cp").arg(source).arg(&sudo).status().unwrap().success());
    for path in [usr, bin, sudo] {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    world
}

pub fn envelope(message: &Value) -> Vec<u8> {
    let text = message.to_string();
    [&[0][..], &(text.len() as u32).to_be_bytes(), text.as_bytes()].concat()
}

/// Returns the messages of a streaming call, followed by its end-of-stream message.
pub async fn stream(world: &World, method: &str, body: Vec<u8>, headers: &[(&str, &str)]) -> Vec<Value> {
    let headers = [headers, &[("content-type", "application/connect+json")]].concat();
    let path = format!("/e2b/envd/process.Process/{method}");
    let response = world.call(Method::POST, &path, body.into(), &headers).await.expect(200);
    let (mut rest, mut messages) = (&response.bytes()[..], Vec::new());
    while let Some(([flags, length @ ..], tail)) = rest.split_first_chunk::<5>() {
        let (message, tail) = tail.split_at(u32::from_be_bytes(*length) as usize);
        assert_eq!(*flags, if tail.is_empty() { 2 } else { 0 });
        messages.push(serde_json::from_slice(message).unwrap());
        rest = tail;
    }
    messages
}

fn shell(script: &str) -> Value {
    json!({ "process": { "cmd": "/bin/sh", "args": ["-c", script] }, "tag": "t" })
}

async fn run(world: &World, script: &str, headers: &[(&str, &str)]) -> Vec<Value> {
    stream(world, "Start", envelope(&shell(script)), headers).await
}

fn output(messages: &[Value], name: &str) -> String {
    let chunks = messages.iter().filter_map(|message| message["event"]["data"][name].as_str());
    String::from_utf8(chunks.flat_map(|chunk| BASE64_STANDARD.decode(chunk).unwrap()).collect()).unwrap()
}

fn error_code(messages: &[Value]) -> &Value {
    &messages.last().unwrap()["error"]["code"]
}

async fn process(world: &World, method: &str, request: Value) -> TestResponse {
    world.post(&format!("/e2b/envd/process.Process/{method}"), request).await
}

pub async fn filesystem(world: &World, method: &str, request: Value) -> TestResponse {
    world.post(&format!("/e2b/envd/filesystem.Filesystem/{method}"), request).await
}

pub async fn upload(
    world: &World,
    path: &str,
    body: impl Into<Body>,
    headers: &[(&str, &str)],
) -> TestResponse {
    world.call(Method::POST, &format!("/e2b/envd/files?path={path}"), body.into(), headers).await
}

async fn wait_for_processes(world: &World, count: usize) {
    eventually("the process list has the expected length", async || {
        process(world, "List", json!({})).await.json()["processes"].as_array().unwrap().len() == count
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn command_runs_as_the_requested_user_and_its_exit_is_remembered() {
    let world = world_with_sudo("exit 0").await;
    assert_eq!(output(&run(&world, "id -u; echo $HOME", &[AS_ROOT]).await, "stdout"), "0\n/root\n");
    assert_eq!(error_code(&run(&world, "", &[("authorization", "Basic bm86")]).await), "unauthenticated");

    let messages = run(&world, "id -u; (sleep 0.4; echo late >&2) & exit 3", &[]).await;

    assert_eq!(output(&messages, "stdout"), format!("{UID}\n"));
    assert_eq!(output(&messages, "stderr"), "late\n");
    let late = stream(&world, "Connect", envelope(&json!({ "process": { "tag": "t" } })), &[]).await;
    assert_eq!((&late[0], &late[1..]), (&messages[0], &messages[messages.len() - 2..]));
    assert_eq!(late[1]["event"]["end"]["exitCode"], 3);
}

#[tokio::test]
#[ignore = "needs root"]
async fn terminal_is_resized_and_receives_streamed_input() {
    let world = World::new().await;
    let mut request = shell("read line; stty size");
    request["pty"] = json!({});
    let interact = async {
        wait_for_processes(&world, 1).await;
        let resize = json!({ "process": { "tag": "t" }, "pty": { "size": { "cols": 99, "rows": 7 } } });
        process(&world, "Update", resize).await.expect(200);
        let input = [
            json!({ "start": { "process": { "tag": "t" } } }),
            json!({ "data": { "input": { "pty": "Cg==" } } }),
        ];
        stream(&world, "StreamInput", input.iter().flat_map(envelope).collect(), &[]).await
    };

    let (messages, reply) = tokio::join!(stream(&world, "Start", envelope(&request), &[]), interact);

    assert_eq!((output(&messages, "pty").trim(), reply), ("7 99", vec![json!({}); 2]));
}

#[tokio::test]
#[ignore = "needs root"]
async fn kill_reaches_children_in_other_groups_and_sessions() {
    let world = World::new().await;
    let pid = || std::fs::read_to_string(world.home().join("pid")).unwrap_or_default();
    let kill = async {
        eventually("the child has started", async || pid().ends_with('\n')).await;
        wait_for_processes(&world, 1).await;
        let request = json!({ "process": { "tag": "t" }, "signal": "SIGNAL_SIGKILL" });
        process(&world, "SendSignal", request).await.expect(200);
    };

    tokio::join!(run(&world, "timeout 600 setsid --wait sh -c 'echo $$ > pid; sleep 600' | cat", &[]), kill);

    eventually("the child is gone", async || !std::fs::exists(format!("/proc/{}", pid().trim())).unwrap())
        .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn process_is_killed_at_its_deadline_but_survives_a_disconnect() {
    let world = World::new().await;
    let messages = run(&world, "exec sleep 600", &[("connect-timeout-ms", "50")]).await;
    assert_eq!(error_code(&messages), "deadline_exceeded");
    wait_for_processes(&world, 0).await;

    tokio::select! {
        _ = run(&world, "cat; seq 100000 && touch done; exec sleep 600", &[]) => panic!("the command ended"),
        () = wait_for_processes(&world, 1) => {}
    }
    process(&world, "CloseStdin", json!({ "process": { "tag": "t" } })).await.expect(200);
    eventually("the output is discarded", async || world.home().join("done").exists()).await;
    let kill = json!({ "process": { "tag": "t" }, "signal": "SIGNAL_SIGKILL" });
    process(&world, "SendSignal", kill.clone()).await.expect(200);
    wait_for_processes(&world, 0).await;
    assert_eq!(process(&world, "SendSignal", kill).await.expect(404).json()["code"], "not_found");
}

#[tokio::test]
#[ignore = "needs root"]
async fn malformed_and_oversized_envelopes_are_rejected() {
    let world = World::new().await;
    let valid = envelope(&shell("true"));
    for body in [&b""[..], b"\0\0", b"\x01\0\0\0\0", b"\0\0\0\0\x01x", &valid[..20], &valid.repeat(2)] {
        assert_eq!(
            error_code(&stream(&world, "Start", body.to_vec(), &[]).await),
            "invalid_argument",
            "{body:?}"
        );
    }
    assert_eq!(
        error_code(&stream(&world, "Start", vec![0, 255, 255, 255, 255], &[]).await),
        "resource_exhausted"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn files_are_written_with_roots_permissions_and_belong_to_the_user() {
    let world = world_with_sudo("exit 0").await;
    let dir = world.dir.path().join("app");
    let (file, text) = (dir.join("file"), "x".repeat(200_000));
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    let (compressed, gzip) = (encoder.finish().unwrap(), [("content-encoding", "gzip")]);

    upload(&world, &encoded(&file), compressed.clone(), &gzip).await.expect(200);
    let truncated = upload(&world, &encoded(&file), compressed[..compressed.len() / 2].to_vec(), &gzip).await;

    assert_eq!(truncated.expect(400).json()["code"], 400);
    assert_eq!(world.get(&format!("/e2b/envd/files?path={}", encoded(&file))).await.text(), text);
    assert_eq!([&dir, &file].map(|path| path.metadata().unwrap().uid()), [UID; 2]);
    assert_eq!(filesystem(&world, "MakeDir", json!({ "path": dir })).await.json()["code"], "already_exists");
    filesystem(&world, "Move", json!({ "source": file, "destination": "~/new/file" })).await.expect(200);
    assert_eq!(
        filesystem(&world, "ListDir", json!({ "path": "new" })).await.json()["entries"][0]["size"],
        "200000"
    );
    for (path, status) in [("", 400), ("new/..", 400), ("new", 200), ("new", 200)] {
        filesystem(&world, "Remove", json!({ "path": path })).await.expect(status);
    }
    filesystem(&world, "Stat", json!({ "path": "new" })).await.expect(404);
}

#[tokio::test]
#[ignore = "needs root"]
async fn login_shells_keep_the_given_path_and_read_the_users_profile() {
    let world = World::new().await;
    upload(&world, ".bash_profile", "PATH=/from-profile:$PATH", &[]).await.expect(200);
    upload(&world, "hook", "HOOK=ran", &[]).await.expect(200);
    let check = "shopt -q login_shell && ! shopt -qo posix && echo \"=$HOOK,$ENV,$PATH\"";
    let envs = json!({ "PATH": "/given:/usr/bin:/bin", "BASH_ENV": "hook", "ENV": "kept" });

    let command = json!({ "process": { "cmd": "/bin/bash", "args": ["-l", "-c", check], "envs": envs } });
    let printed = output(&stream(&world, "Start", envelope(&command), &[]).await, "stdout");
    assert!(
        printed.contains("=ran,kept,/from-profile:") && printed.contains(":/given:/usr/bin:/bin"),
        "{printed}"
    );

    upload(&world, ".bash_profile", format!("{check}; exit"), &[]).await.expect(200);
    let terminal = json!({
        "process": { "cmd": "/bin/bash", "args": ["-i", "-l"], "envs": envs },
        "pty": { "size": { "cols": 80, "rows": 24 } },
    });
    let printed = output(&stream(&world, "Start", envelope(&terminal), &[]).await, "pty");
    assert!(printed.contains("=,kept,") && printed.contains("/given:/usr/bin:/bin"), "{printed}");
}

async fn assert_no_root_access(world: &World) {
    assert_eq!(error_code(&run(world, "true", &[AS_ROOT]).await), "permission_denied");
    upload(world, "../file", "x", &[]).await.expect(403);
    upload(world, "file", "x", &[]).await.expect(200);
}

#[tokio::test]
#[ignore = "needs root"]
async fn root_access_is_denied_if_sudo_refuses_or_is_missing() {
    assert_no_root_access(&world_with_sudo("exit 1").await).await;
    assert_no_root_access(&World::new().await).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn template_grants_root_without_sudo_only_if_the_snapshot_allows_it() {
    for (allow_sudo, mode, is_granted) in [(true, 0o755, true), (true, 0o777, false), (false, 0o755, false)] {
        let world = World::with(Setup { allow_sudo, ..Setup::default() }).await;
        let file = world.dir.path().join("etc").join(atoll_api::e2b::ALLOW_ROOT_FILE);
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        let sudoers = world.dir.path().join("etc/sudoers");
        std::fs::write(&sudoers, "user ALL=(ALL) NOPASSWD: ALL").unwrap();
        std::fs::write(&file, format!("{}\n", sudoers.display())).unwrap();
        std::fs::set_permissions(file.parent().unwrap(), std::fs::Permissions::from_mode(mode)).unwrap();

        if is_granted {
            assert_eq!(output(&run(&world, "id -u", &[AS_ROOT]).await, "stdout"), "0\n");
            upload(&world, "../granted", "x", &[]).await.expect(200);
            std::fs::remove_file(sudoers).unwrap();
        }
        assert_no_root_access(&world).await;
    }
}

#[test]
#[ignore = "needs root"]
fn sandbox_without_sudo_grants_no_root_access() {
    // The daemon inherits the flag from this thread, which cannot clear it.
    let thread = std::thread::spawn(|| {
        rustix::thread::set_no_new_privs(true).unwrap();
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            assert_no_root_access(&world_with_sudo("exit 0").await).await;
        });
    });
    thread.join().unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn watcher_reports_an_upload_as_a_write_without_its_temporary_file() {
    let world = World::new().await;
    let watcher = filesystem(&world, "CreateWatcher", json!({ "path": "~" })).await.expect(200).json();

    upload(&world, "a", "x", &[]).await.expect(200);

    let events = ["EVENT_TYPE_CREATE", "EVENT_TYPE_CHMOD", "EVENT_TYPE_WRITE"]
        .map(|kind| json!({ "name": "a", "type": kind }));
    for expected in [json!(events), json!([])] {
        assert_eq!(filesystem(&world, "GetWatcherEvents", watcher.clone()).await.json()["events"], expected);
    }
    filesystem(&world, "RemoveWatcher", watcher.clone()).await.expect(200);
    filesystem(&world, "GetWatcherEvents", watcher).await.expect(404);
}
