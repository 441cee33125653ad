//! Tests the history and export of sandbox metrics.

use std::sync::mpsc;
use std::time::Duration;

use axum::Json;
use reqwest::Method;
use reqwest::header::HeaderMap;
use serde_json::{Value, json};

use crate::Rule;
use crate::organizations::Tenant;
use crate::world::{EU, US, World};

pub const RULES: &[Rule] = &[("metrics_are_stored_and_exported_per_organization", kept_and_sent)];

/// Three collection intervals.
const MEASURED_WITHIN: Duration = Duration::from_secs(90);
const LIMIT: &str = "daytona.sandbox.memory.limit";

fn kept_and_sent(world: &World) {
    let (endpoint, received) = collector(world);
    let tenant = Tenant::new(world, "measured");
    let organization = format!("/organizations/{}", tenant.id());
    let set = |body| tenant.ask(US, Method::PUT, &format!("{organization}/otel-config"), Some(body));
    set(json!({ "endpoint": "ftp://localhost" })).expect(400);
    for headers in [json!({ "Host": "a" }), json!({ "a": "b\r\nc: d" }), json!({ "a": "b".repeat(5_000) })] {
        set(json!({ "endpoint": endpoint, "headers": headers })).expect(400);
    }
    set(json!({ "endpoint": endpoint, "headers": { "x-key": "hidden" } })).expect(204);
    let shown = tenant.ask(US, Method::GET, &organization, None).expect(200).json();
    assert_eq!(shown["otelConfig"], json!({ "endpoint": endpoint }));
    let _of_another = world.create(EU[0]);
    let sandbox =
        tenant.ask(EU[0], Method::POST, "/sandbox", Some(json!({ "memory": 2 }))).expect(200).json();

    let (headers, sent) = received.recv_timeout(MEASURED_WITHIN).unwrap();
    assert_eq!(headers["x-key"], "hidden");
    let [resource] = sent["resourceMetrics"].as_array().unwrap().as_slice() else { panic!("{sent}") };
    assert_eq!(resource["resource"]["attributes"][1]["value"]["stringValue"], sandbox["id"]);
    let metrics = resource["scopeMetrics"][0]["metrics"].as_array().unwrap();
    let limit = metrics.iter().find(|metric| metric["name"] == LIMIT).unwrap();
    assert_eq!(limit["gauge"]["dataPoints"][0]["asDouble"], 2_147_483_648.0);

    let points = |until: &str| {
        let id = sandbox["id"].as_str().unwrap();
        let path = format!("/sandbox/{id}/telemetry/metrics?from=2020-01-01&to={until}&metricNames={LIMIT}");
        let series = tenant.ask(US, Method::GET, &path, None).expect(200).json();
        series["series"][0]["dataPoints"].as_array().cloned().unwrap_or_default()
    };
    let all = world.eventually(MEASURED_WITHIN, || {
        std::thread::sleep(Duration::from_millis(500));
        let all = points("2200-01-01");
        (all.len() > 1, all)
    });
    assert!(all.iter().all(|point| point["value"] == 2_147_483_648.0), "{all:?}");
    assert_eq!(points("2021-01-01"), [] as [Value; 0]);
}

fn collector(world: &World) -> (String, mpsc::Receiver<(HeaderMap, Value)>) {
    let (tell, received) = mpsc::channel();
    let take =
        move |headers: HeaderMap, Json(sent): Json<Value>| async move { drop(tell.send((headers, sent))) };
    let router = axum::Router::new().route("/otlp/v1/metrics", axum::routing::post(take));
    world.block_on(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}/otlp", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, router).into_future());
        (endpoint, received)
    })
}
