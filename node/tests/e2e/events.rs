//! Tests that API v1 event subscribers receive events from every region.

use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;

use crate::Rule;
use crate::world::{EU, US, World};

pub const RULES: &[Rule] =
    &[("events_cover_all_regions_but_only_the_callers_organization", afar)];

/// A remote region only starts sending events once it is subscribed to, so the first sandbox may be missed.
const HEARD_WITHIN: Duration = Duration::from_secs(30);
const SILENCE: Duration = Duration::from_secs(2);

fn afar(world: &World) {
    let base = world.cluster.api(US).replacen("http", "ws", 1);
    let url = format!("{base}/socket.io/?EIO=4&transport=websocket");
    let (mut socket, _) = world.block_on(tokio_tungstenite::connect_async(url)).expect("connect to the event socket");
    let connect = format!("40{}", json!({ "token": world.cluster.ready.api_key }));
    world.block_on(socket.send(Message::text(connect))).expect("send the connect packet");
    let mut hear = |within: Duration, wanted: &dyn Fn(&Value) -> bool| -> Option<Value> {
        world.block_on(async {
            timeout(within, async {
                loop {
                    let message = socket.next().await.expect("the socket stays open").expect("read a message");
                    let Message::Text(text) = message else { continue };
                    if text.as_str() == "2" {
                        socket.send(Message::text("3")).await.expect("send a pong");
                    }
                    let event =
                        text.strip_prefix("42").and_then(|event| serde_json::from_str::<Value>(event).ok());
                    if let Some(event) = event.filter(|event| wanted(event)) {
                        return event;
                    }
                }
            })
            .await
            .ok()
        })
    };

    // Create sandboxes until an event shows that the remote subscription is active.
    let mut heard = None;
    for _ in 0..10 {
        let made = world.create(EU[0]);
        let of_it = |event: &Value| event[1]["id"] == made.id || event[1]["sandbox"]["id"] == made.id;
        heard = hear(HEARD_WITHIN / 10, &of_it);
        if heard.is_some() {
            break;
        }
    }
    assert!(heard.is_some(), "no events arrived from the other region");

    let made = world.create(EU[1]);
    let id = made.id.clone();
    drop(made);
    let ended = |event: &Value| {
        let state = event[1]["newState"].as_str().unwrap_or_default();
        event[0] == "sandbox.state.updated" && event[1]["sandbox"]["id"] == id && state.starts_with("destroy")
    };
    let ended = hear(HEARD_WITHIN, &ended).expect("a destroy event arrives");
    assert_eq!(ended[1]["sandbox"]["target"], "eu", "{ended}");

    let tenant = crate::organizations::Tenant::new(world, "unheard");
    let create = format!("{}/sandbox", world.cluster.api(EU[2]));
    let other = tenant.send(reqwest::Method::POST, create, Some(json!({}))).expect(200).json();
    let of_other = |event: &Value| event.to_string().contains(other["id"].as_str().expect("an id"));
    assert_eq!(hear(SILENCE, &of_other), None);
}
