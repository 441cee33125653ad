//! Changing the identity and secret of a running sandbox, as warm pools and forks do.

use atoll_api::daemon::{IDENTITY_PATH, Identity, SECRET_PATH};
use axum::body::Body;
use hyper::{Method, Request};
use serde_json::json;
use tokio::io::AsyncReadExt;

use crate::world::{TestResponse, UID, USER, World};

pub async fn set_identity(world: &World, user: &str, env: &[(&str, &str)]) -> TestResponse {
    let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let identity =
        serde_json::to_vec(&Identity { user: user.into(), env, trust: None, services: Default::default() })
            .unwrap();
    let request = Request::builder().method(Method::POST).uri(IDENTITY_PATH).header("host", "sandbox");
    world.send_as_owner(request.body(Body::from(identity)).unwrap()).await
}

const PRINT_IDENTITY: &str = "echo $(id -u) $USER $HOME ${COLOR:-none} ${FROM_CONFIG:-none}";

#[tokio::test]
#[ignore = "needs root"]
async fn new_processes_use_the_new_identity() {
    let world = World::new().await;

    set_identity(&world, "root", &[("COLOR", "blue")]).await.expect(200);

    assert_eq!(world.execute(PRINT_IDENTITY).await["result"], "0 root /root blue none\n");
    assert_eq!(world.execute("pwd").await["result"], "/root\n");
    assert_eq!(world.get("/user-home-dir").await.expect(200).json()["dir"], "/root");
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    let result =
        world.post("/process/session/s/exec", json!({ "command": PRINT_IDENTITY })).await.expect(200).json();
    assert!(result["output"].as_str().unwrap().contains("0 root /root blue none"), "{result}");
    // File operations use the new user too. Only root can write to this directory.
    let dir = world.dir.path().join("of-root");
    let path = format!("/files/folder?path={}&mode=755", dir.display());
    world.call(Method::POST, &path, Body::empty(), &[]).await.expect(201);
    assert!(dir.is_dir());
}

#[tokio::test]
#[ignore = "needs root"]
async fn environment_change_keeps_user_variables() {
    let world = World::new().await;
    world.post("/env", json!({ "set": { "MINE": "1" } })).await.expect(200);

    set_identity(&world, USER, &[("COLOR", "blue")]).await.expect(200);

    assert_eq!(world.execute("echo $COLOR $MINE ${FROM_CONFIG:-none}").await["result"], "blue 1 none\n");
    set_identity(&world, USER, &[]).await.expect(200);
    assert_eq!(world.execute("echo ${COLOR:-none} $MINE").await["result"], "none 1\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn running_processes_survive_an_identity_change() {
    let world = World::new().await;
    world.post("/process/session", json!({ "sessionId": "before" })).await.expect(201);
    let started = world.execute("sleep 300 >/dev/null 2>&1 & echo $!").await;
    let pid = started["result"].as_str().unwrap().trim().to_owned();

    set_identity(&world, "root", &[]).await.expect(200);

    world.get("/process/session/before").await.expect(200);
    let running = format!("stat -c %u /proc/{pid}");
    assert_eq!(world.execute(&running).await["result"], format!("{UID}\n"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn open_connection_sees_the_new_identity() {
    let world = World::new().await;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(world.connect().await))
            .await
            .unwrap();
    tokio::spawn(connection);

    set_identity(&world, USER, &[("COLOR", "blue")]).await.expect(200);

    let request = Request::post("/process/execute").header("host", "sandbox");
    let body = Body::from(json!({ "command": "echo $COLOR" }).to_string());
    let response = sender.send_request(request.body(body).unwrap()).await.unwrap();
    let bytes = axum::body::to_bytes(Body::new(response.into_body()), usize::MAX).await.unwrap();
    assert!(String::from_utf8_lossy(&bytes).contains("blue"), "{bytes:?}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn repeating_an_identity_is_a_no_op() {
    let world = World::new().await;
    set_identity(&world, USER, &[("COLOR", "blue")]).await.expect(200);
    world.post("/env", json!({ "set": { "COLOR": "red" } })).await.expect(200);

    set_identity(&world, USER, &[("COLOR", "blue")]).await.expect(200);

    assert_eq!(world.execute("echo $COLOR").await["result"], "red\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn unknown_user_is_rejected() {
    let world = World::new().await;

    let response = set_identity(&world, "ghost", &[("COLOR", "blue")]).await.expect(422);

    assert!(response.text().contains("no user \"ghost\""), "{}", response.text());
    let output = world.execute(PRINT_IDENTITY).await["result"].as_str().unwrap().to_owned();
    assert!(output.contains(USER) && output.ends_with("none yes\n"), "{output}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn secret_rotation_revokes_the_old_secret() {
    let mut world = World::new().await;
    let (old, new) = (world.secret().to_owned(), "5e".repeat(32));
    let renew = async |world: &World, secret: &str| {
        let request = Request::post(SECRET_PATH).header("host", "sandbox");
        let body = Body::from(json!({ "secret": secret }).to_string());
        world.send_as_owner(request.body(body).unwrap()).await
    };

    renew(&world, "short").await.expect(422);
    world.get("/version").await.expect(200);
    renew(&world, &new).await.expect(200);

    let mut closed = Vec::new();
    let _ = world.connect().await.read_to_end(&mut closed).await;
    assert!(closed.is_empty(), "the old secret gets no response");
    world.set_secret(&new);
    world.get("/version").await.expect(200);
    // A retry after a lost response succeeds.
    renew(&world, &new).await.expect(200);
    world.post(SECRET_PATH, json!({ "secret": old })).await.expect_error(404, "NOT_FOUND");
}

#[tokio::test]
#[ignore = "needs root"]
async fn owner_and_client_routes_are_separate() {
    let world = World::new().await;

    world.post(IDENTITY_PATH, json!({ "user": "root", "env": {} })).await.expect_error(404, "NOT_FOUND");
    let version = Request::get("/version").header("host", "sandbox").body(Body::empty()).unwrap();
    world.send_as_owner(version).await.expect(404);
    let garbage = Request::post(IDENTITY_PATH).header("host", "sandbox").body(Body::from("{")).unwrap();
    world.send_as_owner(garbage).await.expect(400);

    assert_eq!(world.execute("echo $FROM_CONFIG").await["result"], "yes\n");
}
