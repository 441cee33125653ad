//! Measures memory per idle sandbox, and whether creates slow down as sandboxes accumulate.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::Effort;
use crate::harness::cluster::{Cluster, Sandbox, remove};
use crate::harness::host_resources::HostResources;
use crate::harness::measure::{Samples, timed};
use crate::harness::process::{Process, memory_available};
use crate::harness::report::Report;

/// Unmeasured sandboxes that warm the caches and are deleted before the run.
const WARM_UPS: usize = 6;
/// Time for background work to finish after a create or delete.
const SETTLE: Duration = Duration::from_secs(3);
/// Time for new sandboxes to take their first checkpoint and become idle. The first decile of creates
/// finishes before any checkpoint is due.
const QUIESCE_DELAY: Duration = Duration::from_secs(20);

pub async fn measure(cluster: &Cluster, count: usize, effort: Effort, report: &mut Report) -> Result<()> {
    for number in 0..WARM_UPS {
        let sandbox = cluster.create(number % cluster.nodes().len()).await?;
        remove(cluster, &sandbox).await?;
    }
    let mut sandboxes = Vec::new();
    let result = fill(cluster, effort.samples(count), &mut sandboxes, report).await;
    for sandbox in &sandboxes {
        remove(cluster, sandbox).await?;
    }
    result
}

async fn fill(
    cluster: &Cluster,
    count: usize,
    sandboxes: &mut Vec<Sandbox>,
    report: &mut Report,
) -> Result<()> {
    tokio::time::sleep(SETTLE).await;
    let (pss_before, available_before) = (supervisor_pss(cluster)?, memory_available()?);
    let mut latencies = Vec::new();
    let decile = (count / 10).max(1);
    for number in 0..count {
        if number == count - decile {
            tokio::time::sleep(QUIESCE_DELAY).await;
        }
        let (elapsed, sandbox) = timed(cluster.create(number % cluster.nodes().len()))
            .await
            .with_context(|| format!("create number {} of {count}", number + 1))?;
        latencies.push(elapsed);
        sandboxes.push(sandbox);
    }
    tokio::time::sleep(SETTLE).await;
    let (pss_after, available_after) = (supervisor_pss(cluster)?, memory_available()?);
    let (mut resident, mut proportional) = (vec![], vec![]);
    for sandbox in sandboxes.iter() {
        let memory = HostResources::find(cluster, sandbox).await?.daemon().await?.memory()?;
        resident.push(memory.resident);
        proportional.push(memory.proportional);
    }
    let last = sandboxes.last().context("no sandbox was created")?;
    cluster
        .exec(cluster.next_node(last.owner), &last.id, "true")
        .await
        .context("exec in the last sandbox")?;

    let share = (pss_after - pss_before) / count as f64;
    let single_sample = |mebibytes: f64| Samples::from_mebibytes(vec![mebibytes]);
    let totals: Vec<f64> = resident.iter().map(|resident| resident + share).collect();
    report.figure("Atoll's memory per idle sandbox", &Samples::from_mebibytes(totals)?, "≤ 5 MB");
    report.figure("… daemon (RSS)", &Samples::from_mebibytes(resident)?, "–");
    report.figure("… daemon (PSS)", &Samples::from_mebibytes(proportional)?, "–");
    report.figure("… runner, zygote and node", &single_sample(share)?, "–");
    let host = (available_before - available_after) / count as f64;
    report.figure("host memory used per idle sandbox", &single_sample(host)?, "–");

    let tenth = |from: usize| Samples::from_latencies(latencies[from..from + decile].iter().copied());
    let first = tenth(0)?;
    let (last, before) = (tenth(count - decile)?, tenth(count.saturating_sub(2 * decile))?);
    report.compare(
        &format!("create, the last tenth of {count}, with the others idle"),
        &last,
        "the first tenth",
        &first,
    );
    report.compare(
        "… the previous tenth, during the others' first checkpoints",
        &before,
        "the first tenth",
        &first,
    );
    report.note(format!(
        "Idle: {count} sandboxes are created sequentially, round-robin across the nodes, and left idle, \
         with a pause of {QUIESCE_DELAY:?} before the last tenth. Target: the last create ≤ 1.3 × the \
         first. The row for runner, zygote (with pre-warmed inits) and node is their PSS growth on all \
         nodes, per sandbox. Host memory includes kernel memory, and is the drop in `MemAvailable`: \
         {available_before:.0} → {available_after:.0} MiB."
    ));
    Ok(())
}

/// Returns the total PSS of the supervisor processes in MiB.
fn supervisor_pss(cluster: &Cluster) -> Result<f64> {
    supervisors(cluster)?.into_iter().map(|process| Ok(process.memory()?.proportional)).sum()
}

/// Returns every node, runner and zygote process.
pub fn supervisors(cluster: &Cluster) -> Result<Vec<Process>> {
    let mut all = Vec::new();
    for node in cluster.nodes() {
        let pid_file = node.state_dir().join("runner.pid");
        let runner =
            std::fs::read_to_string(&pid_file).with_context(|| format!("read {}", pid_file.display()))?;
        let runner = Process::from_pid(runner.trim().parse().context("parse the runner's pid")?)?;
        all.extend(runner.children_with("zygote")?);
        all.extend([Process::from_pid(node.pid)?, runner]);
    }
    Ok(all)
}
