//! Git operations, using the real git executable and a smart HTTP server.

mod limits;
mod local;
mod remote;
mod server;

use std::path::Path;

use serde_json::{Value, json};

use self::server::{PASSWORD, USERNAME};
use crate::world::{Setup, TestResponse, World};

/// Starts a daemon whose user has a git identity.
async fn world() -> World {
    world_with(Setup::default()).await
}

async fn world_with(setup: Setup) -> World {
    let backend = std::process::Command::new("git").args(["--exec-path"]).output();
    let has_backend = backend.is_ok_and(|output| {
        let dir = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        Path::new(&dir).join("git-http-backend").exists()
    });
    assert!(has_backend, "this test needs git with git-http-backend");
    let world = World::with(setup).await;
    let user = json!({ "name": "Una User", "email": "una@example.org" });
    world.post("/git/config/user", user).await.expect(200);
    world
}

/// Runs a script as the user in the repository `r`, and returns its output.
async fn sh(world: &World, script: &str) -> String {
    let result = world.execute(&format!("set -e; cd {}/r; {script}", world.home().display())).await;
    assert_eq!(result["exitCode"], 0, "{script}: {result}");
    result["result"].as_str().unwrap().trim_end().to_owned()
}

/// Creates the repository `r` with the files `a` and `b` in one commit on `main`.
async fn init_repo(world: &World) {
    world.post("/git/init", json!({ "path": "r", "initial_branch": "main" })).await.expect(201);
    sh(world, "echo a >a; seq 100 >b").await;
    commit_all(world, "first").await;
}

async fn commit_all(world: &World, message: &str) -> String {
    world.post("/git/add", json!({ "path": "r", "files": ["."] })).await.expect(200);
    let request = json!({ "path": "r", "message": message, "author": "Bo", "email": "bo@example.org" });
    world.post("/git/commit", request).await.expect(200).json()["hash"].as_str().unwrap().to_owned()
}

async fn clone(world: &World, url: &str, extra: Value) -> TestResponse {
    let mut request = json!({ "url": url, "path": "r" });
    request.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    world.post("/git/clone", request).await
}

fn with_credentials(mut request: Value) -> Value {
    request["username"] = USERNAME.into();
    request["password"] = PASSWORD.into();
    request
}

async fn status(world: &World) -> Value {
    world.get("/git/status?path=r").await.expect(200).json()
}

/// Formats each file as `name: staging/worktree`, with `<extra` after the name if it is set.
fn file_statuses(status: &Value) -> Vec<String> {
    let files = status["fileStatus"].as_array().unwrap().iter().map(|file| {
        let text = |field: &str| file[field].as_str().unwrap().to_owned();
        let extra = if text("extra").is_empty() { String::new() } else { format!("<{}", text("extra")) };
        format!("{}{extra}: {}/{}", text("name"), text("staging"), text("worktree"))
    });
    files.collect()
}
