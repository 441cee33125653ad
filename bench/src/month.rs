//! Replays a busy month of writes at full speed to check that node disk and memory use level off.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::Result;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::Effort;
use crate::cluster::{Cluster, remove};
use crate::commit::{put_labels, value_of};
use crate::measure::Samples;
use crate::process::Process;
use crate::report::{Breakdown, Report};

/// 5,000 sandboxes a day, with seven Raft commands each.
const WRITES_A_WEEK: usize = 245_000;
const WEEKS: usize = 4;
const CLIENTS: usize = 64;

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let (sandbox, nodes, writes) =
        (&cluster.create(0).await?, cluster.nodes(), effort.samples(WRITES_A_WEEK));
    let mut parts = Vec::new();
    for week in 1..=WEEKS {
        let write = |number| async move {
            put_labels(cluster, number % nodes.len(), sandbox, &value_of(week, number)).await
        };
        stream::iter(0..writes).map(Ok).try_for_each_concurrent(CLIENTS, write).await?;
        let disks =
            nodes.iter().map(|node| mebibytes(&node.data_dir.join("consensus"))).collect::<Result<_>>()?;
        let memory =
            nodes.iter().map(|node| Ok(Process::of(node.pid)?.memory()?.resident)).collect::<Result<_>>()?;
        parts.push((
            (week * writes).to_string(),
            vec![Samples::of_mebibytes(disks)?, Samples::of_mebibytes(memory)?],
        ));
    }
    let ways = vec!["a node's folder of Raft".to_owned(), "its resident memory".to_owned()];
    report.break_down(Breakdown { what: "writes".to_owned(), ways, parts });
    report.note(format!("Month: {CLIENTS} clients replace the labels of one sandbox, through all nodes."));
    remove(cluster, sandbox).await
}

/// Returns the directory's disk usage. Tolerates files that are created or deleted concurrently.
fn mebibytes(dir: &Path) -> Result<f64> {
    let of = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => mebibytes(&entry.path()),
        found => Ok(found.map_or(0, |found| found.blocks()) as f64 / 2048.0),
    };
    std::fs::read_dir(dir)?.flatten().map(of).sum()
}
