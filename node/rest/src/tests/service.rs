//! Cluster status, API keys, readiness and middleware.

use super::*;

#[tokio::test]
async fn cluster_status_marks_responding_node() {
    let body = TestApi::new().request("GET", "/api/cluster", Value::Null).await.body;

    let node = |id: &str, health: &str, sandboxes: u32, is_self: bool| {
        json!({"id": id, "name": "n1", "region": "eu", "zone": null, "health": health, "version": 1, "sandboxes": sandboxes,
            "http": "http://127.0.0.1:9100", "https": null, "ssh": "127.0.0.1:9102", "mesh": "127.0.0.1:9103", "self": is_self})
    };
    let mut expected = json!({
        "clusterId": uuid::Uuid::from_u128(4),
        "nodes": [node("0000000000000005", "ready", 3, true), node("0000000000000006", "unknown", 0, false)],
        "groups": [{"name": "region/eu", "leader": "0000000000000005", "term": 2, "voters": ["0000000000000005"],
            "learners": ["0000000000000006"], "lastApplied": 40}],
        "version": 1, "held": false, "caAwaits": ["n1"], "defaultIsolation": "shared-kernel",
    });
    expected["nodes"][0]["isolation"] = json!("gvisor");
    expected["warnings"] = json!([
        {"severity": "warning", "title": "A CA rotation is in progress", "advice": "It is waiting for n1.", "page": "key-rotation"},
        {"severity": "warning", "title": "Region eu cannot survive a node failure", "advice": "Add 1 node to enable failover.",
            "page": "failover"},
    ]);
    assert_eq!(body, expected);
}

#[tokio::test]
async fn api_key_is_masked() {
    let body = TestApi::new().request("GET", "/api/api-keys/current", Value::Null).await.body;

    assert_eq!(body["value"], "dtn…101");
    assert!(!body.to_string().contains(key().reveal()));
}

#[tokio::test]
async fn readiness_reports_failed_components() {
    let api = TestApi::new();
    *api.down.lock() = Some("no docker".into());

    let response = api.request("GET", "/api/health/ready", Value::Null).await;

    assert_eq!(response.status, 503);
    assert_eq!(response.body["status"], "error");
    assert_eq!(response.body["error"], json!({"runner": {"status": "down", "message": "no docker"}}));
    assert_eq!(response.body["info"], json!({"cluster": {"status": "up"}}));
    assert_eq!(api.request("GET", "/api/health", Value::Null).await.status, 200);
}

#[tokio::test]
async fn request_id_is_preserved_or_generated() {
    let api = TestApi::new();
    let request = with_key("GET", "/api/sandbox/box").header("x-request-id", "abc-1");

    let response = api.send(request.body(Body::empty()).unwrap()).await;

    assert_eq!(response.headers["x-request-id"], "abc-1");
    assert_eq!(api.control.calls.lock()[0].0.as_str(), "abc-1");
    for bad in ["", "a b", &"a".repeat(65)] {
        let request = with_key("GET", "/api/sandbox/missing").header("x-request-id", bad);
        let generated = api.send(request.body(Body::empty()).unwrap()).await;
        assert_eq!(generated.headers["x-request-id"].len(), 32, "{bad}");
    }
}

#[tokio::test]
async fn cors_allows_any_origin() {
    let api = TestApi::new();
    let preflight = Request::builder()
        .method(Method::OPTIONS)
        .uri("/api/sandbox")
        .header("origin", "https://a.example")
        .header("access-control-request-method", "POST")
        .header("access-control-request-headers", "authorization,x-daytona-source");

    let response = api.send(preflight.body(Body::empty()).unwrap()).await;

    assert_eq!(response.status, 204);
    assert_eq!(response.headers["access-control-allow-origin"], "*");
    assert_eq!(response.headers["access-control-allow-headers"], "authorization,x-daytona-source");
    let rejected = api.request("GET", "/api/sandbox/missing", Value::Null).await;
    assert_eq!(rejected.headers["access-control-allow-origin"], "*");
}

/// The dashboard generates its types from this file, so an incompatible route change fails its build.
#[tokio::test]
async fn dashboard_openapi_file_is_up_to_date() {
    const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../dashboard/openapi.json");
    let mut document = TestApi::new().request("GET", "/api/openapi.json", Value::Null).await.body;
    document["info"].as_object_mut().unwrap().remove("version");
    let document = serde_json::to_string_pretty(&document).unwrap() + "\n";
    if std::env::var_os("ATOLL_UPDATE_DOCS").is_some() {
        std::fs::write(FILE, &document).unwrap();
    }
    assert!(document == std::fs::read_to_string(FILE).unwrap(), "run it with ATOLL_UPDATE_DOCS=1");
}
