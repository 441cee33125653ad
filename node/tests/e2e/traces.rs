//! Tests OpenTelemetry trace export on a dedicated cluster of three nodes in two regions, configured only
//! through the standard environment variable.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::routing::post;
use libtest_mimic::Trial;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value::Value as Held};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use prost::Message;
use reqwest::Method;
use serde_json::json;

use crate::caught;
use crate::doors::Ssh;
use crate::world::World;

const VARIABLE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// Nodes export spans every half second.
const SOON: Duration = Duration::from_secs(60);
/// Node indices. Nodes 0 and 1 are in `eu`, and node 2 is in `us`.
const ASKED: usize = 0;
const FAR: usize = 2;

type Rule = (&'static str, fn(&Traced));

const RULES: &[Rule] = &[
    ("a_create_in_another_region_is_one_trace", create_far_away),
    ("a_create_on_another_node_is_one_trace", create_next_door),
    ("a_clients_trace_is_continued", continued),
    ("every_listener_is_traced_without_leaking_secrets", secrets),
];

pub fn trials() -> Vec<Trial> {
    let traced = Arc::new(Mutex::new(None::<Result<Arc<Traced>, String>>));
    let of_traced = |(name, rule): &Rule| {
        let (traced, rule) = (traced.clone(), *rule);
        Suite::Default.test(&format!("traces::{name}"), move || {
            let mut started = traced.lock().unwrap_or_else(PoisonError::into_inner);
            let traced = started.get_or_insert_with(|| Traced::start().map(Arc::new)).clone()?;
            caught(|| rule(&traced))
        })
    };
    let mut trials: Vec<Trial> = RULES.iter().map(of_traced).collect();
    let silent = "traces::unresponsive_collector_delays_neither_requests_nor_shutdown";
    trials.push(Suite::Default.test(silent, || caught(silent_collector)));
    trials
}

fn cluster(nodes: usize, regions: &str, collector: SocketAddr) -> Result<DevCluster, String> {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let variables = [(VARIABLE, format!("http://{collector}"))];
    DevCluster::start_with(atoll, Runtime::Embedded, nodes, regions, &variables)
        .map_err(|error| format!("{error:#}"))
}

struct Traced {
    // Dropped before the collector, so that the final spans are still received.
    world: World,
    collector: Collector,
}

impl Traced {
    fn start() -> Result<Traced, String> {
        let collector = Collector::start();
        let world = World::new(cluster(3, "eu,eu,us", collector.address)?);
        Ok(Traced { world, collector })
    }

    /// Waits for a chain of spans: one that matches `is_first`, then one per `(node, name)` in `descendants`,
    /// each a child of the previous span.
    #[track_caller]
    fn chain(&self, is_first: impl Fn(&Seen) -> bool, below: &[(&str, &str)]) -> Vec<Seen> {
        self.world.eventually(SOON, || {
            let seen = self.collector.seen();
            let mut chain: Vec<Seen> = seen.iter().filter(|span| is_first(span)).take(1).cloned().collect();
            for (node, name) in below {
                let Some(parent) = chain.last() else { break };
                let child = seen.iter().find(|span| {
                    (&*span.node, &*span.name) == (*node, *name)
                        && (&span.trace_id, &span.parent_id) == (&parent.trace_id, &parent.span_id)
                });
                match child.cloned() {
                    Some(child) => chain.push(child),
                    None => return (false, seen),
                }
            }
            let is_whole = chain.len() == below.len() + 1;
            (is_whole, if is_whole { chain } else { seen })
        })
    }

    fn create(&self, request_id: &str, body: serde_json::Value) -> crate::world::Made<'_> {
        let url = format!("{}/sandbox", self.world.cluster.api(ASKED));
        let request = self.world.http.post(url).bearer_auth(&self.world.cluster.ready.api_key);
        let made = self.world.send(request.header("x-request-id", request_id).json(&body)).expect(200).json();
        self.world.made(&made)
    }
}

/// A span that the collector received.
#[derive(Debug, Clone)]
struct Seen {
    node: String,
    name: String,
    kind: SpanKind,
    trace_id: String,
    span_id: String,
    parent_id: String,
    began_ns: u64,
    ended_ns: u64,
    attributes: BTreeMap<String, String>,
    resource: BTreeMap<String, String>,
}

impl Seen {
    fn is_of(&self, request_id: &str) -> bool {
        self.attributes.get("atoll.request.id").is_some_and(|id| id == request_id)
    }
}

/// An OTLP collector that stores raw request bodies.
struct Collector {
    address: SocketAddr,
    received: Arc<Mutex<Vec<Bytes>>>,
    _threads: tokio::runtime::Runtime,
}

impl Collector {
    fn start() -> Collector {
        let threads = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let threads = threads.expect("a thread starts");
        let received = Arc::<Mutex<Vec<Bytes>>>::default();
        let take = |State(received): State<Arc<Mutex<Vec<Bytes>>>>, body: Bytes| async move {
            received.lock().unwrap().push(body);
        };
        let router = Router::new().route("/v1/traces", post(take)).with_state(received.clone());
        let listener = threads.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a free port");
        let address = listener.local_addr().expect("the listener is bound");
        threads.spawn(async move { axum::serve(listener, router).await });
        Collector { address, received, _threads: threads }
    }

    fn seen(&self) -> Vec<Seen> {
        let received = self.received.lock().unwrap();
        let requests =
            received.iter().map(|body| ExportTraceServiceRequest::decode(&body[..]).expect("OTLP"));
        let mut seen = Vec::new();
        for resource in requests.flat_map(|request| request.resource_spans) {
            let about = texts(&resource.resource.expect("a resource").attributes);
            for span in resource.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                seen.push(Seen {
                    node: about["service.instance.id"].clone(),
                    kind: span.kind(),
                    trace_id: hex::encode(&span.trace_id),
                    span_id: hex::encode(&span.span_id),
                    parent_id: hex::encode(&span.parent_span_id),
                    began_ns: span.start_time_unix_nano,
                    ended_ns: span.end_time_unix_nano,
                    attributes: texts(&span.attributes),
                    resource: about.clone(),
                    name: span.name,
                });
            }
        }
        seen
    }
}

fn texts(attributes: &[KeyValue]) -> BTreeMap<String, String> {
    let text = |attribute: &KeyValue| match attribute.value.as_ref().and_then(|value| value.value.clone()) {
        Some(Held::StringValue(text)) => text,
        Some(Held::IntValue(number)) => number.to_string(),
        other => format!("{other:?}"),
    };
    attributes.iter().map(|attribute| (attribute.key.clone(), text(attribute))).collect()
}

fn create_far_away(traced: &Traced) {
    let sandbox = traced.create("far-away", json!({ "target": "us" }));
    assert_eq!(sandbox.owner, FAR);

    let there = [("n1", "Create"), ("n1", "forward"), ("n3", "Create")];
    let chain = traced.chain(|span| span.is_of("far-away"), &[&there[..], &[("n3", "propose")]].concat());
    let owners = [("n3", "make sandbox"), ("n3", "start")];
    traced.chain(|span| span.is_of("far-away"), &[&there[..], &owners[..]].concat());

    for pair in chain.windows(2) {
        let is_within = pair[0].began_ns <= pair[1].began_ns && pair[1].ended_ns <= pair[0].ended_ns;
        assert!(is_within, "{pair:?}");
    }
    let [edge, .., forward, verb, _] = &chain[..] else { panic!("{chain:?}") };
    assert_eq!(
        (edge.name.as_str(), edge.kind, edge.parent_id.as_str()),
        ("POST /api/sandbox", SpanKind::Server, "")
    );
    assert_eq!((forward.kind, verb.kind), (SpanKind::Client, SpanKind::Server));
    let told = |name: &str| edge.attributes.get(name).map(String::as_str);
    assert_eq!(told("http.request.method"), Some("POST"));
    assert_eq!(told("http.route"), Some("/api/sandbox"));
    assert_eq!(told("http.response.status_code"), Some("200"));
    assert_eq!(told("url.scheme"), Some("http"));
    assert_eq!(verb.resource["service.name"], "atoll");
    assert_eq!(verb.resource["atoll.region"], "us");
    assert!(verb.resource.contains_key("service.version"));
}

fn create_next_door(traced: &Traced) {
    let world = &traced.world;
    let cordon = format!("/cluster/nodes/{}/cordon", world.cluster.node(ASKED).id);
    assert!(world.api(ASKED, Method::PUT, &cordon, None).status < 300);
    let sandbox = traced.create("next-door", json!({}));
    assert!(world.api(ASKED, Method::DELETE, &cordon, None).status < 300);
    assert_eq!(sandbox.owner, 1);

    let of_owner = [("n1", "Create"), ("n2", "make sandbox"), ("n2", "start")];
    traced.chain(|span| span.is_of("next-door"), &of_owner);

    // Call the toolbox through a node that does not own the sandbox.
    let request =
        world.toolbox(ASKED, &sandbox, Method::GET, "/version").header("x-request-id", "toolbox-next-door");
    world.send(request).expect(200);
    let edge =
        traced.chain(|span| span.is_of("toolbox-next-door"), &[("n1", "dial"), ("n2", "tunnel")]).remove(0);
    assert_eq!(edge.name, "GET /toolbox/{sandboxId}/{path}");
    assert_eq!(edge.attributes["atoll.sandbox.id"], sandbox.id);
}

fn continued(traced: &Traced) {
    let ask = |trace_id: &str, flags: &str, request_id: &str| {
        let url = format!("{}/sandbox", traced.world.cluster.api(ASKED));
        let request = traced.world.http.get(url).bearer_auth(&traced.world.cluster.ready.api_key);
        let parent = format!("00-{trace_id}-00f067aa0ba902b7-{flags}");
        traced
            .world
            .send(request.header("traceparent", parent).header("x-request-id", request_id))
            .expect(200);
    };
    let (wanted, unwanted) = ("4bf92f3577b34da6a3ce929d0e0e4736", "5bf92f3577b34da6a3ce929d0e0e4736");

    ask(unwanted, "00", "not-sampled");
    ask(wanted, "01", "sampled");

    let chain = traced.chain(|span| span.is_of("sampled"), &[("n1", "List")]);
    assert_eq!((&*chain[0].trace_id, &*chain[0].parent_id), (wanted, "00f067aa0ba902b7"));
    assert!(
        traced.collector.seen().iter().all(|span| span.trace_id != unwanted),
        "an unsampled trace must not be exported"
    );
}

fn secrets(traced: &Traced) {
    let world = &traced.world;
    let sandbox = traced.create("secretive", json!({ "env": { "PASSWORD": "s3cret-variable" } }));
    world.serve(&sandbox, 8000, "python3 -m http.server 8000");
    let (code, _) = world.exec(FAR, &sandbox, "echo s3cret-command");
    assert_eq!(code, 0);
    let preview_token = world.preview_token(&sandbox, 8000);
    let signed = format!("/sandbox/{}/ports/8000/signed-preview-url?expiresInSeconds=60", sandbox.id);
    let signed = world.get(FAR, &signed).expect(200).json()["token"].as_str().expect("a token").to_owned();
    let label = format!("8000-{}", sandbox.id);
    let by_key = format!("/?DAYTONA_SANDBOX_AUTH_KEY={preview_token}");
    for request in [
        world.preview(FAR, &label, Method::GET, &by_key).header("x-request-id", "preview"),
        world.preview(FAR, &label, Method::GET, "/").header("x-daytona-preview-token", &preview_token),
        world
            .preview(FAR, &format!("8000-{signed}"), Method::GET, "/")
            .header("cookie", "mine=s3cret-cookie"),
    ] {
        world.send(request).expect(200);
    }
    // Invalid requests take different code paths.
    let path = "/s3cret-path?a=s3cret-query";
    let wrong = world.preview(FAR, &format!("8000-{signed}"), Method::POST, path).body("s3cret-body");
    assert!(world.send(wrong).status >= 400);
    let invented = Method::from_bytes(b"S3CRET-METHOD").expect("a method");
    world.send(world.http.request(invented, format!("{}/api/s3cret-path", world.cluster.node(ASKED).http)));
    let link = "/files/download?path=/etc/hostname&signature=s3cret-signature&expires=1";
    world.send(world.toolbox(ASKED, &sandbox, Method::GET, link));
    let ssh = Ssh::to(world, &sandbox, ASKED);
    assert!(ssh.run(&["echo s3cret-command"]).status.success());
    let validate = format!("/sandbox/ssh-access/validate?token={}", ssh.token);
    world.get(ASKED, &validate).expect(200);
    let expire = format!("/sandbox/{}/ports/8000/signed-preview-url/{signed}/expire", sandbox.id);
    assert!(world.api(ASKED, Method::POST, &expire, None).status < 300);
    for node in &world.cluster.ready.nodes {
        let last = world.http.get(format!("{}/api/health", node.http));
        world.send(last.header("x-request-id", format!("last-{}", node.name)));
    }

    traced.chain(|span| span.is_of("preview"), &[("n3", "dial")]);
    traced.chain(
        |span| span.name == "SSH" && span.attributes.get("atoll.sandbox.id") == Some(&sandbox.id),
        &[],
    );
    for node in &world.cluster.ready.nodes {
        traced.chain(|span| span.is_of(&format!("last-{}", node.name)), &[]);
    }
    let secrets = [&world.cluster.ready.api_key, &preview_token, &signed, &ssh.token].map(String::as_str);
    let received = traced.collector.received.lock().unwrap().concat().to_ascii_lowercase();
    let was_sent = |text: &str| {
        let text = text.to_ascii_lowercase();
        received.windows(text.len()).any(|bytes| bytes == text.as_bytes())
    };
    assert!(was_sent(&sandbox.id), "the search must find non-secret values");
    for secret in secrets.into_iter().chain(["s3cret"]) {
        assert!(!was_sent(secret), "{secret} was sent to the collector");
    }
}

fn silent_collector() {
    // The kernel accepts connections on this listener, but nothing reads from them.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let world = World::new(cluster(1, "eu", silent.local_addr().unwrap()).unwrap());

    // An export times out after 5 s, so a request that waited for it would fail this check.
    for _ in 0..200 {
        let asked = Instant::now();
        world.get(0, "/sandbox").expect(200);
        assert!(asked.elapsed() < Duration::from_secs(4), "a request took {:?}", asked.elapsed());
    }

    let began = Instant::now();
    world.cluster.stop(0).unwrap();
    assert!(began.elapsed() < Duration::from_secs(4), "the node stopped after {:?}", began.elapsed());
}
