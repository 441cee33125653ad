//! Git safeguards against leaked credentials, hung processes and partial clones.

use std::path::Path;
use std::time::Instant;

use serde_json::{Value, json};

use super::server::{GitServer, PASSWORD, secrets};
use super::{clone, commit_all, file_statuses, init_repo, sh, status, with_credentials, world, world_with};
use crate::world::{Setup, TIMEOUT, eventually};

#[tokio::test]
#[ignore = "needs root"]
async fn credentials_are_not_sent_to_other_origins() {
    let world = world().await;
    let server = GitServer::with_repository("x").await;

    let rejected = clone(&world, &server.url("redirect", "x"), with_credentials(json!({}))).await;

    rejected.expect_error(401, "GIT_AUTH_FAILED");
    let seen = server.requests();
    assert!(seen.iter().any(|seen| seen.path.starts_with("/private/")), "{seen:?}");
    assert!(seen.iter().all(|seen| seen.authorization.is_none()), "{seen:?}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn credentials_do_not_leak() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let setup = Setup { log: Some(log.reopen().unwrap()), ..Setup::default() };
    let world = world_with(setup).await;
    let server = GitServer::with_repository("x").await;
    server.set_gate_open(false);
    let gated = server.url_with_credentials("gated", "x");

    // While git runs, scan the command lines (visible to all users) and environments of all processes.
    let calls = [
        ("/git/clone", json!({ "url": gated, "path": "r" })),
        ("/git/pull", with_credentials(json!({ "path": "r" }))),
        ("/git/push", with_credentials(json!({ "path": "r", "set_upstream": true }))),
        ("/git/remotes", json!({ "path": "r", "name": "two", "url": gated, "fetch": true })),
    ];
    for (path, request) in calls {
        let before = server.requests().len();
        let scan = async {
            let is_waiting =
                async || server.requests()[before..].iter().any(|seen| seen.authorization.is_some());
            eventually("git has sent its credentials", is_waiting).await;
            let found: Vec<String> = processes().into_iter().filter(|text| has_secret(text)).collect();
            server.set_gate_open(true);
            found
        };
        let (response, found) = tokio::join!(world.post(path, request), scan);
        assert_eq!(found, [""; 0], "{path}");
        assert!(response.status.is_success(), "{path}: {}", response.text());
        server.set_gate_open(false);
    }
    server.set_gate_open(true);
    for (path, request) in [
        ("/git/clone", json!({ "url": server.url_with_credentials("private", "none"), "path": "n" })),
        ("/git/clone", json!({ "url": server.url_with_credentials("broken", "x"), "path": "n" })),
        (
            "/git/clone",
            json!({ "url": server.url("private", "x").replace("http", "x y"), "path": "n", "password": PASSWORD }),
        ),
        ("/git/clone", json!({ "url": 7, "path": "n", "password": [PASSWORD] })),
        ("/git/push", with_credentials(json!({ "path": "r", "remote": "none" }))),
    ] {
        let response = world.post(path, request).await;
        assert!(response.status.is_client_error() || response.status.is_server_error());
        assert!(!has_secret(&response.text()), "{}", response.text());
    }

    // Afterwards, scan the files and the daemon's log.
    for dir in [world.home(), world.dir.path().join("state")] {
        for file in files_below(&dir) {
            let text = String::from_utf8_lossy(&std::fs::read(&file).unwrap()).into_owned();
            assert!(!has_secret(&text), "{}", file.display());
        }
    }
    let log = std::fs::read_to_string(log.path()).unwrap();
    assert!(log.contains("serving") && !has_secret(&log), "{log}");
    assert!(processes().iter().all(|text| !has_secret(text)));
}

fn has_secret(text: &str) -> bool {
    secrets().iter().any(|secret| text.contains(secret))
}

/// Returns the arguments and environment of every other process.
fn processes() -> Vec<String> {
    let own_pid = std::process::id().to_string();
    let pids =
        std::fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let others = pids.filter(|name| name.parse::<u32>().is_ok() && *name != own_pid);
    others
        .flat_map(|pid| ["cmdline", "environ"].map(|file| std::fs::read(format!("/proc/{pid}/{file}"))))
        .filter_map(|read| Some(String::from_utf8_lossy(&read.ok()?).into_owned()))
        .collect()
}

fn files_below(dir: &Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| match path.symlink_metadata().unwrap() {
            metadata if metadata.is_dir() => files_below(&path),
            metadata if metadata.is_file() => vec![path],
            _ => vec![],
        })
        .collect()
}

#[tokio::test]
#[ignore = "needs root"]
async fn failed_clone_restores_the_target() {
    let world = world().await;
    let server = GitServer::with_repository("x").await;
    let home = world.home();
    let existing = |name: &str| home.join(name).exists();
    world.execute("mkdir empty; chmod 710 empty; mkdir full; touch full/f file; ln -s nowhere link").await;

    for (mode, name, extra, status, code) in [
        ("public", "none", json!({}), 404, "GIT_REPO_NOT_FOUND"),
        ("public", "x", json!({ "branch": "none" }), 404, "GIT_BRANCH_NOT_FOUND"),
        ("public", "x", json!({ "commit_id": "a".repeat(40) }), 404, "GIT_BRANCH_NOT_FOUND"),
        ("public", "x", json!({ "commit_id": "abcdef" }), 404, "GIT_BRANCH_NOT_FOUND"),
        ("forbidden", "x", json!({}), 403, "FORBIDDEN"),
        ("broken", "x", json!({}), 502, "GIT_TRANSPORT_FAILED"),
    ] {
        for path in ["new/parents/r", "empty"] {
            let mut extra = extra.clone();
            extra["path"] = path.into();
            clone(&world, &server.url(mode, name), extra).await.expect_error(status, code);
            assert!(!existing("new") && existing("empty"), "{mode}/{name}: {path}");
            assert_eq!(std::fs::read_dir(home.join("empty")).unwrap().count(), 0);
        }
    }
    clone(&world, "http://127.0.0.1:1/x", json!({})).await.expect_error(502, "GIT_TRANSPORT_FAILED");
    clone(&world, "/no/such", json!({})).await.expect_error(404, "GIT_REPO_NOT_FOUND");

    let url = server.url("public", "x");
    for (path, status, code) in [
        ("full", 409, "CONFLICT"),
        ("link", 409, "CONFLICT"),
        ("file", 400, "INVALID_FILE_PATH"),
        ("file/r", 400, "INVALID_FILE_PATH"),
        ("", 400, "INVALID_FILE_PATH"),
        ("\0", 400, "INVALID_FILE_PATH"),
        ("/proc/none/r", 422, "UNPROCESSABLE_ENTITY"),
        ("/root/r", 403, "FILE_ACCESS_DENIED"),
    ] {
        clone(&world, &url, json!({ "path": path })).await.expect_error(status, code);
    }
    assert!(existing("full/f") && existing("file") && !existing("nowhere"));
    clone(&world, &url, json!({ "path": "empty" })).await.expect(200);
    assert!(existing("empty/a"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn unresponsive_server_times_out() {
    let world = world().await;
    let server = GitServer::with_repository("x").await;
    let set = async |variables: Value| {
        world.post("/env", json!({ "set": variables })).await.expect(200);
    };

    set(json!({ "GIT_HTTP_LOW_SPEED_TIME": "1" })).await;
    let start = Instant::now();
    clone(&world, &server.url("hung", "x"), json!({})).await.expect_error(502, "GIT_TRANSPORT_FAILED");

    set(json!({ "GIT_HTTP_LOW_SPEED_TIME": "600", "ATOLL_GIT_DEADLINE_SECONDS": "1" })).await;
    clone(&world, &server.url("hung", "x"), json!({})).await.expect_error(408, "REQUEST_TIMEOUT");
    assert!(start.elapsed() < TIMEOUT, "{:?}", start.elapsed());
    assert!(!world.home().join("r").exists());
    let remaining =
        processes().into_iter().filter(|text| text.contains(&server.url("hung", "x"))).collect::<Vec<_>>();
    assert_eq!(remaining, [""; 0], "no git process remains");
}

#[tokio::test]
#[ignore = "needs root"]
async fn processes_that_ignore_sigterm_are_killed() {
    let world = world().await;
    init_repo(&world).await;
    sh(
        &world,
        "printf '#!/bin/sh\ntrap \"\" TERM\necho $$ >../pid\nsleep 1000\nsleep 1001' >.git/hooks/pre-commit
        chmod +x .git/hooks/pre-commit",
    )
    .await;
    world.post("/env", json!({ "set": { "ATOLL_GIT_DEADLINE_SECONDS": "1" } })).await.expect(200);

    let request = json!({ "path": "r", "message": "m", "author": "A", "email": "a@b", "allow_empty": true });
    world.post("/git/commit", request).await.expect_error(408, "REQUEST_TIMEOUT");

    let pid = std::fs::read_to_string(world.home().join("pid")).unwrap();
    let is_gone = async || !Path::new(&format!("/proc/{}", pid.trim())).exists();
    eventually("the hook is gone", is_gone).await;
    world.post("/env", json!({ "unset": ["ATOLL_GIT_DEADLINE_SECONDS"] })).await.expect(200);
    sh(&world, "rm .git/hooks/pre-commit").await;
    // No lock file is left behind.
    sh(&world, "echo more >>a").await;
    commit_all(&world, "goes on").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn operation_continues_after_the_client_disconnects() {
    let world = world().await;
    let server = GitServer::with_repository("x").await;
    server.set_gate_open(false);
    let url = server.url("gated", "x");

    let pending = clone(&world, &url, with_credentials(json!({})));
    let is_waiting = async || server.requests().iter().any(|seen| seen.authorization.is_some());
    tokio::select! {
        _ = pending => panic!("the clone finished while the server was blocked"),
        () = eventually("git waits", is_waiting) => {}
    }
    // The target directory stays reserved.
    clone(&world, &server.url("public", "x"), json!({})).await.expect_error(409, "CONFLICT");
    server.set_gate_open(true);

    eventually("the clone has finished", async || world.get("/git/history?path=r").await.status == 200).await;
    eventually("the files are checked out", async || world.home().join("r/b").exists()).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn sandbox_environment_cannot_redirect_git() {
    let world = world().await;
    init_repo(&world).await;
    world.execute("git init -q other").await;
    let variables = json!({ "GIT_DIR": world.home().join("other/.git"), "GIT_WORK_TREE": "/", "GIT_TRACE": "1",
        "GIT_TRACE_CURL": "1", "GIT_INDEX_FILE": "/nowhere", "LANG": "de_DE.UTF-8", "LANGUAGE": "de" });
    world.post("/env", json!({ "set": variables })).await.expect(200);

    assert_eq!(world.get("/git/branches?path=r").await.expect(200).json()["branches"], json!(["main"]));
    assert_eq!(status(&world).await["fileStatus"], json!([]));
}

#[tokio::test]
#[ignore = "needs root"]
async fn oversized_status_is_rejected_and_history_is_truncated() {
    let world = world().await;
    init_repo(&world).await;
    sh(&world, "yes 'line of a long message' | head -c 1000000 >../m; for i in 1 2 3 4 5 6 7 8 9; do git commit -q --allow-empty -F ../m; done")
        .await;

    let history = world.get("/git/history?path=r").await.expect(200).json();
    let history = history.as_array().unwrap();
    assert_eq!(history.len(), 8, "only the newest complete commits are returned");
    assert!(history.iter().all(|commit| commit["message"].as_str().unwrap().len() >= 999_000));

    let name = "n".repeat(240);
    sh(&world, &format!("seq -f {name}%g 36000 | xargs touch")).await;
    let rejected = world.get("/git/status?path=r").await;
    assert!(rejected.text().contains(".gitignore"));
    rejected.expect_error(422, "UNPROCESSABLE_ENTITY");
    sh(&world, "echo 'n*' >.gitignore").await;
    assert_eq!(file_statuses(&status(&world).await), [".gitignore: Untracked/Untracked"]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn missing_git_is_reported() {
    let world = world().await;
    init_repo(&world).await;
    world.post("/env", json!({ "set": { "PATH": "/nonexistent" } })).await.expect(200);

    let response = world.get("/git/status?path=r").await;

    assert!(response.text().contains("install"), "{}", response.text());
    response.expect_error(422, "UNPROCESSABLE_ENTITY");
}
