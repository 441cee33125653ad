//! Measures how long an API key revocation takes to reach every node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::Effort;
use crate::harness::cluster::{Cluster, http_client, send_ok};
use crate::harness::measure::Samples;
use crate::harness::report::Report;

const KEYS: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(10);

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let http = http_client()?;
    let mut latencies = Vec::new();
    for number in 0..effort.samples(KEYS) {
        let entry_node = number % cluster.nodes().len();
        let created =
            send_ok(cluster.api(entry_node, Method::POST, "/api-keys").json(&json!({ "name": "brief" })))
                .await?;
        let created: Value = serde_json::from_str(&created)?;
        let key = created["value"].as_str().context("the key's value")?;
        let requests = || {
            cluster
                .nodes()
                .iter()
                .map(|node| http.get(format!("{}/api/api-keys/current", node.http)).bearer_auth(key))
        };
        for request in requests() {
            send_ok(request).await?;
        }
        let start = Instant::now();
        send_ok(cluster.api(entry_node, Method::DELETE, "/api-keys/brief")).await?;
        for request in requests() {
            while request.try_clone().context("a request without a body")?.send().await?.status()
                != StatusCode::UNAUTHORIZED
            {
                ensure!(start.elapsed() < TIMEOUT, "a node still accepts the deleted key");
            }
        }
        latencies.push(start.elapsed());
    }
    report.figure(
        "API key delete request → all nodes reject the key",
        &Samples::from_latencies(latencies)?,
        "≤ 1 s",
    );
    report.note(
        "Keys: deletes go round-robin across the nodes. Every node accepted the key just before its \
         deletion.",
    );
    Ok(())
}
