//! The representation of sandboxes in responses.

use super::*;

#[tokio::test]
async fn links_use_the_base_url_of_the_request() {
    let world = World::new();
    let ask = async |path: &str| {
        let request = with_key("GET", path)
            .header("x-forwarded-proto", "https")
            .header("x-forwarded-host", "atoll.example:8443");
        world.send(request.body(Body::empty()).unwrap()).await.body
    };
    let id = sandbox_id();

    assert_eq!(ask("/api/sandbox/box").await["toolboxProxyUrl"], "https://atoll.example:8443/toolbox");
    assert_eq!(
        ask("/api/sandbox/box/ports/3000/preview-url").await["url"],
        format!("https://3000-{id}.preview.localhost:8443")
    );
    assert_eq!(
        ask("/api/sandbox/box/ports/3000/signed-preview-url").await["url"],
        "https://3000-ssssssssssssssss.preview.localhost:8443"
    );
    let config = ask("/api/config").await;
    assert_eq!(config["proxyTemplateUrl"], "https://{{PORT}}-{{sandboxId}}.preview.localhost:8443");
    assert_eq!(config["sshGatewayCommand"], "ssh -p 9102 {{TOKEN}}@127.0.0.1");
    let straight = world.ask("GET", "/api/sandbox/box", Value::Null).await.body;
    assert_eq!(straight["toolboxProxyUrl"], "http://127.0.0.1:9100/toolbox");
    let ssh = world.ask("POST", "/api/sandbox/box/ssh-access", Value::Null).await.body;
    assert_eq!(ssh["sshCommand"], format!("ssh -p 9102 {}@127.0.0.1", "t".repeat(32)));
}

#[tokio::test]
async fn a_sandbox_says_why_it_is_in_error() {
    for (phase, recoverable, word) in [
        (Phase::Lost, true, "cannot be reached"),
        (Phase::Failed { reason: "it was killed".into() }, true, "killed"),
        (Phase::Failed { reason: atoll_reconciler::DISK_GONE.into() }, false, "no longer on its node"),
    ] {
        let world = World::new().answering(move |_| {
            let mut view = view();
            view.record.phase = phase.clone();
            Ok(OpResponse::Sandbox(Box::new(view)))
        });

        let body = world.ask("GET", "/api/sandbox/box", Value::Null).await.body;

        assert_eq!((&body["state"], &body["recoverable"]), (&json!("error"), &json!(recoverable)));
        assert!(body["errorReason"].as_str().unwrap().contains(word));
    }
}

#[tokio::test]
async fn a_sandbox_is_shown_as_it_is() {
    let body = World::new().ask("GET", "/api/sandbox/box", Value::Null).await.body;

    let expected = json!({
        "id": sandbox_id(), "organizationId": organization_id(), "name": "box", "snapshot": "base", "user": "daytona",
        "env": {"A": "b"}, "labels": {"code-toolbox-language": "python"}, "public": false, "networkBlockAll": false,
        "kvm": false, "target": "eu", "cpu": 1, "gpu": 0, "memory": 2, "disk": 3, "state": "started",
        "desiredState": "started", "backupState": "None", "autoStopInterval": 15, "autoPauseInterval": 0, "autoArchiveInterval": 10080,
        "autoDeleteInterval": -1, "createdAt": "2023-11-14T22:13:20.000Z", "updatedAt": "2023-11-14T22:13:20.001Z",
        "lastActivityAt": "2023-11-14T22:13:20.002Z", "sandboxClass": "container", "runnerId": "0000000000000005",
        "toolboxProxyUrl": "http://127.0.0.1:9100/toolbox",
    });
    assert_eq!(body, expected);
}

#[tokio::test]
async fn a_sandbox_without_a_parent_has_none_to_show() {
    let world = World::new().answering(|_| Ok(OpResponse::Sandboxes(vec![])));

    refused(&world.ask("GET", "/api/sandbox/box/parent", Value::Null).await, 404, "NOT_FOUND");
    assert_eq!(world.ask("GET", "/api/sandbox/box/forks", Value::Null).await.body, json!([]));
}

#[tokio::test]
async fn an_archive_says_how_many_nodes_hold_it() {
    let body = World::new().ask("POST", "/api/sandbox/box/archive", Value::Null).await.body;

    assert_eq!((&body["state"], &body["desiredState"]), (&json!("archived"), &json!("archived")));
    assert_eq!((&body["backupState"], &body["backupCopies"]), (&json!("Completed"), &json!(2)));
    assert_eq!(body["backupBytes"], 5);
    assert_eq!(body["backupCreatedAt"], "2023-11-14T22:13:20.007Z");
}

#[test]
fn what_happens_to_a_disk_shows_in_the_state() {
    let state = |change: &dyn Fn(&mut SandboxRecord)| {
        let mut record = view().record;
        change(&mut record);
        public_state(&record, BuildProgress::Waiting)
    };
    let snapshot =
        || CapturePurpose::Snapshot { id: uuid::Uuid::nil(), name: "s".into(), memory: Default::default() };
    let asked = |record: &mut SandboxRecord| drop(record.storage.captures.insert(1, snapshot()));

    assert_eq!(state(&asked), SandboxState::Snapshotting);
    let stopping = |record: &mut SandboxRecord| {
        asked(record);
        (record.desired, record.phase) = (Desired::Stopped, Phase::Stopping);
    };
    assert_eq!(state(&stopping), SandboxState::Stopping, "a requested transition takes precedence");
    let fork =
        |record: &mut SandboxRecord| (record.storage.disk, record.phase) = (Disk::Awaited, Phase::Pending);
    assert_eq!(state(&fork), SandboxState::Forking);
    let restored = |record: &mut SandboxRecord| {
        record.phase = Phase::Starting;
        (record.desired_version, record.storage.restored_version) = (5, 5);
    };
    assert_eq!(state(&restored), SandboxState::Restoring);
    let again = |record: &mut SandboxRecord| {
        restored(record);
        record.desired_version = 7;
    };
    assert_eq!(state(&again), SandboxState::Starting);
}

#[test]
fn a_sandbox_is_created_once_and_started_ever_after() {
    let state = |desired_version: u64, generation: u64| {
        let mut record = view().record;
        record.phase = Phase::Starting;
        record.desired_version = desired_version;
        record.placement.generation = Generation(generation);
        public_state(&record, BuildProgress::Waiting)
    };

    assert_eq!(state(1, 1), SandboxState::Creating);
    assert_eq!(state(3, 1), SandboxState::Starting, "stopped and started again");
    assert_eq!(state(1, 2), SandboxState::Starting, "moved to another node");
}

#[tokio::test]
async fn a_list_names_the_regions_that_are_missing_from_it() {
    let answer = World::new().ask("GET", "/api/sandbox", Value::Null).await;

    assert_eq!(answer.headers["x-atoll-unreachable-regions"], "us,ap");
    assert_eq!(answer.body["nextCursor"], Value::Null);
    assert!(answer.body["items"][0].get("env").is_none());
}

#[tokio::test]
async fn a_sandbox_that_waits_for_its_image_says_how_far_that_is() {
    let failed = || Phase::Failed { reason: "line 3".into() };
    for (phase, progress, state, reason) in [
        (Phase::Pending, BuildProgress::Waiting, "pending_build", Value::Null),
        (Phase::Pending, BuildProgress::Building, "building_snapshot", Value::Null),
        (failed(), BuildProgress::Building, "build_failed", json!("line 3")),
    ] {
        let view = unbuilt(phase, progress);
        let world = World::new().answering(move |_| Ok(OpResponse::Sandbox(Box::new(view.clone()))));

        let body = world.ask("GET", &format!("/api/sandbox/{NAME}"), Value::Null).await.body;

        assert_eq!((&body["state"], &body["errorReason"]), (&json!(state), &reason), "{body}");
        assert_eq!(body["buildInfo"]["dockerfileContent"], "FROM alpine:3");
        assert_eq!(body.get("snapshot"), None, "internal build names must be hidden");
        Reference::ours().check("Sandbox", &body, state);
    }
}
