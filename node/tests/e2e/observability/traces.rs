//! Tests OpenTelemetry trace export on a dedicated cluster of three nodes in two regions, configured only
//! through the standard environment variable.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_wait::TIMEOUT;
use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::routing::post;
use libtest_mimic::Trial;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value::Value as AttributeValue};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use parking_lot::Mutex;
use prost::Message;
use reqwest::Method;
use serde_json::json;

use crate::catch_panic;
use crate::harness::world::World;
use crate::network::data_path::Ssh;

const ENDPOINT_VARIABLE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// Node indices. Nodes 0 and 1 are in `eu`, and node 2 is in `us`.
const ENTRY_NODE: usize = 0;
const REMOTE_NODE: usize = 2;

type TestCase = (&'static str, fn(&TracedCluster));

const TESTS: &[TestCase] = &[
    ("a_create_in_another_region_is_one_trace", cross_region_create),
    ("a_create_on_another_node_is_one_trace", cross_node_create),
    ("a_clients_trace_is_continued", continued),
    ("every_listener_is_traced_without_leaking_secrets", secrets),
];

pub fn tests() -> Vec<Trial> {
    let traced = Arc::new(Mutex::new(None::<Result<Arc<TracedCluster>, String>>));
    let make_test = |(name, test_fn): &TestCase| {
        let (traced, test_fn) = (traced.clone(), *test_fn);
        Suite::Default.test(&format!("traces::{name}"), move || {
            let mut started = traced.lock();
            let traced = started.get_or_insert_with(|| TracedCluster::start().map(Arc::new)).clone()?;
            catch_panic(|| test_fn(&traced))
        })
    };
    let mut all: Vec<Trial> = TESTS.iter().map(make_test).collect();
    let name = "traces::unresponsive_collector_delays_neither_requests_nor_shutdown";
    all.push(Suite::Default.test(name, || catch_panic(unresponsive_collector)));
    all
}

fn cluster(nodes: usize, regions: &str, collector: SocketAddr) -> Result<DevCluster, String> {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let variables = [(ENDPOINT_VARIABLE, format!("http://{collector}"))];
    DevCluster::start_with(atoll, Runtime::Embedded, nodes, regions, &variables)
        .map_err(|error| format!("{error:#}"))
}

struct TracedCluster {
    // Dropped before the collector, so that the final spans are still received.
    world: World,
    collector: Collector,
}

impl TracedCluster {
    fn start() -> Result<TracedCluster, String> {
        let collector = Collector::start();
        let world = World::new(cluster(3, "eu,eu,us", collector.address)?);
        Ok(TracedCluster { world, collector })
    }

    /// Waits for a chain of spans: one that matches `is_first`, then one per `(node, name)` in `descendants`,
    /// each a child of the previous span.
    #[track_caller]
    fn chain(
        &self,
        is_first: impl Fn(&ReceivedSpan) -> bool,
        descendants: &[(&str, &str)],
    ) -> Vec<ReceivedSpan> {
        self.world.eventually(TIMEOUT, || {
            let spans = self.collector.spans();
            let mut chain: Vec<ReceivedSpan> =
                spans.iter().filter(|span| is_first(span)).take(1).cloned().collect();
            for (node, name) in descendants {
                let Some(parent) = chain.last() else { break };
                let child = spans.iter().find(|span| {
                    (&*span.node, &*span.name) == (*node, *name)
                        && (&span.trace_id, &span.parent_id) == (&parent.trace_id, &parent.span_id)
                });
                match child.cloned() {
                    Some(child) => chain.push(child),
                    None => return (false, spans),
                }
            }
            let is_complete = chain.len() == descendants.len() + 1;
            (is_complete, if is_complete { chain } else { spans })
        })
    }

    fn create(&self, request_id: &str, body: serde_json::Value) -> crate::harness::world::TestSandbox<'_> {
        let url = format!("{}/sandbox", self.world.cluster.api(ENTRY_NODE));
        let request = self.world.http.post(url).bearer_auth(&self.world.cluster.ready.api_key);
        let created =
            self.world.send(request.header("x-request-id", request_id).json(&body)).expect(200).json();
        self.world.track(&created)
    }
}

/// A span that the collector received.
#[derive(Debug, Clone)]
struct ReceivedSpan {
    node: String,
    name: String,
    kind: SpanKind,
    trace_id: String,
    span_id: String,
    parent_id: String,
    start_ns: u64,
    end_ns: u64,
    attributes: BTreeMap<String, String>,
    resource: BTreeMap<String, String>,
}

impl ReceivedSpan {
    fn has_request_id(&self, request_id: &str) -> bool {
        self.attributes.get("atoll.request.id").is_some_and(|id| id == request_id)
    }
}

/// An OTLP collector that stores raw request bodies.
struct Collector {
    address: SocketAddr,
    received: Arc<Mutex<Vec<Bytes>>>,
    _runtime: tokio::runtime::Runtime,
}

impl Collector {
    fn start() -> Collector {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a thread starts");
        let received = Arc::<Mutex<Vec<Bytes>>>::default();
        let handler = |State(received): State<Arc<Mutex<Vec<Bytes>>>>, body: Bytes| async move {
            received.lock().push(body);
        };
        let router = Router::new().route("/v1/traces", post(handler)).with_state(received.clone());
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a free port");
        let address = listener.local_addr().expect("the listener is bound");
        runtime.spawn(async move { axum::serve(listener, router).await });
        Collector { address, received, _runtime: runtime }
    }

    fn spans(&self) -> Vec<ReceivedSpan> {
        let received = self.received.lock();
        let requests =
            received.iter().map(|body| ExportTraceServiceRequest::decode(&body[..]).expect("OTLP"));
        let mut spans = Vec::new();
        for resource in requests.flat_map(|request| request.resource_spans) {
            let resource_attributes = attribute_map(&resource.resource.expect("a resource").attributes);
            for span in resource.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                spans.push(ReceivedSpan {
                    node: resource_attributes["service.instance.id"].clone(),
                    kind: span.kind(),
                    trace_id: hex::encode(&span.trace_id),
                    span_id: hex::encode(&span.span_id),
                    parent_id: hex::encode(&span.parent_span_id),
                    start_ns: span.start_time_unix_nano,
                    end_ns: span.end_time_unix_nano,
                    attributes: attribute_map(&span.attributes),
                    resource: resource_attributes.clone(),
                    name: span.name,
                });
            }
        }
        spans
    }
}

fn attribute_map(attributes: &[KeyValue]) -> BTreeMap<String, String> {
    let text = |attribute: &KeyValue| match attribute.value.as_ref().and_then(|value| value.value.clone()) {
        Some(AttributeValue::StringValue(text)) => text,
        Some(AttributeValue::IntValue(number)) => number.to_string(),
        other => format!("{other:?}"),
    };
    attributes.iter().map(|attribute| (attribute.key.clone(), text(attribute))).collect()
}

fn cross_region_create(traced: &TracedCluster) {
    let sandbox = traced.create("far-away", json!({ "target": "us" }));
    assert_eq!(sandbox.owner, REMOTE_NODE);

    let forwarding = [("n1", "Create"), ("n1", "forward"), ("n3", "Create")];
    let chain = traced
        .chain(|span| span.has_request_id("far-away"), &[&forwarding[..], &[("n3", "propose")]].concat());
    let on_owner = [("n3", "make sandbox"), ("n3", "start")];
    traced.chain(|span| span.has_request_id("far-away"), &[&forwarding[..], &on_owner[..]].concat());

    for pair in chain.windows(2) {
        let is_within = pair[0].start_ns <= pair[1].start_ns && pair[1].end_ns <= pair[0].end_ns;
        assert!(is_within, "{pair:?}");
    }
    let [edge, .., forward, operation, _] = &chain[..] else { panic!("{chain:?}") };
    assert_eq!(
        (edge.name.as_str(), edge.kind, edge.parent_id.as_str()),
        ("POST /api/sandbox", SpanKind::Server, "")
    );
    assert_eq!((forward.kind, operation.kind), (SpanKind::Client, SpanKind::Server));
    let attribute = |name: &str| edge.attributes.get(name).map(String::as_str);
    assert_eq!(attribute("http.request.method"), Some("POST"));
    assert_eq!(attribute("http.route"), Some("/api/sandbox"));
    assert_eq!(attribute("http.response.status_code"), Some("200"));
    assert_eq!(attribute("url.scheme"), Some("http"));
    assert_eq!(operation.resource["service.name"], "atoll");
    assert_eq!(operation.resource["atoll.region"], "us");
    assert!(operation.resource.contains_key("service.version"));
}

fn cross_node_create(traced: &TracedCluster) {
    let world = &traced.world;
    let cordon = format!("/cluster/nodes/{}/cordon", world.cluster.node(ENTRY_NODE).id);
    assert!(world.api(ENTRY_NODE, Method::PUT, &cordon, None).status < 300);
    let sandbox = traced.create("next-door", json!({}));
    assert!(world.api(ENTRY_NODE, Method::DELETE, &cordon, None).status < 300);
    assert_eq!(sandbox.owner, 1);

    let on_owner = [("n1", "Create"), ("n2", "make sandbox"), ("n2", "start")];
    traced.chain(|span| span.has_request_id("next-door"), &on_owner);

    // Call the toolbox through a node that does not own the sandbox.
    let request = world
        .toolbox(ENTRY_NODE, &sandbox, Method::GET, "/version")
        .header("x-request-id", "toolbox-next-door");
    world.send(request).expect(200);
    let edge = traced
        .chain(|span| span.has_request_id("toolbox-next-door"), &[("n1", "dial"), ("n2", "tunnel")])
        .remove(0);
    assert_eq!(edge.name, "GET /toolbox/{sandboxId}/{path}");
    assert_eq!(edge.attributes["atoll.sandbox.id"], sandbox.id);
}

fn continued(traced: &TracedCluster) {
    let send = |trace_id: &str, flags: &str, request_id: &str| {
        let url = format!("{}/sandbox", traced.world.cluster.api(ENTRY_NODE));
        let request = traced.world.http.get(url).bearer_auth(&traced.world.cluster.ready.api_key);
        let parent = format!("00-{trace_id}-00f067aa0ba902b7-{flags}");
        traced
            .world
            .send(request.header("traceparent", parent).header("x-request-id", request_id))
            .expect(200);
    };
    let (sampled, unsampled) = ("4bf92f3577b34da6a3ce929d0e0e4736", "5bf92f3577b34da6a3ce929d0e0e4736");

    send(unsampled, "00", "not-sampled");
    send(sampled, "01", "sampled");

    let chain = traced.chain(|span| span.has_request_id("sampled"), &[("n1", "List")]);
    assert_eq!((&*chain[0].trace_id, &*chain[0].parent_id), (sampled, "00f067aa0ba902b7"));
    assert!(
        traced.collector.spans().iter().all(|span| span.trace_id != unsampled),
        "an unsampled trace must not be exported"
    );
}

fn secrets(traced: &TracedCluster) {
    let world = &traced.world;
    let sandbox = traced.create("secretive", json!({ "env": { "PASSWORD": "s3cret-variable" } }));
    world.serve(&sandbox, 8000, "python3 -m http.server 8000");
    let (code, _) = world.exec(REMOTE_NODE, &sandbox, "echo s3cret-command");
    assert_eq!(code, 0);
    let preview_token = world.preview_token(&sandbox, 8000);
    let signed = format!("/sandbox/{}/ports/8000/signed-preview-url?expiresInSeconds=60", sandbox.id);
    let signed =
        world.get(REMOTE_NODE, &signed).expect(200).json()["token"].as_str().expect("a token").to_owned();
    let label = format!("8000-{}", sandbox.id);
    let by_key = format!("/?DAYTONA_SANDBOX_AUTH_KEY={preview_token}");
    for request in [
        world.preview(REMOTE_NODE, &label, Method::GET, &by_key).header("x-request-id", "preview"),
        world
            .preview(REMOTE_NODE, &label, Method::GET, "/")
            .header("x-daytona-preview-token", &preview_token),
        world
            .preview(REMOTE_NODE, &format!("8000-{signed}"), Method::GET, "/")
            .header("cookie", "mine=s3cret-cookie"),
    ] {
        world.send(request).expect(200);
    }
    // Invalid requests take different code paths.
    let path = "/s3cret-path?a=s3cret-query";
    let wrong = world.preview(REMOTE_NODE, &format!("8000-{signed}"), Method::POST, path).body("s3cret-body");
    assert!(world.send(wrong).status >= 400);
    let invented = Method::from_bytes(b"S3CRET-METHOD").expect("a method");
    world.send(
        world.http.request(invented, format!("{}/api/s3cret-path", world.cluster.node(ENTRY_NODE).http)),
    );
    let link = "/files/download?path=/etc/hostname&signature=s3cret-signature&expires=1";
    world.send(world.toolbox(ENTRY_NODE, &sandbox, Method::GET, link));
    let ssh = Ssh::new(world, &sandbox, ENTRY_NODE);
    assert!(ssh.run(&["echo s3cret-command"]).status.success());
    let validate = format!("/sandbox/ssh-access/validate?token={}", ssh.token);
    world.get(ENTRY_NODE, &validate).expect(200);
    let expire = format!("/sandbox/{}/ports/8000/signed-preview-url/{signed}/expire", sandbox.id);
    assert!(world.api(ENTRY_NODE, Method::POST, &expire, None).status < 300);
    for node in &world.cluster.ready.nodes {
        let last = world.http.get(format!("{}/api/health", node.http));
        world.send(last.header("x-request-id", format!("last-{}", node.name)));
    }

    traced.chain(|span| span.has_request_id("preview"), &[("n3", "dial")]);
    traced.chain(
        |span| span.name == "SSH" && span.attributes.get("atoll.sandbox.id") == Some(&sandbox.id),
        &[],
    );
    for node in &world.cluster.ready.nodes {
        traced.chain(|span| span.has_request_id(&format!("last-{}", node.name)), &[]);
    }
    let secrets = [&world.cluster.ready.api_key, &preview_token, &signed, &ssh.token].map(String::as_str);
    let received = traced.collector.received.lock().concat().to_ascii_lowercase();
    let was_sent = |text: &str| {
        let text = text.to_ascii_lowercase();
        received.windows(text.len()).any(|bytes| bytes == text.as_bytes())
    };
    assert!(was_sent(&sandbox.id), "the search must find non-secret values");
    for secret in secrets.into_iter().chain(["s3cret"]) {
        assert!(!was_sent(secret), "{secret} was sent to the collector");
    }
}

fn unresponsive_collector() {
    // The kernel accepts connections on this listener, but nothing reads from them.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let world = World::new(cluster(1, "eu", listener.local_addr().unwrap()).unwrap());

    // An export times out after 5 s, so a request that waited for it would fail this check.
    for _ in 0..200 {
        let requested_at = Instant::now();
        world.get(0, "/sandbox").expect(200);
        assert!(
            requested_at.elapsed() < Duration::from_secs(4),
            "a request took {:?}",
            requested_at.elapsed()
        );
    }

    let start = Instant::now();
    world.cluster.stop(0).unwrap();
    assert!(start.elapsed() < Duration::from_secs(4), "the node stopped after {:?}", start.elapsed());
}
