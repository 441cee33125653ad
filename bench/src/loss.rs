//! Measures sandbox failover time, the downtime of a planned move, and how soon writes resume after the
//! region's leader is killed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use serde_json::{Value, json};

use crate::Effort;
use crate::cluster::{Cluster, Sandbox, good};
use crate::measure::Samples;
use crate::nodes::Processes;
use crate::report::Report;

const LOSSES: usize = 50;
const MOVES: usize = 20;
const ELECTIONS: usize = 100;
const SERVES_WITHIN: Duration = Duration::from_secs(60);
const WRITERS: usize = 6;
const LOOK_EVERY: Duration = Duration::from_millis(20);
const WRITE: &str = "sh -c 'head -c 10000000 /dev/urandom > ~/changed'";

pub async fn measure(
    cluster: &Cluster,
    processes: &mut Processes<'_>,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    moves(cluster, effort, report).await?;
    losses(cluster, processes, effort, report).await?;
    elections(cluster, processes, effort, report).await
}

async fn losses(
    cluster: &Cluster,
    processes: &mut Processes<'_>,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let mut answered = Vec::new();
    for round in 0..effort.samples(LOSSES) {
        let sandbox = cluster.create(round % cluster.nodes().len()).await?;
        let through = cluster.another_than(sandbox.owner);
        cluster.exec(through, &sandbox.id, "sh -c 'echo kept > ~/file'").await?;
        save(cluster, through, &sandbox).await?;

        let killed_at = processes.kill(sandbox.owner).await?;
        // Each attempt blocks until the sandbox is back or the node times out the request.
        while cluster.exec(through, &sandbox.id, "sh -c 'grep kept ~/file'").await.is_err() {
            ensure!(killed_at.elapsed() < SERVES_WITHIN, "the sandbox did not recover");
        }
        answered.push(killed_at.elapsed());
        processes.restart(sandbox.owner).await?;
        cluster.delete(&sandbox).await?;
    }
    report.figure(
        "owner killed → the sandbox answers an exec through another node, with its file",
        &Samples::of_latencies(answered)?,
        "p99 ≤ 10 s",
    );
    report.note("Owner killed: SIGKILL to its node's process. Of the time, 6 s are `node_down_after_ms`.");
    Ok(())
}

async fn save(cluster: &Cluster, node: usize, sandbox: &Sandbox) -> Result<()> {
    let path = format!("/sandbox/{}/backup", sandbox.id);
    let shown: Value = serde_json::from_str(&good(cluster.api(node, Method::POST, &path)).await?)?;
    ensure!(shown["backupCopies"].as_u64() >= Some(2), "the checkpoint has no replica: {shown}");
    Ok(())
}

async fn moves(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let mut interrupted = Vec::new();
    for round in 0..effort.samples(MOVES) {
        let sandbox = cluster.create(round % cluster.nodes().len()).await?;
        let (owner, through) = (sandbox.owner, cluster.another_than(sandbox.owner));
        save(cluster, through, &sandbox).await?;
        cluster.exec(through, &sandbox.id, WRITE).await?;
        let node = format!("/cluster/nodes/{}", cluster.nodes()[owner].id);
        good(cluster.api(through, Method::PUT, &format!("{node}/cordon"))).await?;
        let drain = cluster.api(through, Method::POST, &format!("{node}/drain")).json(&json!({}));
        let step: Value = serde_json::from_str(&good(drain).await?)?;
        ensure!(step["moved"]["id"] == sandbox.id.as_str(), "a different sandbox was moved: {step}");
        let took_ms = step["moved"]["interruptionMs"].as_u64().context("the response has no interruptionMs")?;
        interrupted.push(Duration::from_millis(took_ms));
        good(cluster.api(through, Method::DELETE, &format!("{node}/cordon"))).await?;
        cluster.delete(&sandbox).await?;
    }
    report.figure(
        "planned move, interruption with 10 MB changed",
        &Samples::of_latencies(interrupted)?,
        "median ≤ 1 s",
    );
    report.note("Planned move: `atoll node drain`; from the moment that the sandbox is frozen until it serves on the other node.");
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
    let writing = (0..WRITERS).map(|number| write_on(cluster, &other, number));
    tokio::select! {
        measured = kills(cluster, processes, &sandbox, effort, report) => measured?,
        _ = futures_util::future::join_all(writing) => {}
    }
    cluster.delete(&sandbox).await?;
    cluster.delete(&other).await
}

async fn write_on(cluster: &Cluster, sandbox: &Sandbox, number: usize) {
    let (node, path) = (number % cluster.nodes().len(), format!("/sandbox/{}/labels", sandbox.id));
    for round in 0u64.. {
        let labels = json!({ "labels": { "round": round.to_string() } });
        if good(cluster.api(node, Method::PUT, &path).json(&labels)).await.is_err() {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

async fn kills(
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
        let through = cluster.another_than(leader);
        let killed_at = processes.kill(leader).await?;
        let labels = json!({ "labels": { "round": round.to_string() } });
        while good(cluster.api(through, Method::PUT, &path).json(&labels)).await.is_err() {
            ensure!(killed_at.elapsed() < SERVES_WITHIN, "no new leader");
        }
        acknowledged.push(killed_at.elapsed());
        processes.restart(leader).await?;
    }
    report.figure(
        "leader of the region killed while others write → next write acknowledged",
        &Samples::of_latencies(acknowledged)?,
        "p99 ≤ 1.5 s",
    );
    Ok(())
}
