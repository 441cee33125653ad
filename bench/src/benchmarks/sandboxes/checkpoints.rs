//! Measures the overhead of checkpoints on creates, commands and idle sandboxes, and how long a checkpoint
//! stalls a process.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use reqwest::Method;
use serde_json::{Value, json};

use crate::Effort;
use crate::benchmarks::sandboxes::idle::supervisors;
use crate::harness::cluster::{Cluster, Sandbox, remove, send_ok};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const PAIRS: usize = 100;
const IDLE: usize = 200;
/// Number of idle measurement windows. Half of them run without checkpoints.
const WINDOWS: usize = 8;
const WINDOW: Duration = Duration::from_secs(30);
/// Time for the checkpoints triggered by a create or a label change to finish.
const SETTLE: Duration = Duration::from_secs(70);
const PAUSES: usize = 10;
const SIZES_MB: [u32; 2] = [10, 300];
/// A script that prints its longest stall in microseconds.
const STALL_PROBE: &str = "python3 -c \"
import time
end = time.monotonic() + 6
last, longest = time.monotonic(), 0
while last < end:
    time.sleep(0.001)
    now = time.monotonic()
    longest, last = max(longest, now - last), now
print(int(longest * 1e6))\"";

const ENABLED: &str = "60";
const DISABLED: &str = "0";

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    latencies(cluster, effort, report).await?;
    pauses(cluster, effort, report).await?;
    idle(cluster, effort, report).await
}

async fn create(cluster: &Cluster, node: usize, interval: &str) -> Result<Sandbox> {
    cluster.create_with(node, json!({ "labels": { "atoll/checkpoint-interval": interval } })).await
}

async fn latencies(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let (mut creates, mut execs) = ([vec![], vec![]], [vec![], vec![]]);
    for round in 0..effort.samples(PAIRS) {
        // Alternate which variant runs first.
        for offset in 0..2 {
            let variant = (round + offset) % 2;
            let (elapsed, sandbox) =
                timed(create(cluster, round % cluster.nodes().len(), [ENABLED, DISABLED][variant])).await?;
            creates[variant].push(elapsed);
            for _ in 0..4 {
                execs[variant].push(timed(cluster.exec(sandbox.owner, &sandbox.id, "true")).await?.0);
            }
            remove(cluster, &sandbox).await?;
        }
    }
    for (label, [with, without]) in [("create", creates), ("exec", execs)] {
        let (with, without) = (Samples::from_latencies(with)?, Samples::from_latencies(without)?);
        report.compare(&format!("{label}, with checkpoints"), &with, "without", &without);
    }
    Ok(())
}

/// Measures stalls during a checkpoint of freshly written data.
async fn pauses(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let sandbox = create(cluster, 0, DISABLED).await?;
    let path = format!("/sandbox/{}/backup", sandbox.id);
    for megabytes in SIZES_MB {
        let (mut saved, mut baseline) = (vec![], vec![]);
        for _ in 0..effort.samples(PAUSES) {
            let write = format!("sh -c 'head -c {megabytes}000000 /dev/urandom > ~/changed'");
            cluster.exec(sandbox.owner, &sandbox.id, &write).await?;
            let save = async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                send_ok(cluster.api(sandbox.owner, Method::POST, &path)).await
            };
            let (output, saving) = tokio::join!(cluster.exec(sandbox.owner, &sandbox.id, STALL_PROBE), save);
            saving?;
            saved.push(microseconds(&output?)?);
            baseline.push(microseconds(&cluster.exec(sandbox.owner, &sandbox.id, STALL_PROBE).await?)?);
        }
        let label = format!("a program's longest stall, {megabytes} MB changed");
        let (saved, baseline) = (Samples::from_latencies(saved)?, Samples::from_latencies(baseline)?);
        report.compare(&label, &saved, "no checkpoint", &baseline);
    }
    remove(cluster, &sandbox).await
}

fn microseconds(text: &str) -> Result<Duration> {
    Ok(Duration::from_micros(text.trim().parse().context("parse the stall duration")?))
}

async fn idle(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let mut sandboxes = Vec::new();
    let result = async {
        for number in 0..effort.samples(IDLE) {
            sandboxes.push(create(cluster, number % cluster.nodes().len(), DISABLED).await?);
        }
        let mut used = [vec![], vec![]];
        for window in 0..effort.samples(WINDOWS) {
            let variant = window % 2;
            let labels = [ENABLED, DISABLED]
                .map(|interval| json!({ "labels": { "atoll/checkpoint-interval": interval } }));
            for sandbox in &sandboxes {
                let path = format!("/sandbox/{}/labels", sandbox.id);
                let _: Value = serde_json::from_str(
                    &send_ok(cluster.api(sandbox.owner, Method::PUT, &path).json(&labels[variant])).await?,
                )?;
            }
            tokio::time::sleep(SETTLE).await;
            let (start, before) = (Instant::now(), cpu_time(cluster)?);
            tokio::time::sleep(WINDOW).await;
            let spent = cpu_time(cluster)? - before;
            used[variant].push(spent.div_f64(start.elapsed().as_secs_f64()));
        }
        let [with, without] = used;
        let (with, without) = (Samples::from_latencies(with)?, Samples::from_latencies(without)?);
        let label =
            format!("Atoll's CPU time per second, {} idle sandboxes, with checkpoints", sandboxes.len());
        report.compare(&label, &with, "without", &without);
        anyhow::Ok(())
    };
    let result = result.await;
    for sandbox in &sandboxes {
        remove(cluster, sandbox).await?;
    }
    report.note(
        "Checkpoints: compares `atoll/checkpoint-interval` 60 with 0. Targets: every ratio ≤ 1.05 ×, and a \
         longest stall ≤ 50 ms with 10 MB changed.",
    );
    result
}

fn cpu_time(cluster: &Cluster) -> Result<Duration> {
    supervisors(cluster)?.into_iter().map(|process| process.cpu_time()).sum()
}
