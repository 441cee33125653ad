//! Calls every operation with a realistic request, in dependency order. Each function covers one group of the
//! spec.

use std::time::{Duration, Instant};

use reqwest::Method;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;

use super::client::{Outcome, ToolboxClient, call};
use crate::network::data_path::ECHO;

const HOME: &str = "/home/daytona";
/// Terminal input whose output differs from its echo, followed by exit code 5.
const EXIT_WITH_5: &str = "echo shell-$((40+2)); exit 5\n";
const EDITOR_TIMEOUT: Duration = Duration::from_secs(30);
const PORT_SCAN_TIMEOUT: Duration = Duration::from_secs(20);

pub fn info(client: &mut ToolboxClient) {
    let version = client.call("get_version", call());
    client.check("get_version", version["version"].is_string(), &version);
    let home = client.call("get_user_home_dir", call());
    client.expect_text("get_user_home_dir", &home, "dir", HOME);
    let work = client.call("get_work_dir", call());
    client.expect_text("get_work_dir", &work, "dir", HOME);
    client.call("initialize", call().json(json!({ "token": "a token" })));
    client.call("update_env", call().json(json!({ "set": { "WALKED": "yes" }, "unset": ["NOT_THERE"] })));
    let output = client.run("echo $WALKED");
    client.check("update_env", output == "yes\n", output);
    let metrics = client.call("get_system_metrics", call());
    client.check("get_system_metrics", metrics["memTotal"].as_u64() > Some(0), &metrics);
}

pub fn files(client: &mut ToolboxClient) {
    let for_path = |path: &str| call().query("path", format!("{HOME}/walk{path}"));
    client.call("create_folder", for_path("/a/b").query("mode", "0750"));
    let uploaded = client.call(
        "upload_file",
        for_path("/a/one.txt").form(&[("\"file\"; filename=\"one.txt\"", "one needle\n")]),
    );
    client.expect_text("upload_file", &uploaded, "path", &format!("{HOME}/walk/a/one.txt"));
    let bulk = [
        ("\"files[0].path\"", &*format!("{HOME}/walk/a/two.txt")),
        ("\"files[0].file\"; filename=\"two.txt\"", "two needle\n"),
        ("\"files[1].path\"", &*format!("{HOME}/walk/a/b/three.md")),
        ("\"files[1].file\"; filename=\"three.md\"", ""),
    ];
    let uploaded = client.call("upload_files", call().form(&bulk));
    client.check("upload_files", uploaded["files"][0]["bytes"] == 11, &uploaded);
    let listed = client.call("list_files", for_path("").query("depth", 3));
    client.check("list_files", listed.as_array().is_some_and(|listed| listed.len() == 5), &listed);
    client.call(
        "set_file_permissions",
        for_path("/a/one.txt").query("mode", "0640").query("owner", "daytona").query("group", "daytona"),
    );
    let info = client.call("get_file_info", for_path("/a/one.txt"));
    client.expect_text("get_file_info", &info, "permissions", "0640");
    client.expect_text("set_file_permissions", &info, "mode", "-rw-r-----");
    let found = client.call("find_in_files", for_path("/a").query("pattern", "needle"));
    client.check("find_in_files", found.as_array().is_some_and(|found| found.len() == 2), &found);
    let found = client.call("search_files", for_path("").query("pattern", "*.md"));
    client.check("search_files", found["files"] == json!([format!("{HOME}/walk/a/b/three.md")]), &found);
    let replaced =
        json!({ "files": [format!("{HOME}/walk/a/one.txt")], "pattern": "needle", "newValue": "pin" });
    let replaced = client.call("replace_in_files", call().json(replaced));
    client.check("replace_in_files", replaced[0]["success"] == true, &replaced);
    let (from, to) = (format!("{HOME}/walk/a/one.txt"), format!("{HOME}/walk/moved.txt"));
    client.call("move_file", call().query("source", from).query("destination", to));
    let response = client.call_raw("download_file", for_path("/moved.txt"));
    client.check("download_file", response.body == "one pin\n", &response.body);
    let paths = json!({ "paths": [format!("{HOME}/walk/moved.txt"), "/no/such/file"] });
    let response = client.call_raw("download_files", call().json(paths));
    let is_complete = response.body.contains("one pin")
        && response.body.contains("FILE_NOT_FOUND")
        && response.body.trim_end().ends_with("--");
    client.check("download_files", is_complete, &response.body);
    client.call("delete_file", for_path("").query("recursive", true));
    let remaining = client.run("ls ~/walk 2>/dev/null || echo gone");
    client.check("delete_file", remaining == "gone\n", remaining);
}

pub fn commands(client: &mut ToolboxClient) {
    let request =
        json!({ "command": "echo $A; pwd >&2; exit 3", "cwd": "/tmp", "envs": { "A": "b" }, "timeout": 20 });
    let result = client.call("execute_command", call().json(request));
    let expected = json!({ "exitCode": 3, "result": "b\n/tmp\n", "stdout": "b\n", "stderr": "/tmp\n" });
    client.check("execute_command", result == expected, &result);
    let request =
        json!({ "code": "import sys; print(6 * 7, sys.argv[1])", "language": "python", "argv": ["x"] });
    let result = client.call("code_run", call().json(request));
    client.check("code_run", result["result"] == "42 x\n", &result);
}

pub fn sessions(client: &mut ToolboxClient) {
    let session = || call().param("sessionId", "walk");
    client.call("create_session", call().json(json!({ "sessionId": "walk" })));
    let result = client
        .call("session_execute_command", session().json(json!({ "command": "echo out; echo err >&2" })));
    client.expect_text("session_execute_command", &result, "stdout", "out\n");
    let reading = json!({ "command": "read word; echo got $word", "runAsync": true });
    let started = client.call("session_execute_command", session().json(reading));
    let id = started["cmdId"].as_str().unwrap_or("none").to_owned();
    let command = || session().param("commandId", &id);
    let info = client.call("get_session_command", command());
    client.check("get_session_command", info.get("exitCode").is_none(), &info);
    client.call("send_input", command().json(json!({ "data": "word" })));
    let followed = client.socket(
        "GET /process/session/{sessionId}/command/{commandId}/logs?follow=true",
        &format!("/process/session/walk/command/{id}/logs?follow=true"),
        vec![],
    );
    let is_ok =
        followed.text.contains("got word") && followed.close.as_ref().is_some_and(|(code, _)| *code == 1000);
    client.check("GET /process/session/{sessionId}/command/{commandId}/logs?follow=true", is_ok, &followed);
    let logs = client.call("get_session_command_logs", command());
    client.check(
        "get_session_command_logs",
        logs["stdout"].as_str().is_some_and(|out| out.contains("got word")),
        &logs,
    );
    let info = client.call("get_session", session());
    client.check("get_session", info["commands"][1]["exitCode"] == 0, &info);
    let listed = client.call("list_sessions", call());
    client.check("list_sessions", listed.to_string().contains("\"walk\""), &listed);
    client.call("delete_session", session());

    let info = client.call("get_entrypoint_session", call());
    client.expect_text("get_entrypoint_session", &info, "sessionId", "entrypoint");
    let logs = client.call("get_entrypoint_logs", call());
    client.check("get_entrypoint_logs", logs["stdout"] == "the entrypoint runs\n", &logs);
    let name = "GET /process/session/entrypoint/logs?follow=true";
    let request = client.request("/process/session/entrypoint/logs?follow=true");
    let followed = client.exchange(name, request, vec![], |text| text.contains("the entrypoint runs"));
    client.check(name, followed.text.contains("the entrypoint runs"), &followed);
}

pub fn terminals(client: &mut ToolboxClient) {
    let terminal = || call().param("sessionId", "t1");
    let created = client.call(
        "create_pty_session",
        call().json(json!({ "id": "t1", "cwd": "/tmp", "envs": { "A": "b" }, "cols": 90, "rows": 20 })),
    );
    client.expect_text("create_pty_session", &created, "sessionId", "t1");
    let resized = client.call("resize_pty_session", terminal().json(json!({ "cols": 91, "rows": 21 })));
    client.check("resize_pty_session", resized["cols"] == 91, &resized);
    let info = client.call("get_pty_session", terminal());
    client.expect_text("get_pty_session", &info, "cwd", "/tmp");
    let listed = client.call("list_pty_sessions", call());
    client.check("list_pty_sessions", listed["sessions"][0]["id"] == "t1", &listed);
    check_shell_exit(client, "connect_pty_session", "/process/pty/t1/connect");
    client.call("create_pty_session", call().json(json!({ "id": "t2", "lazyStart": true })));
    client.call("delete_pty_session", call().param("sessionId", "t2"));
    check_shell_exit(
        client,
        "GET /process/pty/create-connect",
        "/process/pty/create-connect?id=t3&cols=80&rows=24",
    );
}

fn check_shell_exit(client: &mut ToolboxClient, name: &str, target: &str) {
    let transcript = client.socket(name, target, vec![Message::binary(EXIT_WITH_5.as_bytes().to_vec())]);
    let is_ok = transcript.text.contains("shell-42")
        && transcript
            .close
            .as_ref()
            .is_some_and(|(code, reason)| *code == 1011 && reason.contains("\"exitCode\":5"));
    client.check(name, is_ok, &transcript);
}

pub fn interpreters(client: &mut ToolboxClient) {
    let created = client
        .call("create_interpreter_context", call().json(json!({ "cwd": "/tmp", "language": "python" })));
    let id = created["id"].as_str().unwrap_or("none").to_owned();
    let listed = client.call("list_interpreter_contexts", call());
    client.check("list_interpreter_contexts", listed["contexts"][0]["id"] == *id, &listed);
    for (code, expected) in [("answer = 6 * 7", "completed"), ("print(answer)", "42\\n")] {
        let request = json!({ "code": code, "contextId": id, "timeout": 30 });
        let transcript = client.socket(
            "execute_interpreter_code",
            "/process/interpreter/execute",
            vec![Message::text(request.to_string())],
        );
        let is_ok = transcript.text.contains(expected)
            && transcript.close.as_ref().is_some_and(|(code, _)| *code == 1000);
        client.check("execute_interpreter_code", is_ok, &transcript);
    }
    client.call("delete_interpreter_context", call().param("id", &id));
}

pub fn ports(client: &mut ToolboxClient) {
    client.run("mkdir -p ~/served && echo served > ~/served/page");
    let session = json!({ "sessionId": "server" });
    client.send(Method::POST, "/process/session", call().json(session));
    let serve =
        json!({ "command": "cd ~/served && python3 -m http.server 8000 --bind 127.0.0.1", "runAsync": true });
    client.send(Method::POST, "/process/session/server/exec", call().json(serve));
    // The daemon scans ports once a second.
    let deadline = Instant::now() + PORT_SCAN_TIMEOUT;
    let mut listed = client.call("get_ports", call());
    while !listed.to_string().contains("8000") && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(100));
        listed = client.call("get_ports", call());
    }
    client.check("get_ports", listed.to_string().contains("8000"), &listed);
    let info = client.call("is_port_in_use", call().param("port", 8000));
    client.check("is_port_in_use", info["isInUse"] == true, &info);
    let name = "ANY /proxy/{port}/{path}";
    let page = client.extra(name, Method::GET, "/proxy/8000/page", call(), 200, "bytes");
    client.check(name, page.body == "served\n", &page.body);
    // The 501 comes from the proxied server, which does not support PUT.
    client.extra(name, Method::PUT, "/proxy/8000/page", call().json(json!({})), 501, "bytes");
    let name = "GET /proxy/{port}/{path} as a WebSocket";
    client.send(Method::PUT, &format!("/files{HOME}/echo.py"), call().text(ECHO));
    client.world.serve(client.sandbox, 8001, "python3 ~/echo.py");
    let request = client.request("/proxy/8001/ws");
    let transcript = client.exchange(name, request, vec![Message::text("hello")], |text| text == "hello");
    client.check(name, transcript.text == "hello", &transcript);
    for session in ["server", "serve-8001"] {
        client.send(Method::DELETE, &format!("/process/session/{session}"), call());
    }
}

pub fn git(client: &mut ToolboxClient) {
    let (repo, bare, copy) = (format!("{HOME}/repo"), format!("{HOME}/remote.git"), format!("{HOME}/copy"));
    let in_repo = |path: &str, extra: Value| {
        let mut body = json!({ "path": path });
        body.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        call().json(body)
    };
    client.run("rm -rf ~/repo ~/remote.git ~/copy ~/.gitconfig ~/.git-credentials");
    client.call("init_repository", in_repo(&bare, json!({ "bare": true, "initial_branch": "main" })));
    client.call("init_repository", in_repo(&repo, json!({ "initial_branch": "main" })));
    client.call(
        "configure_user",
        call().json(json!({ "name": "Walker", "email": "walker@example.com", "scope": "global" })),
    );
    client.call(
        "set_git_config",
        in_repo(&repo, json!({ "key": "pull.rebase", "value": "false", "scope": "local" })),
    );
    let value = client.call(
        "get_git_config",
        call().query("key", "pull.rebase").query("scope", "local").query("path", &repo),
    );
    client.expect_text("get_git_config", &value, "value", "false");
    let none = client.call("get_git_config", call().query("key", "no.such").query("scope", "global"));
    client.check("get_git_config", none["value"].is_null(), &none);
    let credentials = json!({ "username": "u", "password": "p", "host": "example.com", "protocol": "https" });
    client.call("authenticate", call().json(credentials));

    client.run("echo one > ~/repo/file && echo two > ~/repo/other");
    let status = client.call("get_status", call().query("path", &repo));
    client.check(
        "get_status",
        status["fileStatus"].as_array().is_some_and(|files| files.len() == 2),
        &status,
    );
    client.call("add_files", in_repo(&repo, json!({ "files": ["file", "other"] })));
    let commit = json!({ "message": "first", "author": "Walker", "email": "walker@example.com" });
    let created = client.call("commit_changes", in_repo(&repo, commit));
    let history = client.call("get_commit_history", call().query("path", &repo));
    client.check("get_commit_history", history[0]["hash"] == created["hash"], &history);
    client.call("add_remote", in_repo(&repo, json!({ "name": "origin", "url": bare })));
    let remotes = client.call("list_remotes", call().query("path", &repo));
    client.check("list_remotes", remotes["remotes"] == json!([{ "name": "origin", "url": bare }]), &remotes);
    client.call(
        "push_changes",
        in_repo(&repo, json!({ "remote": "origin", "branch": "main", "set_upstream": true })),
    );

    client.call("create_branch", in_repo(&repo, json!({ "name": "side" })));
    client.call("checkout_branch", in_repo(&repo, json!({ "branch": "side" })));
    let branches = client.call("list_branches", call().query("path", &repo));
    client.check("list_branches", branches["current"] == "side", &branches);
    client.call("checkout_branch", in_repo(&repo, json!({ "branch": "main" })));
    client.call("delete_branch", in_repo(&repo, json!({ "name": "side" })));

    client.call("clone_repository", call().json(json!({ "url": bare, "path": copy, "branch": "main" })));
    client.run("cd ~/repo && echo more >> file && git commit -qam second && git push -q");
    client.call("pull_changes", in_repo(&copy, json!({})));
    let pulled = client.run("cat ~/copy/file");
    client.check("pull_changes", pulled == "one\nmore\n", pulled);
    client.run("echo changed > ~/repo/file");
    client.call("restore_files", in_repo(&repo, json!({ "files": ["file"] })));
    client.call("reset_changes", in_repo(&repo, json!({ "mode": "hard", "target": "HEAD~1" })));
    let reset = client.run("cat ~/repo/file");
    client.check("reset_changes", reset == "one\n", reset);
}

pub fn language_servers(client: &mut ToolboxClient) {
    client.run("mkdir -p ~/project && printf 'def greet(name):\\n    return name\\n\\ngreet(\"x\").up\\n' > ~/project/main.py");
    let project = json!({ "languageId": "python", "pathToProject": format!("{HOME}/project") });
    let uri = format!("file://{HOME}/project/main.py");
    let document = || {
        let mut body = project.clone();
        body["uri"] = json!(uri);
        body
    };
    let queried = || call().query("languageId", "python").query("pathToProject", format!("{HOME}/project"));
    client.call("start", call().json(project.clone()));
    client.call("did_open", call().json(document()));
    let mut request = document();
    request["position"] = json!({ "line": 3, "character": 13 });
    request["context"] = json!({ "triggerKind": 1 });
    client.call("completions", call().json(request));
    let symbols = client.call("document_symbols", queried().query("uri", &uri));
    client.check("document_symbols", symbols.to_string().contains("greet"), &symbols);
    client.call("workspace_symbols", queried().query("query", "greet"));
    client.extra(
        "GET /lsp/workspace-symbols",
        Method::GET,
        &format!("/lsp/workspace-symbols?query=greet&languageId=python&pathToProject={HOME}/project"),
        call(),
        200,
        "[LspSymbol]",
    );
    client.call("did_close", call().json(document()));
    client.call("stop", call().json(project.clone()));
}

pub fn computer_use(client: &mut ToolboxClient) {
    let post = |body: Value| call().json(body);
    client.call("start_computer_use", call());
    client.call("get_computer_use_status", call());
    client.call("get_computer_use_system_status", call());
    for name in ["get_process_status", "get_process_logs", "get_process_errors"] {
        client.call(name, call().param("processName", "xvfb"));
    }
    client.call("get_display_info", call());
    for (name, region) in [("take_screenshot", false), ("take_region_screenshot", true)] {
        client.call(name, screenshot_call(region).query("showCursor", true));
    }
    for (name, region) in [("take_compressed_screenshot", false), ("take_compressed_region_screenshot", true)]
    {
        let request =
            screenshot_call(region).query("format", "jpeg").query("quality", 60).query("scale", 0.5);
        client.call(name, request);
    }
    let created = client.call("start_recording", post(json!({ "label": "walk" })));
    let moved = client.call("move_mouse", post(json!({ "x": 120, "y": 130 })));
    let position = client.call("get_mouse_position", call());
    client.check("get_mouse_position", moved["x"] == position["x"], &position);
    client.call("click", post(json!({ "x": 121, "y": 131, "button": "left" })));
    client.call("mouse_down", post(json!({ "x": 122, "y": 132, "button": "left" })));
    client.call("mouse_up", post(json!({ "x": 123, "y": 133, "button": "left" })));
    client.call(
        "drag",
        post(json!({ "startX": 120, "startY": 120, "endX": 200, "endY": 200, "button": "left" })),
    );
    client.call("scroll", post(json!({ "x": 120, "y": 130, "direction": "down", "amount": 2 })));
    client.call("type_text", post(json!({ "text": "hello", "delay": 1 })));
    client.call("press_key", post(json!({ "key": "a", "modifiers": ["shift"] })));
    client.call("press_hotkey", post(json!({ "keys": "ctrl+c" })));
    client.call("key_down", post(json!({ "key": "shift" })));
    client.call("key_up", post(json!({ "key": "shift" })));
    let recorded = |created: &Value| created["id"].as_str().unwrap_or("none").to_owned();
    client.call("list_recordings", call());
    let id = recorded(&created);
    let stopped = client.call("stop_recording", post(json!({ "id": id })));
    client.check("stop_recording", stopped["id"] == created["id"], &stopped);
    client.call("get_recording", call().param("id", &id));
    client.call_raw("download_recording", call().param("id", &id));
    client.call("delete_recording", call().param("id", &id));
    // A search has a time limit, so it must not compete with the video encoder for the sandbox's CPU.
    accessibility(client);
    client.call("restart_process", call().param("processName", "x11vnc"));
    client.call("stop_computer_use", call());
}

fn screenshot_call(region: bool) -> super::client::Call {
    if region {
        call().query("x", 10).query("y", 20).query("width", 200).query("height", 100)
    } else {
        call()
    }
}

/// Exercises the accessibility operations on a text editor's window.
fn accessibility(client: &mut ToolboxClient) {
    let has_desktop = client.outcomes.get("start_computer_use") == Some(&Outcome::Served);
    if has_desktop {
        client.run("setsid mousepad >/dev/null 2>&1 </dev/null &");
    }
    let mut find = |request: Value| {
        let deadline = Instant::now() + EDITOR_TIMEOUT;
        loop {
            let found = client.call("find_accessibility_nodes", call().json(request.clone()));
            match found["matches"][0]["id"].as_str() {
                Some(id) => break id.to_owned(),
                None if has_desktop && Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(100))
                }
                None => {
                    client.check("find_accessibility_nodes", !has_desktop, (&request, &found));
                    break "none".to_owned();
                }
            }
        }
    };
    let text = find(json!({ "scope": "all", "role": "text", "states": ["editable"], "limit": 5 }));
    let quit = find(json!({ "scope": "all", "role": "menu item", "name": "Quit", "nameMatch": "exact" }));
    client.call("get_windows", call());
    client.call("get_accessibility_tree", call().query("scope", "all").query("maxDepth", 4));
    client.call("focus_accessibility_node", call().json(json!({ "id": text })));
    client.call("set_accessibility_node_value", call().json(json!({ "id": text, "value": "by the tree" })));
    client.call("invoke_accessibility_node", call().json(json!({ "id": quit })));
}

/// Calls the routes that the public client does not list.
pub fn extras(client: &mut ToolboxClient) {
    let home =
        client.extra("GET /project-dir", Method::GET, "/project-dir", call(), 200, "UserHomeDirResponse");
    client.check("GET /project-dir", home.body.contains(HOME), &home.body);
    let name = "POST /files/upload";
    let form = call().form(&[("\"file\"; filename=\"old.txt\"", "old\n")]);
    client.extra(name, Method::POST, &format!("/files/upload?path={HOME}/old.txt"), form, 200, "empty");
    let output = client.run("cat ~/old.txt");
    client.check(name, output == "old\n", output);
    let path = format!("/files{HOME}/tail.txt");
    client.extra("PUT /files/{path}", Method::PUT, &path, call().json(json!("tail")), 200, "empty");
    let response = client.extra("GET /files/{path}", Method::GET, &path, call(), 200, "bytes");
    client.check("GET /files/{path}", response.body == "\"tail\"", &response.body);
    client.extra("DELETE /files/{path}", Method::DELETE, &path, call(), 204, "empty");
    let run = call().json(json!({ "code": "print(1 + 1)", "language": "python" }));
    let result =
        client.extra("POST /process/code", Method::POST, "/process/code", run, 200, "CodeRunResponse");
    client.check("POST /process/code", result.body.contains("2\\n"), &result.body);
}

pub fn web_terminal(client: &mut ToolboxClient) {
    let (page, socket) = ("GET / on the preview of port 22222", "GET /ws on the preview of port 22222");
    let token = client.world.preview_token(client.sandbox, 22222);
    let label = format!("22222-{}", client.sandbox.id);
    let request = client.world.preview(client.node, &label, Method::GET, "/");
    let info = client.world.send(request.header("x-daytona-preview-token", &token));
    client.record_status(page, 200, &info);
    client.check(page, info.body.contains("<html"), &info.body);
    let rejected = client.world.send(client.world.preview(client.node, &label, Method::GET, "/"));
    client.check(page, rejected.status == 401, rejected.status);

    let request = client.preview_request(&label, &token, "/ws");
    let messages = [r#"{"rows":30,"cols":99}"#, "stty size; exit 5\n"].map(Message::text).to_vec();
    let transcript = client.exchange(socket, request, messages, |_| false);
    client.check(socket, transcript.text.contains("30 99"), &transcript);
}
