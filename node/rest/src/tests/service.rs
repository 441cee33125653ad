//! Cluster status, API keys, readiness and middleware.

use super::*;

#[tokio::test]
async fn the_cluster_is_shown_with_the_node_that_answers() {
    let body = World::new().ask("GET", "/api/cluster", Value::Null).await.body;

    let node = |id: &str, health: &str, sandboxes: u32, is_self: bool| {
        json!({"id": id, "name": "n1", "region": "eu", "zone": null, "health": health, "version": 1, "sandboxes": sandboxes,
            "http": "http://127.0.0.1:9100", "https": null, "ssh": "127.0.0.1:9102", "mesh": "127.0.0.1:9103", "self": is_self})
    };
    let mut expected = json!({
        "clusterId": uuid::Uuid::from_u128(4),
        "nodes": [node("0000000000000005", "ready", 3, true), node("0000000000000006", "unknown", 0, false)],
        "groups": [{"name": "region/eu", "leader": "0000000000000005", "term": 2, "voters": ["0000000000000005"],
            "learners": ["0000000000000006"], "lastApplied": 40}],
        "version": 1, "held": false, "caAwaits": ["n1"],
    });
    expected["nodes"][0]["isolation"] = json!("gvisor");
    assert_eq!(body, expected);
}

#[tokio::test]
async fn a_key_shows_only_its_ends() {
    let body = World::new().ask("GET", "/api/api-keys/current", Value::Null).await.body;

    assert_eq!(body["value"], "dtn…101");
    assert!(!body.to_string().contains(key().reveal()));
}

#[tokio::test]
async fn a_node_that_is_not_ready_says_what_is_down() {
    let world = World::new();
    *world.down.lock().unwrap() = Some("no docker".into());

    let answer = world.ask("GET", "/api/health/ready", Value::Null).await;

    assert_eq!(answer.status, 503);
    assert_eq!(answer.body["status"], "error");
    assert_eq!(answer.body["error"], json!({"runner": {"status": "down", "message": "no docker"}}));
    assert_eq!(answer.body["info"], json!({"cluster": {"status": "up"}}));
    assert_eq!(world.ask("GET", "/api/health", Value::Null).await.status, 200);
}

#[tokio::test]
async fn a_request_keeps_its_id_and_gets_one_if_it_has_none() {
    let world = World::new();
    let request = with_key("GET", "/api/sandbox/box").header("x-request-id", "abc-1");

    let answer = world.send(request.body(Body::empty()).unwrap()).await;

    assert_eq!(answer.headers["x-request-id"], "abc-1");
    assert_eq!(world.control.asked.lock().unwrap()[0].0.as_str(), "abc-1");
    for bad in ["", "a b", &"a".repeat(65)] {
        let request = with_key("GET", "/api/sandbox/missing").header("x-request-id", bad);
        let made = world.send(request.body(Body::empty()).unwrap()).await;
        assert_eq!(made.headers["x-request-id"].len(), 32, "{bad}");
    }
}

#[tokio::test]
async fn browsers_of_any_origin_may_ask() {
    let world = World::new();
    let preflight = Request::builder()
        .method(Method::OPTIONS)
        .uri("/api/sandbox")
        .header("origin", "https://a.example")
        .header("access-control-request-method", "POST")
        .header("access-control-request-headers", "authorization,x-daytona-source");

    let answer = world.send(preflight.body(Body::empty()).unwrap()).await;

    assert_eq!(answer.status, 204);
    assert_eq!(answer.headers["access-control-allow-origin"], "*");
    assert_eq!(answer.headers["access-control-allow-headers"], "authorization,x-daytona-source");
    let refused = world.ask("GET", "/api/sandbox/missing", Value::Null).await;
    assert_eq!(refused.headers["access-control-allow-origin"], "*");
}

/// The dashboard generates its types from this file, so an incompatible route change fails its build.
#[tokio::test]
async fn the_dashboard_knows_the_api_as_it_is() {
    const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../dashboard/openapi.json");
    let mut document = World::new().ask("GET", "/api/openapi.json", Value::Null).await.body;
    document["info"].as_object_mut().unwrap().remove("version");
    let document = serde_json::to_string_pretty(&document).unwrap() + "\n";
    if std::env::var_os("ATOLL_UPDATE_DOCS").is_some() {
        std::fs::write(FILE, &document).unwrap();
    }
    assert!(document == std::fs::read_to_string(FILE).unwrap(), "run it with ATOLL_UPDATE_DOCS=1");
}
