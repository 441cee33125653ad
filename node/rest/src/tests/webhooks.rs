//! Webhook payloads and message listings.

use atoll_api::ids::SnapshotId;
use atoll_consensus::state::region::Failover;
use atoll_ops::webhook_payload::Payload;

use super::*;

fn payload(event: OutboxEvent) -> Option<Value> {
    let message = OutboxMessage { at_ms: NOW_MS, event, deliveries: Default::default() };
    let payload = Payload::from_message(organization_id(), &message)?;
    assert_eq!(payload.body["event"], payload.event_name());
    Some(payload.body)
}

fn sandbox(change: fn(&mut SandboxRecord)) -> SandboxRecord {
    let mut record = view().record;
    change(&mut record);
    record
}

#[test]
fn each_event_is_sent_in_the_documented_shape() {
    let running = || Some(sandbox(|_| {}).stage());
    let stopped = || Some(sandbox(|it| (it.desired, it.phase) = (Desired::Stopped, Phase::Stopped)).stage());
    let sandbox_event = |volume: Option<&str>, before, after| {
        let (sandbox_id, volume) = (sandbox_id(), volume.map(str::to_owned));
        OutboxEvent::Sandbox(SandboxChange {
            termination: None,
            failover: None,
            sandbox_id,
            volume,
            isolation: Default::default(),
            node_isolation: Default::default(),
            created_at_ms: NOW_MS,
            before,
            after,
        })
    };
    let snapshot_event = |before: Option<&str>, after: Option<&str>| {
        OutboxEvent::Snapshot(SnapshotChange {
            snapshot_id: SnapshotId(uuid::Uuid::nil()),
            name: "mine".into(),
            created_at_ms: NOW_MS,
            before: before.map(str::to_owned),
            after: after.map(str::to_owned),
        })
    };
    let bucket_event = |exists| {
        let (bucket_id, name) = (sandbox_id(), "data".to_owned());
        OutboxEvent::Bucket(BucketChange { bucket_id, name, created_at_ms: NOW_MS, exists })
    };
    for (event, model, name) in [
        (sandbox_event(None, None, running()), "SandboxCreatedWebhook", "sandbox.created"),
        (sandbox_event(None, running(), stopped()), "SandboxStateUpdatedWebhook", "sandbox.state.updated"),
        (sandbox_event(None, stopped(), None), "SandboxStateUpdatedWebhook", "sandbox.state.updated"),
        (sandbox_event(Some("volume/data"), None, running()), "VolumeCreatedWebhook", "volume.created"),
        (
            sandbox_event(Some("volume/data"), running(), None),
            "VolumeStateUpdatedWebhook",
            "volume.state.updated",
        ),
        (bucket_event(true), "VolumeCreatedWebhook", "volume.created"),
        (bucket_event(false), "VolumeStateUpdatedWebhook", "volume.state.updated"),
        (snapshot_event(None, Some("pending")), "SnapshotCreatedWebhook", "snapshot.created"),
        (
            snapshot_event(Some("pending"), Some("active")),
            "SnapshotStateUpdatedWebhook",
            "snapshot.state.updated",
        ),
        (snapshot_event(Some("active"), None), "SnapshotRemovedWebhook", "snapshot.removed"),
    ] {
        let body = payload(event).expect(model);
        Reference::load().check(model, &body, model);
        assert_eq!(body["event"], name);
    }
    let destroyed = payload(sandbox_event(None, stopped(), None)).unwrap();
    assert_eq!((&destroyed["oldState"], &destroyed["newState"]), (&json!("stopped"), &json!("destroyed")));
    let volume = payload(sandbox_event(Some("volume/data"), None, running())).unwrap();
    assert_eq!((&volume["name"], &volume["state"]), (&json!("data"), &json!("ready")));
}

#[test]
fn unchanged_public_state_emits_no_event() {
    let pending = sandbox(|record| record.phase = Phase::Pending).stage();
    let starting = sandbox(|record| record.phase = Phase::Starting).stage();
    assert_ne!(pending, starting);
    let change = SandboxChange {
        termination: None,
        failover: None,
        isolation: Default::default(),
        node_isolation: Default::default(),
        sandbox_id: sandbox_id(),
        volume: None,
        created_at_ms: NOW_MS,
        before: Some(pending),
        after: Some(starting),
    };

    assert_eq!(payload(OutboxEvent::Sandbox(change)), None);
}

#[tokio::test]
async fn message_list_includes_attempts() {
    let api = TestApi::new();
    let base = format!("/api/webhooks/organizations/{}", organization_id());

    let listing = api.request("GET", &format!("{base}/messages"), Value::Null).await;

    let message = &listing.body["items"][0];
    assert_eq!((&message["event"], &message["state"]), (&json!("webhook.test"), &json!("failed")));
    assert_eq!(message["id"], format!("msg_c_1_{NOW_MS}"));
    assert_eq!(message["deliveries"][0]["attempts"][0]["statusCode"], 500);
    assert_eq!(
        (&listing.body["dropped"], listing.headers["x-atoll-unreachable-regions"].as_bytes()),
        (&json!(2), &b"us"[..])
    );
    for (path, body, needle) in [
        ("endpoints", json!({}), "url is required"),
        ("endpoints", json!({"url": "https://x", "events": ["sandbox.exploded"]}), "sandbox.exploded"),
        ("endpoints", json!({"url": "https://x", "description": "a".repeat(1_001)}), "description"),
    ] {
        let response = api.request("POST", &format!("{base}/{path}"), body).await;
        assert!(assert_error(&response, 400, "BAD_REQUEST").contains(needle), "{}", response.body);
    }
    assert_error(
        &api.request("POST", &format!("{base}/messages/msg_1/resend"), json!({})).await,
        404,
        "NOT_FOUND",
    );
}

#[test]
fn failover_event_includes_checkpoint() {
    let stage = Some(sandbox(|record| record.phase = Phase::Pending).stage());
    let failover = Failover { at_ms: NOW_MS, checkpoint_image: "image".into(), checkpoint_taken_at_ms: 0 };
    let change = SandboxChange {
        termination: None,
        failover: Some(Box::new(failover)),
        isolation: Default::default(),
        node_isolation: Default::default(),
        sandbox_id: sandbox_id(),
        volume: None,
        created_at_ms: NOW_MS,
        before: stage.clone(),
        after: stage,
    };

    let body = payload(OutboxEvent::Sandbox(change)).unwrap();

    assert_eq!(body["failover"]["checkpoint"], "image");
    assert_eq!(body["failover"]["checkpointCreatedAt"], "1970-01-01T00:00:00.000Z");
}

#[test]
fn sandbox_events_show_the_actual_isolation_level() {
    use atoll_api::isolation::Isolation::{Gvisor, SharedKernel};
    let pending = || Some(sandbox(|record| record.phase = Phase::Pending).stage());
    let running = || Some(sandbox(|_| {}).stage());
    let body = |isolation, node_isolation, before, after| {
        let change = SandboxChange {
            termination: None,
            failover: None,
            isolation,
            node_isolation,
            sandbox_id: sandbox_id(),
            volume: None,
            created_at_ms: NOW_MS,
            before,
            after,
        };
        payload(OutboxEvent::Sandbox(change)).unwrap()
    };

    let created = body(SharedKernel, Gvisor, None, pending());
    assert_eq!((&created["isolation"], &created["sandboxClass"]), (&json!("gvisor"), &json!("container")));
    assert_eq!(body(Gvisor, SharedKernel, pending(), running())["isolation"], "gvisor");
    assert_eq!(body(SharedKernel, SharedKernel, pending(), running())["isolation"], "shared-kernel");
    assert_eq!(body(SharedKernel, SharedKernel, running(), None).get("isolation"), None);
}
