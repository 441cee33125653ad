//! Snapshots, registries and warm pools.

use super::*;

#[tokio::test]
async fn warm_pool_list_reports_size_and_unreachable_regions() {
    let response = TestApi::new().request("GET", "/api/warm-pools", Value::Null).await;

    assert_eq!(response.headers["x-atoll-unreachable-regions"], "us");
    let expected = json!([{
        "id": pool_id(), "organizationId": organization_id(), "snapshot": "base", "target": "eu", "pool": 2, "currentSize": 1,
        "cpu": 1, "mem": 2, "disk": 3, "osUser": "daytona", "env": {}, "errorReason": "no room",
        "createdAt": "2023-11-14T22:13:20.000Z", "updatedAt": "2023-11-14T22:13:20.001Z",
    }]);
    assert_eq!(response.body, expected);
}

#[tokio::test]
async fn invalid_warm_pool_error_names_the_field() {
    let api = TestApi::new();
    for (body, needle) in [
        (json!({"snapshot": "base", "pool": 0}), "pool"),
        (json!({"snapshot": "base", "pool": 101}), "pool"),
        (json!({"snapshot": "base", "pool": 1.5}), "pool"),
        (json!({"snapshot": "base", "pool": -1}), "pool"),
        (json!({"snapshot": "base", "pool": "many"}), "pool"),
        (json!({"snapshot": "base"}), "pool"),
        (json!({"pool": 1}), "snapshot"),
        (json!({"snapshot": "", "pool": 1}), "snapshot"),
        (json!({"snapshot": "base", "pool": 1, "target": "EU"}), "target"),
    ] {
        let response = api.request("POST", "/api/warm-pools", body.clone()).await;
        let message = assert_error(&response, 400, "BAD_REQUEST");
        assert!(message.contains(needle), "{body}: {message}");
    }
    let path = format!("/api/warm-pools/{}", pool_id());
    for body in [json!({"pool": -1}), json!({"pool": 101}), json!({})] {
        assert_error(&api.request("PATCH", &path, body).await, 400, "BAD_REQUEST");
    }
    for method in ["PATCH", "DELETE"] {
        assert_error(
            &api.request(method, "/api/warm-pools/nonsense", json!({"pool": 1})).await,
            404,
            "NOT_FOUND",
        );
    }
    assert_eq!(api.last_op(), None);
}

#[tokio::test]
async fn snapshots_are_paginated() {
    let api = TestApi::new();
    let page = async |query: &str| {
        let body = api.request("GET", &format!("/api/snapshots?{query}"), Value::Null).await.body;
        let names: Vec<String> = body["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item["name"].as_str().unwrap().to_owned())
            .collect();
        (names.join(" "), body["total"].as_u64().unwrap(), body["totalPages"].as_u64().unwrap())
    };

    assert_eq!(page("sort=name&order=asc&limit=2").await, ("Alpine base".into(), 3, 2));
    assert_eq!(page("sort=name&order=asc&limit=2&page=2").await, ("debian".into(), 3, 2));
    assert_eq!(page("sort=name").await, ("debian base Alpine".into(), 3, 1));
    // The default order is by last use, then by creation time, newest first.
    assert_eq!(page("").await, ("debian base Alpine".into(), 3, 1));
    assert_eq!(page("sourceSandboxId=x").await, ("".into(), 0, 0));
    assert_eq!(page("page=1000000&limit=200").await, ("".into(), 3, 1));
    assert_eq!(page("name=BASE").await, ("base".into(), 1, 1));
    assert_eq!(page("name=none").await, ("".into(), 0, 0));
}

#[tokio::test]
async fn snapshot_response_matches_record() {
    let api = TestApi::new();
    let body = api.request("POST", "/api/snapshots/mine/activate", Value::Null).await.body;

    let (at, changed) = ("2023-11-14T22:13:20.000Z", "2023-11-14T22:13:20.001Z");
    let expected = json!({
        "id": uuid::Uuid::from_u128(7), "organizationId": organization_id(), "general": false, "name": "mine",
        "state": "active", "size": 0.75, "entrypoint": null, "cpu": 1, "gpu": 0, "mem": 1, "disk": 3,
        "errorReason": null, "createdAt": at, "updatedAt": changed, "lastUsedAt": "2023-11-14T22:13:20.003Z",
        "buildInfo": {"dockerfileContent": "FROM alpine:3\n", "contextHashes": ["abc"], "createdAt": at,
            "updatedAt": changed, "snapshotRef": "atoll/base:1"},
        "regionIds": ["eu"], "initialRunnerId": "0000000000000005", "ref": "atoll/base:1", "sourceSandboxId": null,
        "sandboxClass": "container",
    });
    assert_eq!(body, expected);
    let failed = TestApi::new().with_script(|_| {
        let state = SnapshotRecordState::Error { reason: "no such host".into() };
        Ok(OpResponse::Snapshot(Box::new(("mine".into(), SnapshotRecord { state, ..own_snapshot().1 }))))
    });
    let body = failed.request("GET", "/api/snapshots/mine", Value::Null).await.body;
    assert_eq!((&body["state"], &body["errorReason"]), (&json!("error"), &json!("no such host")));
}

#[tokio::test]
async fn build_log_can_be_read_or_followed() {
    let build = || OpResponse::Sandbox(Box::new(unbuilt(Phase::Pending, BuildProgress::Building)));
    let api = TestApi::new().with_script(move |op| match op {
        Op::Region(RegionOp::Sandbox(SandboxOp::Get(_))) => Ok(build()),
        op => healthy(op),
    });
    let url = api.request("GET", &format!("/api/sandbox/{NAME}/build-logs-url"), Value::Null).await.body;
    assert_eq!(url, json!({"url": format!("http://127.0.0.1:9100/api/sandbox/{}/build-logs", sandbox_id())}));
    let read = async |path: &str| {
        let request = with_key("GET", path).body(Body::empty()).unwrap();
        let response = api.router.clone().oneshot(request).await.unwrap();
        assert_eq!(response.headers()["content-type"], "text/plain; charset=utf-8");
        response.into_body().into_data_stream()
    };
    let mut now = read(&format!("/api/sandbox/{NAME}/build-logs")).await;
    assert_eq!(now.next().await.unwrap().unwrap(), "@build/abc Now\n");
    assert!(now.next().await.is_none());

    let mut followed = read("/api/snapshots/mine/build-logs?follow=true").await;
    assert_eq!(followed.next().await.unwrap().unwrap(), "mine Follow\n");
    api.shutdown.cancel();
    assert!(followed.next().await.is_none(), "shutdown must close the stream");
}

#[tokio::test]
async fn build_log_is_not_found_without_a_build() {
    let api = TestApi::new();
    for path in [format!("/api/sandbox/{NAME}/build-logs"), "/api/snapshots/base/build-logs-url".to_owned()] {
        let message = assert_error(&api.request("GET", &path, Value::Null).await, 404, "NOT_FOUND");
        assert!(message.contains("Dockerfile"), "{message}");
    }
}

#[tokio::test]
async fn registry_password_is_never_exposed() {
    let api = TestApi::new();
    let params = json!({"name": "hub", "url": "docker.io", "username": "me", "password": "hush"});
    for (method, path, body) in [
        ("POST", "/api/docker-registry".to_owned(), params.clone()),
        ("GET", "/api/docker-registry".to_owned(), Value::Null),
        ("GET", format!("/api/docker-registry/{}", uuid::Uuid::from_u128(8)), Value::Null),
        ("PATCH", format!("/api/docker-registry/{}", uuid::Uuid::from_u128(8)), params),
    ] {
        let response = api.request(method, &path, body).await;
        assert!(response.status < 300, "{path}: {}", response.body);
        let text = response.body.to_string();
        assert!(!text.contains("hush") && !text.to_lowercase().contains("password"), "{text}");
    }
    assert!(
        !format!("{:?}", api.control.calls.lock()).contains("hush"),
        "debug output must not contain the password"
    );
}

#[tokio::test]
async fn secrets_are_paginated_without_values() {
    let api = TestApi::new();
    let names = |page: &Value| -> Vec<String> {
        page["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item["name"].as_str().unwrap().to_owned())
            .collect()
    };

    let first = api.request("GET", "/api/secret/paginated?limit=2", Value::Null).await.body;
    let cursor = first["nextCursor"].as_str().unwrap();
    let next =
        api.request("GET", &format!("/api/secret/paginated?limit=2&cursor={cursor}"), Value::Null).await.body;

    assert_eq!((names(&first), names(&next)), (vec!["key-3".into(), "key-2".into()], vec!["key-1".into()]));
    assert_eq!((&first["total"], &next["nextCursor"]), (&json!(3), &Value::Null));
    assert!(!first.to_string().contains("sealed"), "{first}");
    api.request("POST", "/api/secret", json!({"name": "a", "value": "hush"})).await;
    assert!(!format!("{:?}", api.control.calls.lock()).contains("hush"));
    for (query, needle) in
        [("cursor=x", "cursor must be"), ("sort=x", "sort must be"), ("order=x", "order must be")]
    {
        let response = api.request("GET", &format!("/api/secret/paginated?{query}"), Value::Null).await;
        assert_eq!(response.status, 400);
        assert!(response.body["message"].as_str().unwrap().contains(needle), "{}", response.body);
    }
}

#[tokio::test]
async fn push_access_returns_https_url_of_existing_bucket() {
    let api = TestApi::new();

    let access = api.request("GET", "/api/object-storage/push-access", Value::Null).await.body;

    assert_eq!(access["storageUrl"], "https://127.0.0.1:9101");
    assert_eq!(access["organizationId"], organization_id().to_string());
    let path = format!("/{}/{}/x", access["bucket"].as_str().unwrap(), organization_id());
    let unsigned = Request::get(path).body(Body::empty()).unwrap();
    let response = api.router.clone().oneshot(unsigned).await.unwrap();
    assert_eq!(
        (response.status().as_u16(), &response.headers()["content-type"]),
        (403, &"application/xml".parse().unwrap())
    );
}
