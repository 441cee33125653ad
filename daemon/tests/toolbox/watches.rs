//! Recursive watches of large directory trees.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::e2b::filesystem;
use crate::world::{Setup, TIMEOUT, World, eventually};

const WATCHES_MAX: usize = 10;

fn create_dirs(world: &World, parent: &str, count: usize) {
    for number in 0..count {
        fs::create_dir_all(world.home().join(format!("{parent}/{number}"))).unwrap();
    }
}

fn watch_home() -> Value {
    json!({ "path": "~", "recursive": true })
}

/// Starts a daemon in a user namespace whose limit for inotify watches is [`WATCHES_MAX`].
async fn world_with_few_watches(dir: &std::path::Path) -> World {
    let (source, binary) = (dir.join("daemon.sh"), dir.join("daemon"));
    let daemon = Setup::default().binary;
    let limit = format!("echo {WATCHES_MAX} >/proc/sys/user/max_inotify_watches");
    let script =
        format!("#!/bin/sh\nexec unshare -r sh -c '{limit} && exec \"$0\" \"$@\"' {daemon:?} \"$@\"\n");
    fs::write(&source, script).unwrap();
    // Executing a file that this process has written could fail with ETXTBSY.
    assert!(Command::new("cp").arg(source).arg(&binary).status().unwrap().success());
    fs::set_permissions(&binary, fs::Permissions::from_mode(0o755)).unwrap();
    World::with(Setup { binary, uid: 0, ..Setup::default() }).await
}

#[tokio::test]
#[ignore = "needs root"]
async fn new_directories_are_watched_in_a_large_tree() {
    let world = World::new().await;
    create_dirs(&world, "project", 5_000);
    let watcher = filesystem(&world, "CreateWatcher", watch_home()).await.expect(200).json();
    let wait_for_write = async |name: &str| {
        let expected = json!({ "name": name, "type": "EVENT_TYPE_WRITE" });
        eventually("the write is reported", async || {
            let events = filesystem(&world, "GetWatcherEvents", watcher.clone()).await.expect(200).json();
            events["events"].as_array().unwrap().contains(&expected)
        })
        .await;
    };

    create_dirs(&world, "new", 1);
    for name in ["new/0/early", "new/0/late", "project/4999/file"] {
        fs::write(world.home().join(name), "x").unwrap();
        wait_for_write(name).await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn exceeding_the_kernels_limit_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let world = world_with_few_watches(dir.path()).await;
    let watcher = filesystem(&world, "CreateWatcher", watch_home()).await.expect(200).json();
    let (mut events, mut text) = (world.connect().await, Vec::new());
    let request =
        "GET /v2/files/watch?path=.&recursive=true HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
    events.write_all(request.as_bytes()).await.unwrap();
    events.read_buf(&mut text).await.unwrap();

    create_dirs(&world, "project", WATCHES_MAX);

    tokio::time::timeout(TIMEOUT, events.read_to_end(&mut text)).await.unwrap().unwrap();
    let text = String::from_utf8(text).unwrap();
    let (before, error) = text.split_once("event: error").expect(&text);
    assert!(before.contains("event: fs") && error.contains("fs.inotify.max_user_watches"), "{text}");
    eventually("the polled watcher fails", async || {
        let response = filesystem(&world, "GetWatcherEvents", watcher.clone()).await;
        response.json()["code"] == "resource_exhausted"
    })
    .await;
    let refused = filesystem(&world, "CreateWatcher", watch_home()).await.expect(429);
    assert!(refused.text().contains("too many directories"), "{}", refused.text());
}
