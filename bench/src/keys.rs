//! Measures how long an API key revocation takes to reach every node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::Effort;
use crate::cluster::{Cluster, good, http_client};
use crate::measure::Samples;
use crate::report::Report;

const KEYS: usize = 200;
const PATIENCE: Duration = Duration::from_secs(10);

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let http = http_client()?;
    let mut latencies = Vec::new();
    for number in 0..effort.samples(KEYS) {
        let door = number % cluster.nodes().len();
        let made =
            good(cluster.api(door, Method::POST, "/api-keys").json(&json!({ "name": "brief" }))).await?;
        let made: Value = serde_json::from_str(&made)?;
        let key = made["value"].as_str().context("the key's value")?;
        let asks = || {
            cluster
                .nodes()
                .iter()
                .map(|node| http.get(format!("{}/api/api-keys/current", node.http)).bearer_auth(key))
        };
        for ask in asks() {
            good(ask).await?;
        }
        let began = Instant::now();
        good(cluster.api(door, Method::DELETE, "/api-keys/brief")).await?;
        for ask in asks() {
            while ask.try_clone().context("a request without a body")?.send().await?.status()
                != StatusCode::UNAUTHORIZED
            {
                ensure!(began.elapsed() < PATIENCE, "a node still accepts the deleted key");
            }
        }
        latencies.push(began.elapsed());
    }
    report.figure(
        "delete of a key asked for → all nodes refuse it",
        &Samples::of_latencies(latencies)?,
        "≤ 1 s",
    );
    report.note("Keys: deleted through the nodes in turn; each node has just accepted the key.");
    Ok(())
}
