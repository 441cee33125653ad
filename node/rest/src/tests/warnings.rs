//! Tests of requests that are probably mistakes.

use super::*;

fn warnings(response: &TestResponse) -> Vec<String> {
    let values = response.headers.get_all("warning");
    values.iter().flat_map(|value| atoll_api::warning::decode(value.to_str().unwrap())).collect()
}

/// Every route that takes labels, with its other required fields.
fn labelled_requests(labels: &Value) -> Vec<(&'static str, &'static str, Value)> {
    let mut requests = vec![
        ("POST", "/api/sandbox", json!({})),
        ("PUT", "/api/sandbox/box/labels", json!({})),
        ("POST", "/api/sandbox/box/forks", json!({ "count": 2 })),
        ("POST", "/api/volumes", json!({ "name": "data" })),
        ("POST", "/api/v2/sandboxes", json!({})),
        ("POST", "/api/v2/sandboxes/from-snapshot", json!({ "snapshot": "captured" })),
        ("PUT", "/api/v2/sandboxes/box/labels", json!({})),
    ];
    for (_, _, body) in &mut requests {
        body["labels"] = labels.clone();
    }
    requests
}

#[tokio::test]
async fn near_miss_of_a_security_label_is_rejected() {
    let api = TestApi::new();
    for (method, path, body) in labelled_requests(&json!({ "atoll/isolaton": "gvisor" })) {
        let response = api.request(method, path, body).await;

        assert!(assert_error(&response, 400, "BAD_REQUEST").contains("atoll/isolation?"), "{path}");
        assert!(api.control.calls.lock().iter().all(|(_, op)| op.name().starts_with("Get")), "{path}");
    }
}

#[tokio::test]
async fn unknown_label_causes_a_warning() {
    let api = TestApi::new();
    for (method, path, body) in labelled_requests(&json!({ "atoll/copie": "2", "team": "web" })) {
        let response = api.request(method, path, body).await;

        assert!(response.status < 300, "{path}: {}", response.body);
        assert_eq!(warnings(&response), ["the label atoll/copie has no effect; did you mean atoll/copies?"]);
    }
}

#[tokio::test]
async fn stored_near_miss_can_be_written_back_unchanged() {
    let api = TestApi::new().with_script(|op| {
        let mut response = healthy(op)?;
        if let OpResponse::Sandbox(view) = &mut response {
            view.record.labels.insert("Atoll/isolation".into(), "none".into());
        }
        Ok(response)
    });
    for path in ["/api/sandbox/box/labels", "/api/v2/sandboxes/box/labels"] {
        let body = |value: &str| json!({ "labels": { "Atoll/isolation": value, "team": "web" } });

        let unchanged = api.request("PUT", path, body("none")).await;

        assert_eq!((unchanged.status, warnings(&unchanged).len()), (200, 1), "{}", unchanged.body);
        assert_error(&api.request("PUT", path, body("gvisor")).await, 400, "BAD_REQUEST");
    }
}

#[tokio::test]
async fn memory_beyond_the_largest_node_causes_a_warning() {
    for (gib, is_too_large) in [(24, false), (25, true)] {
        let api = TestApi::new().with_script(move |op| {
            let mut response = healthy(op)?;
            match &mut response {
                OpResponse::Sandbox(view) => view.record.spec.resources.memory_gib = gib,
                OpResponse::Snapshot(named) => named.1.default_resources.memory_gib = gib,
                OpResponse::WarmPool(pool) => pool.resources.memory_gib = gib,
                _ => {}
            }
            Ok(response)
        });
        for (path, body, sets_memory) in [
            ("/api/sandbox", json!({ "memory": gib }), true),
            ("/api/v2/sandboxes", json!({ "memory_mib": gib * 1024 }), true),
            ("/api/sandbox/box/resize", json!({ "memory": gib }), true),
            ("/api/sandbox/box/fork", json!({}), true),
            ("/api/sandbox/box/snapshot", json!({ "name": "large" }), true),
            ("/api/snapshots", json!({ "name": "large", "imageName": "alpine:3", "memory": gib }), true),
            ("/api/warm-pools", json!({ "snapshot": "large", "pool": 1 }), true),
            ("/api/sandbox/box/resize", json!({ "cpu": 2 }), false),
            ("/api/sandbox/box/stop", json!({}), false),
        ] {
            let response = api.request("POST", path, body).await;

            assert!(response.status < 300, "{path}: {}", response.body);
            let found = warnings(&response);
            assert_eq!(found.len(), usize::from(is_too_large && sets_memory), "{path}: {found:?}");
            assert!(found.iter().all(|text| text.starts_with("25 GiB") && text.contains("(24.0 GiB)")));
        }
    }
}

#[tokio::test]
async fn volume_without_locks_causes_a_warning() {
    let api = TestApi::new().with_script(|op| {
        let mut response = healthy(op)?;
        if let OpResponse::Sandbox(view) = &mut response {
            view.volumes_without_locks = vec!["data".into(), "cache".into()];
        }
        Ok(response)
    });
    for path in ["/api/sandbox", "/api/v2/sandboxes", "/api/sandbox/box/fork"] {
        let found = warnings(&api.request("POST", path, json!({})).await);

        assert_eq!(found.len(), 1, "{path}: {found:?}");
        assert!(found[0].starts_with("file locks do not hold") && found[0].ends_with(": data, cache"));
    }
}

#[tokio::test]
async fn unsupported_restriction_is_rejected() {
    let api = TestApi::new();
    let proxy = json!({ "url": "http://proxy.example:3128", "transparent_tcp": true });
    for (path, body) in [
        ("/api/v2/sandboxes", json!({ "network_policy": { "outbound_proxy": proxy } })),
        ("/api/v2/sandboxes", json!({ "network_policy": { "outbound_proxy": { "identity": true } } })),
        ("/api/v2/auth/token", json!({ "audience": "daytona:analytics" })),
        ("/api/v2/auth/token", json!({ "resource": "box" })),
        ("/api/v2/auth/token", json!({ "scope": "read" })),
    ] {
        assert_error(&api.request("POST", path, body).await, 400, "NOT_SUPPORTED");
    }
}

#[tokio::test]
async fn restriction_that_would_be_ignored_is_rejected() {
    let api = TestApi::new();
    let mount = json!([{ "volumeId": "data", "mountPath": "/data", "read_only": true }]);
    for (path, body, field) in [
        ("/api/sandbox", json!({ "network_block_all": true }), "network_block_all"),
        ("/api/sandbox", json!({ "sandboxClass": "linux-vm" }), "sandboxClass"),
        ("/api/sandbox", json!({ "volumes": mount }), "read_only"),
        ("/api/sandbox/box/fork", json!({ "networkBlockAll": true }), "networkBlockAll"),
        ("/api/sandbox/box/ssh-access?expires_in_minutes=1", json!({}), "expires_in_minutes"),
        ("/api/api-keys", json!({ "name": "ci", "expires_at": "2030-01-01T00:00:00Z" }), "expires_at"),
        ("/api/secret", json!({ "name": "a", "value": "b", "allowedHosts": ["a.example"] }), "allowedHosts"),
        ("/api/v2/sandboxes", json!({ "networkPolicy": { "block_all": true } }), "networkPolicy"),
        ("/api/v2/sandboxes", json!({ "network_policy": { "blockAll": true } }), "blockAll"),
        (
            "/api/v2/sandboxes/from-snapshot",
            json!({ "snapshot": "a", "network_policy": {} }),
            "network_policy",
        ),
        ("/api/v2/sandboxes/box/access-token", json!({ "ttlSeconds": 1 }), "ttlSeconds"),
    ] {
        let message = assert_error(&api.request("POST", path, body).await, 400, "BAD_REQUEST");

        assert!(message.contains(&format!("{field} would have no effect")), "{path}: {message}");
        assert_eq!(api.last_op(), None, "{path}");
    }
    let body = json!({ "newField": 1, "labels": { "read_only": "x" }, "env": { "HOSTS": "a" } });
    assert_eq!(api.request("POST", "/api/sandbox", body).await.status, 200);
}
