//! Scrapes the cluster with a real Prometheus, using the configuration in `deploy/monitoring/`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use atoll_testkit::fixture;
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::Value;

use crate::TestCase;
use crate::harness::world::{TestResponse, US, World};
use crate::network::certificate::EXPIRY_METRIC;

pub const TESTS: &[TestCase] = &[("prometheus_scrapes_every_node_and_all_queries_resolve", scrape)];

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/monitoring");

struct Prometheus {
    process: Child,
    address: String,
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Prometheus {
    /// Starts Prometheus with the example configuration, overriding the address, paths and intervals.
    fn start(world: &World, program: &Path, dir: &Path) -> Prometheus {
        let key = dir.join("key");
        std::fs::write(&key, &world.cluster.ready.api_key).expect("write the file");
        let config = read("prometheus.yml")
            .replace("http://127.0.0.1:9100", &world.cluster.node(US).http)
            .replace("/etc/prometheus/atoll.key", key.to_str().expect("UTF-8"))
            .replace("scrape_interval: 15s", "scrape_interval: 1s\n  evaluation_interval: 1s")
            .replace("alerts.yml", &format!("{FILES}/alerts.yml"));
        std::fs::write(dir.join("prometheus.yml"), config).expect("write the file");
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let address = format!("127.0.0.1:{port}");
        let log = std::fs::File::create(dir.join("log")).expect("create a file");
        let process = Command::new(program)
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(dir)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("prometheus runs");
        Prometheus { process, address }
    }

    fn get(&self, world: &World, path: &str, query: &[(&str, &str)]) -> Option<Value> {
        let url = format!("http://{}/api/v1/{path}", self.address);
        let url = reqwest::Url::parse_with_params(&url, query).expect("a URL");
        let response: TestResponse = world.try_send(world.http.get(url)).ok()?;
        let mut response = serde_json::from_str::<Value>(&response.body).ok()?;
        (response["status"] == "success").then(|| response["data"].take())
    }
}

fn read(name: &str) -> String {
    std::fs::read_to_string(format!("{FILES}/{name}")).expect("read a file in deploy/monitoring")
}

/// Extracts the metric names from queries.
fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|expected| expected.starts_with("atoll_") || expected.starts_with("process_")).collect()
}

fn scrape(world: &World) {
    let bin_dir = PathBuf::from(fixture("ATOLL_PROMETHEUS"));
    let rules = format!("{FILES}/alerts.yml");
    let result = Command::new(bin_dir.join("promtool")).args(["check", "rules", &rules]).output();
    assert!(result.expect("promtool runs").status.success());
    let unauthenticated = world.http.get(format!("{}/metrics", world.cluster.node(0).http));
    assert_eq!(world.send(unauthenticated).status, 401);
    // Generate some activity for the counters.
    drop(world.create_with(0, serde_json::json!({})));

    let dir = tempfile::tempdir().expect("create a temporary directory");
    let prometheus = Prometheus::start(world, &bin_dir.join("prometheus"), dir.path());

    world.eventually(TIMEOUT, || {
        let up =
            prometheus.get(world, "query", &[("query", "up{job=\"atoll\", node!=\"\", region!=\"\"} == 1")]);
        let nodes = up.as_ref().and_then(|up| up["result"].as_array()).map_or(0, Vec::len);
        (nodes == world.cluster.ready.nodes.len(), up)
    });
    world.eventually(TIMEOUT, || {
        let groups = prometheus.get(world, "rules", &[]).unwrap_or_default()["groups"].take();
        let rules: Vec<Value> = groups[0]["rules"].as_array().cloned().unwrap_or_default();
        (!rules.is_empty() && rules.iter().all(|rule| rule["health"] == "ok"), rules)
    });
    let (alerts, dashboard) = (read("alerts.yml"), read("dashboard.json"));
    let expected: BTreeSet<&str> =
        metric_names(&alerts).into_iter().chain(metric_names(&dashboard)).collect();
    let known = prometheus.get(world, "label/__name__/values", &[]).expect("a response");
    let known: BTreeSet<&str> = known.as_array().unwrap().iter().filter_map(Value::as_str).collect();
    let missing: Vec<_> = expected.difference(&known).filter(|name| **name != EXPIRY_METRIC).collect();
    assert!(missing.is_empty() && expected.len() > 10, "{missing:?}");
    let dashboard: Value = serde_json::from_str(&dashboard).expect("JSON");
    for query in queries(&dashboard) {
        let query = query.replace("$region", ".*");
        assert!(prometheus.get(world, "query", &[("query", &query)]).is_some(), "{query}");
    }
    let text = world.send(
        world
            .http
            .request(Method::GET, format!("{}/metrics", world.cluster.node(0).http))
            .bearer_auth(&world.cluster.ready.api_key),
    );
    lint(&bin_dir.join("promtool"), &text.expect(200).body);
}

fn queries(dashboard: &Value) -> Vec<&str> {
    let panels = dashboard["panels"].as_array().expect("panels").iter();
    let targets = panels.filter_map(|panel| panel["targets"].as_array()).flatten();
    targets.filter_map(|target| target["expr"].as_str()).collect()
}

/// Checks metric names, units and help texts with promtool.
fn lint(promtool: &Path, text: &str) {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let file = dir.path().join("metrics");
    std::fs::write(&file, text).expect("write the file");
    let input = std::fs::File::open(&file).expect("open the metrics file");
    let result =
        Command::new(promtool).args(["check", "metrics"]).stdin(input).output().expect("promtool runs");
    let output = [result.stdout, result.stderr].concat();
    assert!(result.status.success() && output.is_empty(), "{}", String::from_utf8_lossy(&output));
}
