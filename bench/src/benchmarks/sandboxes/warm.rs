//! Measures a warm pool create with `env` and `user` set, up to the create response and the first exec
//! response.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::Effort;
use crate::harness::cluster::{Cluster, remove, send_ok};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const ROUNDS: usize = 200;
const WARM_UPS: usize = 2;
const POOL_SIZE: f64 = 4.0;
const REFILL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Prints the user and the variable, to verify that the claim applied both to an already running sandbox.
const VERIFY_COMMAND: &str = "echo \"$(id -un) $ATOLL_BENCH\"";

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let request = json!({ "snapshot": cluster.default_snapshot(), "pool": POOL_SIZE });
    let response = cluster.api(0, Method::POST, "/warm-pools").json(&request).send().await?;
    if response.status() == StatusCode::NOT_FOUND {
        eprintln!("   skipped: this build has no warm pools");
        report.note("Warm creates were skipped: the nodes return 404 for `/warm-pools`.");
        return Ok(());
    }
    let (status, body) = (response.status(), response.text().await?);
    ensure!(status.is_success(), "creating a warm pool returned {status}: {body}");
    let pool: Value = serde_json::from_str(&body).context("parse the warm pool")?;
    let pool_id = pool["id"].as_str().context("the warm pool has no id")?;
    let result = claims(cluster, pool_id, effort, report).await;
    send_ok(cluster.api(0, Method::DELETE, &format!("/warm-pools/{pool_id}"))).await?;
    result
}

async fn claims(cluster: &Cluster, pool_id: &str, effort: Effort, report: &mut Report) -> Result<()> {
    let (mut creates, mut totals, mut remote_claims) = (vec![], vec![], 0);
    for round in 0..WARM_UPS + effort.samples(ROUNDS) {
        wait_until_full(cluster, pool_id).await?;
        let node = round % cluster.nodes().len();
        let value = format!("round-{round}");
        let request = json!({
            "snapshot": cluster.default_snapshot(),
            "user": "root",
            "env": { "ATOLL_BENCH": value },
        });
        let (total, (created, sandbox, output)) = timed(async {
            let (created, sandbox) = timed(cluster.create_with(node, request)).await?;
            let output = cluster.exec(node, &sandbox.id, VERIFY_COMMAND).await?;
            Ok((created, sandbox, output))
        })
        .await?;
        remove(cluster, &sandbox).await?;
        ensure!(output.trim() == format!("root {value}"), "asked for root and {value}, got {output:?}");
        if round >= WARM_UPS {
            creates.push(created);
            totals.push(total);
            remote_claims += usize::from(sandbox.owner != node);
        }
    }
    let count = creates.len();
    report.figure("warm create with env and user", &Samples::from_latencies(creates)?, "≤ 10 ms / ≤ 30 ms");
    report.figure("… including the first exec", &Samples::from_latencies(totals)?, "–");
    report.note(format!(
        "Warm: the pool of {POOL_SIZE} refills before each claim. Requests go round-robin across the \
         nodes, and {remote_claims} of {count} claims went through a node other than the owner. The first \
         command verifies the user and the environment variable."
    ));
    Ok(())
}

async fn wait_until_full(cluster: &Cluster, pool_id: &str) -> Result<()> {
    let deadline = Instant::now() + REFILL_TIMEOUT;
    loop {
        let pools: Value = serde_json::from_str(&send_ok(cluster.api(0, Method::GET, "/warm-pools")).await?)?;
        let pool = pools.as_array().and_then(|pools| pools.iter().find(|pool| pool["id"] == pool_id));
        let pool = pool.context("the warm pool is not in the list")?;
        if pool["currentSize"].as_f64() >= Some(POOL_SIZE) {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("the warm pool is not full within {REFILL_TIMEOUT:?}: {pool}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
