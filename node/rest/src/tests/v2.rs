//! API v2 routes and their responses.

use super::*;

fn assert_has_fields(response: &TestResponse, fields: &str) {
    for field in fields.split(' ') {
        assert!(!response.body[field].is_null(), "{field} is missing: {}", response.body);
    }
}

#[tokio::test]
async fn responses_have_all_required_fields() {
    let sandbox =
        "id name status class region_id cpu cores_max memory_mib disk_mib port_map labels toolbox_proxy_url";
    let image = "id status anonymous class created_at updated_at default deprecated format_outdated format_version origin \
                 platform region_id region_ids retention";
    let volume = "id name type status created_at updated_at";
    let snapshot = "id name status class kind region_id region_ids created_at updated_at";
    for (method, path, body, status, fields) in [
        (
            "POST",
            "sandboxes",
            json!({"image": "base", "wait_seconds": 60}),
            202,
            "id name status toolbox_proxy_url wait_cap_seconds access_token access_token_expires_at",
        ),
        ("GET", "sandboxes", Value::Null, 200, "sandboxes"),
        (
            "GET",
            "sandboxes/search?labels=%7B%22name%22%3A%22box%22%7D&status=running,paused&min_cores=1",
            Value::Null,
            200,
            "sandboxes total total_relation",
        ),
        ("GET", "sandboxes/batch-wait?ids=box&wait=running", Value::Null, 200, "sandboxes"),
        ("GET", "sandboxes/box", Value::Null, 200, sandbox),
        ("GET", "sandboxes/box?wait=running&timeout_ms=9", Value::Null, 200, sandbox),
        ("DELETE", "sandboxes/box", Value::Null, 202, "id status"),
        ("POST", "sandboxes/box/start", Value::Null, 202, "id status"),
        ("POST", "sandboxes/box/stop", Value::Null, 202, "id status"),
        ("POST", "sandboxes/box/pause", Value::Null, 202, "id status"),
        ("POST", "sandboxes/box/resume", Value::Null, 202, "id status"),
        ("POST", "sandboxes/box/restart", Value::Null, 202, "id status"),
        ("POST", "sandboxes/box/fork", json!({"name": "f"}), 202, "id status forked_from toolbox_proxy_url"),
        ("PUT", "sandboxes/box/labels", json!({"labels": {"a": "b"}}), 200, "id labels"),
        ("POST", "sandboxes/box/images", json!({"name": "mine"}), 202, "id status"),
        (
            "PATCH",
            "sandboxes/box/lifecycle-policy",
            json!({"idle_expiry_seconds": 90, "on_idle_timeout": "stop"}),
            200,
            "id lifecycle_policy",
        ),
        ("POST", "sandboxes/box/reset-idle-timer", Value::Null, 200, "id lifecycle_policy"),
        ("GET", "sandboxes/box/network-policy", Value::Null, 200, "desired desired_revision"),
        ("GET", "sandboxes/box/secrets", Value::Null, 200, "secrets desired_revision"),
        (
            "POST",
            "sandboxes/box/access-token",
            json!({}),
            201,
            "access_token token_type expires_at operations",
        ),
        (
            "POST",
            "sandboxes/box/files/sign",
            json!({"method": "GET", "path": "/a b", "expires_at": in_an_hour()}),
            200,
            "signature expires_at method path url",
        ),
        ("POST", "sandboxes/box/signing-key/rotate", Value::Null, 204, ""),
        ("GET", "sandboxes/box/ports", Value::Null, 200, "ports"),
        ("GET", "sandboxes/box/ports/3000", Value::Null, 200, "port public url created_at"),
        ("PUT", "sandboxes/box/ports/3000", json!({"public": true}), 200, "port public url created_at"),
        ("DELETE", "sandboxes/box/ports/3000", Value::Null, 204, ""),
        ("POST", "sandboxes/box/ports/3000/preview-url", Value::Null, 201, "url token"),
        ("POST", "sandboxes/box/ports/3000/signed-preview-urls", json!({}), 201, "url token expires_at"),
        ("POST", "images", json!({"source": {"type": "registry", "ref": "a:1"}}), 202, "id status"),
        ("GET", "images", Value::Null, 200, "images"),
        ("GET", "images/search?anonymous=false", Value::Null, 200, "images total total_relation"),
        ("GET", "images/mine?wait=ready", Value::Null, 200, image),
        ("GET", "images/mine/builds", Value::Null, 200, "image_builds"),
        ("GET", "images/mine/build-logs-url", Value::Null, 200, "url"),
        ("GET", "sandboxes/box/build-logs-url", Value::Null, 200, "url"),
        ("GET", "sandboxes/box/logs", Value::Null, 200, ""),
        ("POST", "sandboxes/box/signed-preview-urls/revoke", Value::Null, 204, ""),
        ("DELETE", "images/mine", Value::Null, 204, ""),
        ("POST", "sandboxes/box/snapshots", json!({"name": "s"}), 202, "id status"),
        (
            "POST",
            "sandboxes/from-snapshot",
            json!({"snapshot": "captured", "labels": {"a": "b"}}),
            202,
            "id name status toolbox_proxy_url access_token",
        ),
        ("GET", "snapshots", Value::Null, 200, "snapshots total total_relation"),
        ("GET", "snapshots/search?name=s", Value::Null, 200, "snapshots total total_relation"),
        ("GET", "snapshots/captured?wait=ready", Value::Null, 200, snapshot),
        ("DELETE", "snapshots/captured", Value::Null, 204, ""),
        ("POST", "events/eu/ticket", Value::Null, 200, "ticket expires_in_ms subprotocol"),
        (
            "POST",
            "build-contexts",
            json!({"bytes": 5, "sha256": "ab".repeat(32)}),
            201,
            "id region_id state bytes sha256 dockerfile parts",
        ),
        ("POST", "volumes", json!({"name": "data"}), 201, volume),
        (
            "POST",
            "volumes",
            json!({"name": "theirs", "type": "bucket", "bucket": {"name": "b", "credentials": {"access_key_secret": "a", "secret_key_secret": "s"}}}),
            201,
            volume,
        ),
        ("GET", "volumes", Value::Null, 200, "volumes"),
        ("GET", "volumes/search?q=d", Value::Null, 200, "volumes total"),
        ("GET", "volumes/data", Value::Null, 200, volume),
        ("DELETE", "volumes/data", Value::Null, 202, "id status"),
        ("GET", "secrets", Value::Null, 200, "secrets"),
        ("GET", "secrets/search", Value::Null, 200, "secrets total"),
        (
            "PUT",
            "secrets/NEW",
            json!({"value": "v", "allowed_domains": ["a.example"]}),
            201,
            "name allowed_domains created_at updated_at",
        ),
        ("GET", "registries", Value::Null, 200, "registries"),
        (
            "PUT",
            "registries/ghcr.io",
            json!({"username": "me", "password": "p"}),
            200,
            "host kind username created_at updated_at",
        ),
        (
            "GET",
            "api-keys/current",
            Value::Null,
            200,
            "id name project_id project_permissions created_at context",
        ),
    ] {
        let response = TestApi::new().request(method, &format!("/api/v2/{path}"), body).await;

        assert_eq!(response.status, status, "{method} {path}: {}", response.body);
        if !fields.is_empty() {
            assert_has_fields(&response, fields);
        }
    }
}

fn in_an_hour() -> Value {
    serde_json::to_value(Timestamp(atoll_common::clock::now_ms() + 3_600_000)).unwrap()
}

#[tokio::test]
async fn idempotency_key_accepts_retry_and_rejects_reuse() {
    use atoll_consensus::state::region::IdempotencyKey;
    let first = Arc::new(Mutex::new(None::<IdempotencyKey>));
    let api = TestApi::new().with_script({
        let first = first.clone();
        move |op| match op {
            Op::Region(RegionOp::Sandbox(SandboxOp::Create(regional::Create(create)))) => {
                let mut view = view();
                view.record.origin.request = Some(*first.lock().get_or_insert(create.request.unwrap()));
                Ok(OpResponse::Sandbox(Box::new(view)))
            }
            other => healthy(other),
        }
    });
    let create = async |body: Value| {
        let request = with_key("POST", "/api/v2/sandboxes").header("idempotency-key", "name:a");
        api.send(
            request.header("content-type", "application/json").body(Body::from(body.to_string())).unwrap(),
        )
        .await
    };

    assert_eq!(create(json!({"name": "a", "cpu": 1, "wait_seconds": 60})).await.status, 202);
    assert_eq!(create(json!({"cpu": 1, "name": "a", "wait_seconds": 5})).await.status, 202);
    assert_error(&create(json!({"name": "a", "cpu": 2})).await, 409, "IDEMPOTENCY_KEY_REUSED");
}

#[tokio::test]
async fn errors_have_expected_codes() {
    let api = TestApi::new();
    let policy = json!({"block_all": true});
    for (method, path, body, status, code) in [
        ("GET", "sandboxes/nobody", Value::Null, 404, "NOT_FOUND"),
        ("GET", "snapshots/mine", Value::Null, 404, "SNAPSHOT_NOT_FOUND"),
        ("DELETE", "snapshots/mine", Value::Null, 404, "SNAPSHOT_NOT_FOUND"),
        ("POST", "sandboxes/from-snapshot", json!({"snapshot": "mine"}), 404, "SNAPSHOT_NOT_FOUND"),
        ("POST", "sandboxes/box/snapshots", json!({}), 400, "BAD_REQUEST"),
        ("POST", "sandboxes/gpu", json!({}), 501, "NOT_IMPLEMENTED"),
        ("POST", "sandboxes/windows", json!({"image": "base"}), 501, "NOT_IMPLEMENTED"),
        (
            "POST",
            "images",
            json!({"source": {"type": "registry", "ref": "a:1"}, "name": "img_a"}),
            400,
            "IMAGE_NAME_RESERVED",
        ),
        ("POST", "volumes", json!({"name": "a", "type": "bucket"}), 400, "UNSUPPORTED_VOLUME_TYPE"),
        ("PUT", "sandboxes/box/network-policy", policy.clone(), 428, "IF_MATCH_REQUIRED"),
        ("PUT", "secrets/NEW", json!({"value": "v", "allowed_domains": []}), 400, "BAD_REQUEST"),
        ("POST", "sandboxes/box/access-token", json!({"operations": ["everything"]}), 400, "BAD_REQUEST"),
        ("POST", "sandboxes/box/access-token", json!({"ttl_seconds": 86401}), 400, "BAD_REQUEST"),
        ("POST", "sandboxes/box/access-token", json!({"operations": ["ssh", "desktop"]}), 400, "BAD_REQUEST"),
        ("GET", "sandboxes/batch-wait?ids=", Value::Null, 400, "BAD_REQUEST"),
        ("GET", "sandboxes/box?wait=happy", Value::Null, 400, "BAD_REQUEST"),
    ] {
        assert_error(&api.request(method, &format!("/api/v2/{path}"), body).await, status, code);
    }
    let request = with_key("PUT", "/api/v2/sandboxes/box/network-policy").header("if-match", "\"0\"");
    let response = api.send(request.body(Body::from(policy.to_string())).unwrap()).await;
    assert_error(&response, 412, "STALE_NETWORK_POLICY_REVISION");
}

#[tokio::test(start_paused = true)]
async fn restart_starts_the_sandbox_only_after_a_successful_stop() {
    for (stop_fails, expected) in [(false, (202, true)), (true, (503, false))] {
        let api = TestApi::new().with_script(move |op| match op {
            Op::Region(RegionOp::Sandbox(SandboxOp::Stop(_))) if stop_fails => {
                Err(OpError::node_lost("during the stop"))
            }
            op => healthy(op),
        });

        let response = api.request("POST", "/api/v2/sandboxes/box/restart", Value::Null).await;
        tokio::time::sleep(Duration::from_secs(60)).await;

        let has_started = matches!(api.last_op(), Some(Op::Region(RegionOp::Sandbox(SandboxOp::Start(_)))));
        assert_eq!((response.status, has_started), expected, "{}", response.body);
    }
}

/// The v1 equivalent is tested in `permissions`.
#[tokio::test]
async fn mutating_routes_require_permission() {
    let api = TestApi::new();
    let document = api.request("GET", "/api/v2/openapi.json", Value::Null).await.body;
    let mut tried = 0;
    // Event tickets only grant reads, so any key can create one.
    let mutating =
        document["paths"].as_object().unwrap().iter().filter(|(path, _)| !path.starts_with("/events"));
    for (path, item) in mutating {
        for method in item.as_object().unwrap().keys().filter(|method| *method != "get") {
            let key = key_with(Permission::ReadVolumes);
            let request = Request::builder()
                .method(method.to_uppercase().as_str())
                .uri(format!("/api/v2{path}").replace(['{', '}'], ""))
                .header("authorization", format!("Bearer {}", key.reveal()));
            assert_error(&api.send(request.body(Body::empty()).unwrap()).await, 403, "FORBIDDEN");
            tried += 1;
        }
    }
    assert!(tried > 25, "{tried}");
}

#[tokio::test]
async fn sandbox_token_allows_only_granted_lifecycle_operations() {
    use atoll_api::sandbox_token::{Claims, Operation, SandboxToken};
    let api = TestApi::new();
    let sandbox = fakes::known_sandbox();
    let token_by = |issuer, operation: Operation, version: u32, expires_at_ms: u64| {
        let claims = Claims {
            sandbox_id: sandbox.sandbox_id,
            operations: [operation].into(),
            ports: None,
            expires_at_ms,
            issuer,
            issuer_key: None,
        };
        SandboxToken::sign(&SigningSecret::new(SIGNING_SECRET), version, &claims).unwrap()
    };
    let token = |operation, version, expires_at_ms| token_by(None, operation, version, expires_at_ms);
    let (own, later) = (sandbox.sandbox_id.to_string(), u64::MAX);
    let other = SandboxId::new(RegionOrdinal::new(1).unwrap(), [8; 14]).to_string();
    for (token, method, path, status) in [
        (token(Operation::Stop, 3, later), "POST", format!("{own}/stop"), 202),
        (token(Operation::Pause, 3, later), "POST", format!("{own}/pause"), 202),
        (token(Operation::Delete, 3, later), "DELETE", own.clone(), 202),
        (
            token_by(Some(UserId(uuid::Uuid::from_u128(2))), Operation::Stop, 3, later),
            "POST",
            format!("{own}/stop"),
            202,
        ),
        (token_by(Some(fakes::FORMER_MEMBER), Operation::Stop, 3, later), "POST", format!("{own}/stop"), 401),
        (token(Operation::Pause, 3, later), "POST", format!("{own}/stop"), 403),
        (token(Operation::Toolbox, 3, later), "DELETE", own.clone(), 403),
        (token(Operation::Stop, 3, later), "POST", format!("{own}/start"), 403),
        (token(Operation::Stop, 3, later), "GET", own.clone(), 403),
        (token(Operation::Stop, 3, later), "POST", format!("{other}/stop"), 404),
        (token(Operation::Stop, 3, later), "POST", "box/stop".to_owned(), 403),
        (token(Operation::Stop, 3, 1), "POST", format!("{own}/stop"), 401),
        (token(Operation::Stop, 2, later), "POST", format!("{own}/stop"), 401),
    ] {
        let request = Request::builder().method(method).uri(format!("/api/v2/sandboxes/{path}"));
        let request = request.header("authorization", format!("Bearer {}", token.reveal()));
        let response = api.send(request.body(Body::empty()).unwrap()).await;
        assert_eq!(response.status, status, "{method} {path}: {}", response.body);
    }
}

#[tokio::test]
async fn conditional_update_that_loses_a_race_returns_412() {
    let api = TestApi::new().with_script(|op| match op {
        Op::Region(RegionOp::Settings(
            SettingsOp::SetEgress(regional::SetEgress { expected: Some(_), .. })
            | SettingsOp::SetSecrets(regional::SetSecrets { expected: Some(_), .. }),
        )) => Err(OpError::Conflict("modified".into())),
        op => healthy(op),
    });
    for (resource, body, code) in [
        ("network-policy", json!({"block_all": true}), "STALE_NETWORK_POLICY_REVISION"),
        ("secrets", json!({"secrets": []}), "STALE_SECRETS_REVISION"),
    ] {
        let path = format!("/api/v2/sandboxes/box/{resource}");
        let put = |etag: &str| {
            with_key("PUT", &path).header("if-match", etag).body(Body::from(body.to_string())).unwrap()
        };
        let read = api.request("GET", &path, Value::Null).await;

        assert_error(&api.send(put(read.headers["etag"].to_str().unwrap())).await, 412, code);
        assert_eq!(api.send(put("*")).await.status, 202);
    }
}
