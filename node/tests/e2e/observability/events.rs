//! Tests that API v1 event subscribers receive events from every region.

use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;

use crate::TestCase;
use crate::harness::world::{EU, US, World};

pub const TESTS: &[TestCase] =
    &[("events_cover_all_regions_but_only_the_callers_organization", cross_region)];

/// A remote region only starts sending events once it is subscribed to, so the first sandbox may be missed.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
const QUIET_PERIOD: Duration = Duration::from_secs(2);

fn cross_region(world: &World) {
    let base = world.cluster.api(US).replacen("http", "ws", 1);
    let url = format!("{base}/socket.io/?EIO=4&transport=websocket");
    let (mut socket, _) =
        world.block_on(tokio_tungstenite::connect_async(url)).expect("connect to the event socket");
    let connect = format!("40{}", json!({ "token": world.cluster.ready.api_key }));
    world.block_on(socket.send(Message::text(connect))).expect("send the connect packet");
    let mut wait_for_event = |limit: Duration, predicate: &dyn Fn(&Value) -> bool| -> Option<Value> {
        world.block_on(async {
            timeout(limit, async {
                loop {
                    let message =
                        socket.next().await.expect("the socket stays open").expect("read a message");
                    let Message::Text(text) = message else { continue };
                    if text.as_str() == "2" {
                        socket.send(Message::text("3")).await.expect("send a pong");
                    }
                    let event =
                        text.strip_prefix("42").and_then(|event| serde_json::from_str::<Value>(event).ok());
                    if let Some(event) = event.filter(|event| predicate(event)) {
                        return event;
                    }
                }
            })
            .await
            .ok()
        })
    };

    // Create sandboxes until an event shows that the remote subscription is active.
    let mut received = None;
    for _ in 0..10 {
        let sandbox = world.create(EU[0]);
        let is_for_sandbox =
            |event: &Value| event[1]["id"] == sandbox.id || event[1]["sandbox"]["id"] == sandbox.id;
        received = wait_for_event(EVENT_TIMEOUT / 10, &is_for_sandbox);
        if received.is_some() {
            break;
        }
    }
    assert!(received.is_some(), "no events arrived from the other region");

    let sandbox = world.create(EU[1]);
    let id = sandbox.id.clone();
    drop(sandbox);
    let destroyed = |event: &Value| {
        let state = event[1]["newState"].as_str().unwrap_or_default();
        event[0] == "sandbox.state.updated" && event[1]["sandbox"]["id"] == id && state.starts_with("destroy")
    };
    let destroyed = wait_for_event(EVENT_TIMEOUT, &destroyed).expect("a destroy event arrives");
    assert_eq!(destroyed[1]["sandbox"]["target"], "eu", "{destroyed}");
    assert_eq!(destroyed[1]["sandbox"]["lastTermination"]["reason"], "deleted", "{destroyed}");

    let tenant = crate::auth::organizations::Tenant::new(world, "unheard");
    let create = format!("{}/sandbox", world.cluster.api(EU[2]));
    let other = tenant.send(reqwest::Method::POST, create, Some(json!({}))).expect(200).json();
    let is_for_other = |event: &Value| event.to_string().contains(other["id"].as_str().expect("an id"));
    assert_eq!(wait_for_event(QUIET_PERIOD, &is_for_other), None);
}
