//! Measures the overhead of checkpoints on creates, commands and idle sandboxes, and how long a checkpoint
//! stalls a process.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use reqwest::Method;
use serde_json::{Value, json};

use crate::Effort;
use crate::cluster::{Cluster, Sandbox, good, remove};
use crate::idle::supervisors;
use crate::measure::{Samples, timed};
use crate::report::Report;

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
const WATCH: &str = "python3 -c \"
import time
end = time.monotonic() + 6
last, longest = time.monotonic(), 0
while last < end:
    time.sleep(0.001)
    now = time.monotonic()
    longest, last = max(longest, now - last), now
print(int(longest * 1e6))\"";

const WITH: &str = "60";
const WITHOUT: &str = "0";

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    latencies(cluster, effort, report).await?;
    pauses(cluster, effort, report).await?;
    idle(cluster, effort, report).await
}

async fn create(cluster: &Cluster, node: usize, interval: &str) -> Result<Sandbox> {
    cluster.create_as(node, json!({ "labels": { "atoll/checkpoint-interval": interval } })).await
}

async fn latencies(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let (mut creates, mut execs) = ([vec![], vec![]], [vec![], vec![]]);
    for round in 0..effort.samples(PAIRS) {
        // Alternate which variant runs first.
        for turn in 0..2 {
            let which = (round + turn) % 2;
            let (took, sandbox) =
                timed(create(cluster, round % cluster.nodes().len(), [WITH, WITHOUT][which])).await?;
            creates[which].push(took);
            for _ in 0..4 {
                execs[which].push(timed(cluster.exec(sandbox.owner, &sandbox.id, "true")).await?.0);
            }
            remove(cluster, &sandbox).await?;
        }
    }
    for (what, [with, without]) in [("create", creates), ("exec", execs)] {
        let (with, without) = (Samples::of_latencies(with)?, Samples::of_latencies(without)?);
        report.compare(&format!("{what}, with checkpoints"), &with, "without", &without);
    }
    Ok(())
}

/// Measures stalls during a checkpoint of freshly written data.
async fn pauses(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let sandbox = create(cluster, 0, WITHOUT).await?;
    let path = format!("/sandbox/{}/backup", sandbox.id);
    for megabytes in SIZES_MB {
        let (mut saved, mut undisturbed) = (vec![], vec![]);
        for _ in 0..effort.samples(PAUSES) {
            let write = format!("sh -c 'head -c {megabytes}000000 /dev/urandom > ~/changed'");
            cluster.exec(sandbox.owner, &sandbox.id, &write).await?;
            let save = async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                good(cluster.api(sandbox.owner, Method::POST, &path)).await
            };
            let (seen, saving) = tokio::join!(cluster.exec(sandbox.owner, &sandbox.id, WATCH), save);
            saving?;
            saved.push(microseconds(&seen?)?);
            undisturbed.push(microseconds(&cluster.exec(sandbox.owner, &sandbox.id, WATCH).await?)?);
        }
        let what = format!("longest time that a program stands still, {megabytes} MB changed");
        let (saved, undisturbed) = (Samples::of_latencies(saved)?, Samples::of_latencies(undisturbed)?);
        report.compare(&what, &saved, "no checkpoint", &undisturbed);
    }
    remove(cluster, &sandbox).await
}

fn microseconds(text: &str) -> Result<Duration> {
    Ok(Duration::from_micros(text.trim().parse().context("parse the stall duration")?))
}

async fn idle(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let mut sandboxes = Vec::new();
    let measured = async {
        for number in 0..effort.samples(IDLE) {
            sandboxes.push(create(cluster, number % cluster.nodes().len(), WITHOUT).await?);
        }
        let mut used = [vec![], vec![]];
        for window in 0..effort.samples(WINDOWS) {
            let which = window % 2;
            let labels = [WITH, WITHOUT]
                .map(|interval| json!({ "labels": { "atoll/checkpoint-interval": interval } }));
            for sandbox in &sandboxes {
                let path = format!("/sandbox/{}/labels", sandbox.id);
                let _: Value = serde_json::from_str(
                    &good(cluster.api(sandbox.owner, Method::PUT, &path).json(&labels[which])).await?,
                )?;
            }
            tokio::time::sleep(SETTLE).await;
            let (began, before) = (Instant::now(), cpu_time(cluster)?);
            tokio::time::sleep(WINDOW).await;
            let spent = cpu_time(cluster)? - before;
            used[which].push(spent.div_f64(began.elapsed().as_secs_f64()));
        }
        let [with, without] = used;
        let (with, without) = (Samples::of_latencies(with)?, Samples::of_latencies(without)?);
        let what =
            format!("CPU time of ours in a second, {} idle sandboxes, with checkpoints", sandboxes.len());
        report.compare(&what, &with, "without", &without);
        anyhow::Ok(())
    };
    let measured = measured.await;
    for sandbox in &sandboxes {
        remove(cluster, sandbox).await?;
    }
    report.note("Checkpoints: `atoll/checkpoint-interval` 60 against 0. Target: each ≤ 1.05 ×, and a program stands still ≤ 50 ms with 10 MB changed.");
    measured
}

fn cpu_time(cluster: &Cluster) -> Result<Duration> {
    supervisors(cluster)?.into_iter().map(|process| process.cpu_time()).sum()
}
