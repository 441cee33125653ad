//! Tests the history and export of sandbox metrics.

use std::sync::mpsc;
use std::time::Duration;

use axum::Json;
use reqwest::Method;
use reqwest::header::HeaderMap;
use serde_json::{Value, json};

use crate::TestCase;
use crate::auth::organizations::Tenant;
use crate::harness::world::{EU, US, World};

pub const TESTS: &[TestCase] = &[("metrics_are_stored_and_exported_per_organization", store_and_export)];

/// Three collection intervals.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(90);
const MEMORY_LIMIT_METRIC: &str = "daytona.sandbox.memory.limit";

fn store_and_export(world: &World) {
    let (endpoint, received) = collector(world);
    let tenant = Tenant::new(world, "measured");
    let organization = format!("/organizations/{}", tenant.id());
    let set = |body| tenant.request(US, Method::PUT, &format!("{organization}/otel-config"), Some(body));
    set(json!({ "endpoint": "ftp://localhost" })).expect(400);
    for headers in [json!({ "Host": "a" }), json!({ "a": "b\r\nc: d" }), json!({ "a": "b".repeat(5_000) })] {
        set(json!({ "endpoint": endpoint, "headers": headers })).expect(400);
    }
    set(json!({ "endpoint": endpoint, "headers": { "x-key": "hidden" } })).expect(204);
    let info = tenant.request(US, Method::GET, &organization, None).expect(200).json();
    assert_eq!(info["otelConfig"], json!({ "endpoint": endpoint }));
    let _unrelated = world.create(EU[0]);
    let sandbox =
        tenant.request(EU[0], Method::POST, "/sandbox", Some(json!({ "memory": 2 }))).expect(200).json();

    let (headers, payload) = received.recv_timeout(COLLECTION_TIMEOUT).unwrap();
    assert_eq!(headers["x-key"], "hidden");
    let [resource] = payload["resourceMetrics"].as_array().unwrap().as_slice() else { panic!("{payload}") };
    assert_eq!(resource["resource"]["attributes"][1]["value"]["stringValue"], sandbox["id"]);
    let metrics = resource["scopeMetrics"][0]["metrics"].as_array().unwrap();
    let limit = metrics.iter().find(|metric| metric["name"] == MEMORY_LIMIT_METRIC).unwrap();
    assert_eq!(limit["gauge"]["dataPoints"][0]["asDouble"], 2_147_483_648.0);

    let points = |until: &str| {
        let id = sandbox["id"].as_str().unwrap();
        let path = format!(
            "/sandbox/{id}/telemetry/metrics?from=2020-01-01&to={until}&metricNames={MEMORY_LIMIT_METRIC}"
        );
        let series = tenant.request(US, Method::GET, &path, None).expect(200).json();
        series["series"][0]["dataPoints"].as_array().cloned().unwrap_or_default()
    };
    let all = world.eventually(COLLECTION_TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(500));
        let all = points("2200-01-01");
        (all.len() > 1, all)
    });
    assert!(all.iter().all(|point| point["value"] == 2_147_483_648.0), "{all:?}");
    assert_eq!(points("2021-01-01"), [] as [Value; 0]);
}

fn collector(world: &World) -> (String, mpsc::Receiver<(HeaderMap, Value)>) {
    let (sender, received) = mpsc::channel();
    let handler = move |headers: HeaderMap, Json(payload): Json<Value>| async move {
        drop(sender.send((headers, payload)))
    };
    let router = axum::Router::new().route("/otlp/v1/metrics", axum::routing::post(handler));
    world.block_on(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}/otlp", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, router).into_future());
        (endpoint, received)
    })
}
