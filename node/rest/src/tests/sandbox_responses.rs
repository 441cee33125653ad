//! The representation of sandboxes in responses.

use atoll_api::ids::SnapshotId;

use super::*;

#[tokio::test]
async fn links_use_the_base_url_of_the_request() {
    let api = TestApi::new();
    let fetch = async |path: &str| {
        let request = with_key("GET", path)
            .header("x-forwarded-proto", "https")
            .header("x-forwarded-host", "atoll.example:8443");
        api.send(request.body(Body::empty()).unwrap()).await.body
    };
    let id = sandbox_id();

    assert_eq!(fetch("/api/sandbox/box").await["toolboxProxyUrl"], "https://atoll.example:8443/toolbox");
    assert_eq!(
        fetch("/api/sandbox/box/ports/3000/preview-url").await["url"],
        format!("https://3000-{id}.preview.localhost:8443")
    );
    assert_eq!(
        fetch("/api/sandbox/box/ports/3000/signed-preview-url").await["url"],
        "https://3000-ssssssssssssssss.preview.localhost:8443"
    );
    let config = fetch("/api/config").await;
    assert_eq!(config["proxyTemplateUrl"], "https://{{PORT}}-{{sandboxId}}.preview.localhost:8443");
    assert_eq!(config["sshGatewayCommand"], "ssh -p 9102 {{TOKEN}}@127.0.0.1");
    let direct = api.request("GET", "/api/sandbox/box", Value::Null).await.body;
    assert_eq!(direct["toolboxProxyUrl"], "http://127.0.0.1:9100/toolbox");
    let ssh = api.request("POST", "/api/sandbox/box/ssh-access", Value::Null).await.body;
    assert_eq!(ssh["sshCommand"], format!("ssh -p 9102 {}@127.0.0.1", "t".repeat(32)));
}

#[tokio::test]
async fn failed_sandbox_reports_error_reason() {
    use atoll_api::termination::{DISK_GONE, MEMORY_LOST};

    for (phase, recoverable, needle, cause) in [
        (Phase::Lost, true, "cannot be reached", Some("node_lost")),
        (Phase::Failed { reason: "it was killed".into() }, true, "killed", None),
        (Phase::Failed { reason: DISK_GONE.into() }, false, "no longer on its node", None),
        (Phase::Failed { reason: MEMORY_LOST.into() }, true, "its memory is lost", Some("memory_lost")),
    ] {
        let api = TestApi::new().with_script(move |_| {
            let mut view = view();
            view.record.phase = phase.clone();
            Ok(OpResponse::Sandbox(Box::new(view)))
        });

        let body = api.request("GET", "/api/sandbox/box", Value::Null).await.body;

        assert_eq!((&body["state"], &body["recoverable"]), (&json!("error"), &json!(recoverable)));
        assert!(body["errorReason"].as_str().unwrap().contains(needle));
        assert_eq!(body["errorCause"].as_str(), cause);
    }
}

#[tokio::test]
async fn sandbox_that_is_about_to_fail_over_is_starting() {
    let api = TestApi::new().with_script(|_| {
        let mut view = SandboxView { is_failing_over: true, ..view() };
        view.record.phase = Phase::Lost;
        Ok(OpResponse::Sandbox(Box::new(view)))
    });

    let body = api.request("GET", "/api/sandbox/box", Value::Null).await.body;

    assert_eq!(body["state"], "starting");
    assert!(body["errorReason"].as_str().unwrap().contains("restarts from its restore point"), "{body}");
}

#[tokio::test]
async fn lost_sandbox_is_booting_only_while_its_region_fails_it_over() {
    for (is_failing_over, status) in [(true, "booting"), (false, "lost")] {
        let api = TestApi::new().with_script(move |_| {
            let mut view = SandboxView { is_failing_over, ..view() };
            view.record.phase = Phase::Lost;
            view.record.storage.last_restore_point = Some(checkpoint());
            Ok(OpResponse::Sandbox(Box::new(view)))
        });

        let body = api.request("GET", &format!("/api/v2/sandboxes/{}", sandbox_id()), Value::Null).await.body;

        assert_eq!(body["status"], status, "{body}");
    }
}

#[tokio::test]
async fn status_filter_finds_lost_sandboxes_only_under_lost() {
    use atoll_ops::public_state::ErrorCase::Lost;

    let api = TestApi::new();
    for (status, cases) in [("booting", vec![]), ("lost", vec![Lost])] {
        api.request("GET", &format!("/api/v2/sandboxes/search?status={status}"), Value::Null).await;

        let Some(Op::Region(RegionOp::List(ListOp::List(regional::List(list))))) = api.last_op() else {
            panic!("{status}: the last operation is not a list");
        };
        assert_eq!(list.states.iter().any(|state| state == "error"), status == "lost", "{status}");
        assert_eq!(list.bounds.error_cases, cases, "{status}");
    }
}

#[tokio::test]
async fn unresponsive_sandbox_stays_started_and_says_what_to_do() {
    let api = TestApi::new().with_script(|_| {
        let mut view = view();
        view.record.unresponsive_at = Some((view.record.placement, view.record.desired_version));
        Ok(OpResponse::Sandbox(Box::new(view)))
    });

    let body = api.request("GET", "/api/sandbox/box", Value::Null).await.body;

    assert_eq!((&body["state"], &body["unresponsive"]), (&json!("started"), &json!(true)));
    assert!(body["errorReason"].as_str().unwrap().contains("restart the sandbox"));
}

#[tokio::test]
async fn sandbox_response_matches_record() {
    let body = TestApi::new().request("GET", "/api/sandbox/box", Value::Null).await.body;

    let expected = json!({
        "id": sandbox_id(), "organizationId": organization_id(), "name": "box", "snapshot": "base", "user": "daytona",
        "env": {"A": "b"}, "labels": {"code-toolbox-language": "python"}, "public": false, "networkBlockAll": false,
        "kvm": false, "target": "eu", "cpu": 1, "gpu": 0, "memory": 2, "disk": 3, "state": "started",
        "desiredState": "started", "backupState": "None", "autoStopInterval": 15, "autoPauseInterval": 0, "autoArchiveInterval": 10080,
        "autoDeleteInterval": -1, "createdAt": "2023-11-14T22:13:20.000Z", "updatedAt": "2023-11-14T22:13:20.001Z",
        "lastActivityAt": "2023-11-14T22:13:20.002Z", "sandboxClass": "container", "runnerId": "0000000000000005",
        "toolboxProxyUrl": "http://127.0.0.1:9100/toolbox", "isolation": "shared-kernel",
    });
    assert_eq!(body, expected);
}

#[tokio::test]
async fn missing_parent_returns_404() {
    let api = TestApi::new().with_script(|_| Ok(OpResponse::Sandboxes(vec![])));

    assert_error(&api.request("GET", "/api/sandbox/box/parent", Value::Null).await, 404, "NOT_FOUND");
    assert_eq!(api.request("GET", "/api/sandbox/box/forks", Value::Null).await.body, json!([]));
}

#[tokio::test]
async fn archive_reports_replica_count() {
    let body = TestApi::new().request("POST", "/api/sandbox/box/archive", Value::Null).await.body;

    assert_eq!((&body["state"], &body["desiredState"]), (&json!("archived"), &json!("archived")));
    assert_eq!((&body["backupState"], &body["backupCopies"]), (&json!("Completed"), &json!(2)));
    assert_eq!(body["backupBytes"], 5);
    assert_eq!(body["backupCreatedAt"], "2023-11-14T22:13:20.007Z");
}

#[test]
fn state_reflects_disk_operations() {
    let state = |change: &dyn Fn(&mut SandboxRecord)| {
        let mut record = view().record;
        change(&mut record);
        public_state(&record, BuildProgress::Waiting)
    };
    let snapshot = || CapturePurpose::Snapshot {
        id: SnapshotId(uuid::Uuid::nil()),
        name: "s".into(),
        memory: Default::default(),
    };
    let snapshotting = |record: &mut SandboxRecord| drop(record.storage.captures.insert(1, snapshot()));

    assert_eq!(state(&snapshotting), SandboxState::Snapshotting);
    let stopping = |record: &mut SandboxRecord| {
        snapshotting(record);
        (record.desired, record.phase) = (Desired::Stopped, Phase::Stopping);
    };
    assert_eq!(state(&stopping), SandboxState::Stopping, "a requested transition takes precedence");
    let fork =
        |record: &mut SandboxRecord| (record.storage.disk, record.phase) = (Disk::Awaited, Phase::Pending);
    assert_eq!(state(&fork), SandboxState::Forking);
    let restored = |record: &mut SandboxRecord| {
        record.phase = Phase::Starting;
        (record.desired_version, record.storage.restored_version) = (5, Some(5));
    };
    assert_eq!(state(&restored), SandboxState::Restoring);
    let restarted = |record: &mut SandboxRecord| {
        restored(record);
        record.desired_version = 7;
    };
    assert_eq!(state(&restarted), SandboxState::Starting);
}

#[test]
fn only_first_start_is_reported_as_creating() {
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
async fn a_list_that_lacks_a_region_fails_unless_it_may_be_partial() {
    let api = TestApi::new();
    *api.control.script.lock() = Box::new(|op| {
        let mut response = super::fakes::healthy(op)?;
        let regions = vec!["us".parse().unwrap(), "ap".parse().unwrap()];
        match &mut response {
            atoll_ops::OpResponse::Page(page) => page.unreachable_regions = regions,
            atoll_ops::OpResponse::VolumeList(list) => list.unreachable_regions = regions,
            _ => {}
        }
        Ok(response)
    });
    let v2 = ["v2/volumes", "v2/volumes/search", "v2/sandboxes", "v2/sandboxes/search"];
    for path in ["sandbox", "sandbox/paginated", "volumes"].into_iter().chain(v2) {
        let failed = api.request("GET", &format!("/api/{path}"), Value::Null).await;
        assert_eq!(failed.status, 503, "{path}");
        assert!(failed.body.to_string().contains("region us is unreachable"), "{path}");
        let partial = api.request("GET", &format!("/api/{path}?partial=true"), Value::Null).await;
        assert_eq!(partial.headers["x-atoll-unreachable-regions"], "us,ap", "{path}");
    }
}

#[tokio::test]
async fn list_omits_variables() {
    let response = TestApi::new().request("GET", "/api/sandbox", Value::Null).await;

    assert_eq!(response.body["nextCursor"], Value::Null);
    assert!(response.body["items"][0].get("env").is_none());
}

#[tokio::test]
async fn state_reflects_build_progress() {
    let failed = || Phase::Failed { reason: "line 3".into() };
    for (phase, progress, state, reason) in [
        (Phase::Pending, BuildProgress::Waiting, "pending_build", Value::Null),
        (Phase::Pending, BuildProgress::Building, "building_snapshot", Value::Null),
        (failed(), BuildProgress::Building, "build_failed", json!("line 3")),
    ] {
        let view = unbuilt(phase, progress);
        let api = TestApi::new().with_script(move |_| Ok(OpResponse::Sandbox(Box::new(view.clone()))));

        let body = api.request("GET", &format!("/api/sandbox/{NAME}"), Value::Null).await.body;

        assert_eq!((&body["state"], &body["errorReason"]), (&json!(state), &reason), "{body}");
        assert_eq!(body["buildInfo"]["dockerfileContent"], "FROM alpine:3");
        assert_eq!(body.get("snapshot"), None, "internal build names must be hidden");
        Reference::load().check("Sandbox", &body, state);
    }
}
