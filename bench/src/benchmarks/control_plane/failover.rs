//! Measures sandbox failover time, the downtime of a planned move, and how soon writes resume after the
//! region's leader is killed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use serde_json::{Value, json};

use crate::Effort;
use crate::harness::cluster::{Cluster, Sandbox, http_client, send_ok};
use crate::harness::measure::Samples;
use crate::harness::nodes::Processes;
use crate::harness::report::Report;

const FAILOVERS: usize = 10;
const MOVES: usize = 20;
const ELECTIONS: usize = 30;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const SERVICE_PORT: u16 = 8000;
const WRITERS: usize = 6;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const WRITE: &str = "sh -c 'head -c 10000000 /dev/urandom > ~/changed'";

pub async fn measure(
    cluster: &Cluster,
    processes: &mut Processes<'_>,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    moves(cluster, effort, report).await?;
    failovers(cluster, processes, effort, report).await?;
    elections(cluster, processes, effort, report).await
}

async fn failovers(
    cluster: &Cluster,
    processes: &mut Processes<'_>,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let (mut recovery_times, mut preview_times) = (Vec::new(), Vec::new());
    let http = http_client()?;
    for round in 0..effort.samples(FAILOVERS) {
        let sandbox = cluster.create(round % cluster.nodes().len()).await?;
        let entry_node = cluster.next_node(sandbox.owner);
        cluster.exec(entry_node, &sandbox.id, "sh -c 'echo kept > ~/file'").await?;
        declare_web_service(cluster, entry_node, &sandbox).await?;
        save(cluster, entry_node, &sandbox).await?;
        let url = format!("{}/file", cluster.nodes()[entry_node].http);
        let host = format!("{SERVICE_PORT}-{}.{}", sandbox.id, cluster.preview_domain());
        let preview = || send_ok(http.get(&url).header("host", &host));
        preview().await?;

        let killed_at = processes.kill(sandbox.owner).await?;
        let exec = || cluster.exec(entry_node, &sandbox.id, "sh -c 'grep kept ~/file'");
        let (exec_time, preview_time) =
            tokio::try_join!(recovery_time(killed_at, exec), recovery_time(killed_at, preview))?;
        recovery_times.push(exec_time);
        preview_times.push(preview_time);
        processes.restart(sandbox.owner).await?;
        cluster.delete(&sandbox).await?;
    }
    report.figure(
        "owner killed → an exec through another node reads the restored file",
        &Samples::from_latencies(recovery_times)?,
        "p99 ≤ 10 s",
    );
    report.figure(
        "the same failovers → a service's preview URL serves that file",
        &Samples::from_latencies(preview_times)?,
        "p99 ≤ 10 s",
    );
    report.note(
        "Owner killed: the node process receives SIGKILL. The time includes 6 s of `node_down_after_ms`.",
    );
    Ok(())
}

/// Repeats a request until it succeeds. Each attempt blocks until the sandbox is back or the node times out.
async fn recovery_time<F: Future<Output = Result<String>>>(
    killed_at: Instant,
    request: impl Fn() -> F,
) -> Result<Duration> {
    while let Err(error) = request().await {
        ensure!(killed_at.elapsed() < RECOVERY_TIMEOUT, "the sandbox did not recover: {error}");
    }
    Ok(killed_at.elapsed())
}

/// Serves the sandbox's home directory at a public preview URL.
async fn declare_web_service(cluster: &Cluster, node: usize, sandbox: &Sandbox) -> Result<()> {
    let path = format!("/sandbox/{}", sandbox.id);
    let spec =
        json!({ "command": format!("cd && python3 -m http.server {SERVICE_PORT}"), "port": SERVICE_PORT });
    send_ok(cluster.api(node, Method::PUT, &format!("{path}/services/web")).json(&spec)).await?;
    send_ok(cluster.api(node, Method::POST, &format!("{path}/public/true"))).await.map(drop)
}

async fn save(cluster: &Cluster, node: usize, sandbox: &Sandbox) -> Result<()> {
    let path = format!("/sandbox/{}/backup", sandbox.id);
    let body: Value = serde_json::from_str(&send_ok(cluster.api(node, Method::POST, &path)).await?)?;
    ensure!(body["backupCopies"].as_u64() >= Some(2), "the checkpoint has no replica: {body}");
    Ok(())
}

async fn moves(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let mut downtimes = Vec::new();
    for round in 0..effort.samples(MOVES) {
        let sandbox = cluster.create(round % cluster.nodes().len()).await?;
        let (owner, entry_node) = (sandbox.owner, cluster.next_node(sandbox.owner));
        save(cluster, entry_node, &sandbox).await?;
        cluster.exec(entry_node, &sandbox.id, WRITE).await?;
        let node = format!("/cluster/nodes/{}", cluster.nodes()[owner].id);
        send_ok(cluster.api(entry_node, Method::PUT, &format!("{node}/cordon"))).await?;
        let drain = cluster.api(entry_node, Method::POST, &format!("{node}/drain")).json(&json!({}));
        let step: Value = serde_json::from_str(&send_ok(drain).await?)?;
        ensure!(step["moved"]["id"] == sandbox.id.as_str(), "a different sandbox was moved: {step}");
        let downtime_ms =
            step["moved"]["interruptionMs"].as_u64().context("the response has no interruptionMs")?;
        downtimes.push(Duration::from_millis(downtime_ms));
        send_ok(cluster.api(entry_node, Method::DELETE, &format!("{node}/cordon"))).await?;
        cluster.delete(&sandbox).await?;
    }
    report.figure(
        "planned move, downtime with 10 MB changed",
        &Samples::from_latencies(downtimes)?,
        "median ≤ 1 s",
    );
    report.note(
        "Planned move: `atoll node drain`, timed from freezing the sandbox until it is ready on the new \
         node.",
    );
    Ok(())
}

/// Measures elections under write load, so that the followers' logs may differ when the leader dies.
async fn elections(
    cluster: &Cluster,
    processes: &mut Processes<'_>,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let (sandbox, other) = (cluster.create(0).await?, cluster.create(1).await?);
    let writers = (0..WRITERS).map(|number| write_continuously(cluster, &other, number));
    tokio::select! {
        measured = kill_leaders(cluster, processes, &sandbox, effort, report) => measured?,
        _ = futures_util::future::join_all(writers) => {}
    }
    cluster.delete(&sandbox).await?;
    cluster.delete(&other).await
}

async fn write_continuously(cluster: &Cluster, sandbox: &Sandbox, number: usize) {
    let (node, path) = (number % cluster.nodes().len(), format!("/sandbox/{}/labels", sandbox.id));
    for round in 0u64.. {
        let labels = json!({ "labels": { "round": round.to_string() } });
        if send_ok(cluster.api(node, Method::PUT, &path).json(&labels)).await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

async fn kill_leaders(
    cluster: &Cluster,
    processes: &mut Processes<'_>,
    sandbox: &Sandbox,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let path = format!("/sandbox/{}/labels", sandbox.id);
    let mut acknowledged = Vec::new();
    for round in 0..effort.samples(ELECTIONS) {
        let leader = cluster.region_leader().await?;
        let entry_node = cluster.next_node(leader);
        let killed_at = processes.kill(leader).await?;
        let labels = json!({ "labels": { "round": round.to_string() } });
        while send_ok(cluster.api(entry_node, Method::PUT, &path).json(&labels)).await.is_err() {
            ensure!(killed_at.elapsed() < RECOVERY_TIMEOUT, "no new leader");
        }
        acknowledged.push(killed_at.elapsed());
        processes.restart(leader).await?;
    }
    report.figure(
        "region leader killed under write load → next write acknowledged",
        &Samples::from_latencies(acknowledged)?,
        "p99 ≤ 1.5 s",
    );
    Ok(())
}
