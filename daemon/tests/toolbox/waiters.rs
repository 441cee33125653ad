//! Tests which clients keep a sandbox from being idle.

use futures_util::SinkExt;
use serde_json::json;
use tokio_tungstenite::tungstenite::Message;

use crate::channels::{Channel, exec};
use crate::world::{World, eventually};

async fn expect_waiters(world: &World, count: u64) {
    // The request for the count is itself a waiter.
    let matches = async || world.get("/waiters").await.expect(200).json() == count + 1;
    eventually(&format!("{count} clients are waiting"), matches).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn streaming_clients_wait_until_they_disconnect() {
    let world = World::new().await;
    world.post("/process/session", json!({ "sessionId": "s" })).await.expect(201);
    let background = json!({ "command": "sleep 300", "runAsync": true });
    let command = world.post("/process/session/s/exec", background).await.expect(202).json();
    let _terminal = world.websocket("/process/pty/create-connect?id=idle", "").await;
    expect_waiters(&world, 0).await;

    let logs = format!("/process/session/s/command/{}/logs?follow=true", command["cmdId"].as_str().unwrap());
    let follower = world.websocket(&logs, "").await;
    let ssh = Channel::opened(&world, &exec("sleep 300")).await;
    let (mut interpreter, _) = world.websocket("/process/interpreter/execute", "").await;
    let code = json!({ "code": "import time; time.sleep(300)" });
    interpreter.send(Message::text(code.to_string())).await.unwrap();
    expect_waiters(&world, 3).await;

    drop((follower, ssh, interpreter));
    expect_waiters(&world, 0).await;
}
