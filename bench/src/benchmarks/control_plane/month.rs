//! Replays a busy month of writes at full speed to check that node disk and memory use level off.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::Result;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::Effort;
use crate::benchmarks::control_plane::commit::{put_labels, unique_value};
use crate::harness::cluster::{Cluster, remove};
use crate::harness::measure::Samples;
use crate::harness::process::Process;
use crate::harness::report::{Breakdown, Report};

/// 5,000 sandboxes a day, with seven Raft commands each.
const WRITES_PER_WEEK: usize = 245_000;
const WEEKS: usize = 4;
const CLIENTS: usize = 64;

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let (sandbox, nodes, writes) =
        (&cluster.create(0).await?, cluster.nodes(), effort.samples(WRITES_PER_WEEK));
    let mut rows = Vec::new();
    for week in 1..=WEEKS {
        let write = |number| async move {
            put_labels(cluster, number % nodes.len(), sandbox, &unique_value(week, number)).await
        };
        stream::iter(0..writes).map(Ok).try_for_each_concurrent(CLIENTS, write).await?;
        let disks = nodes
            .iter()
            .map(|node| disk_usage_mib(&node.data_dir.join("consensus")))
            .collect::<Result<_>>()?;
        let memory = nodes
            .iter()
            .map(|node| Ok(Process::from_pid(node.pid)?.memory()?.resident))
            .collect::<Result<_>>()?;
        rows.push((
            (week * writes).to_string(),
            vec![Samples::from_mebibytes(disks)?, Samples::from_mebibytes(memory)?],
        ));
    }
    let columns = vec!["Raft directory size per node".to_owned(), "resident memory".to_owned()];
    report.add_breakdown(Breakdown { label: "writes".to_owned(), columns, rows });
    report.note(format!("Month: {CLIENTS} clients replace the labels of one sandbox, through all nodes."));
    remove(cluster, sandbox).await
}

/// Returns the directory's disk usage. Tolerates files that are created or deleted concurrently.
fn disk_usage_mib(dir: &Path) -> Result<f64> {
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage_mib(&entry.path()),
        metadata => Ok(metadata.map_or(0, |metadata| metadata.blocks()) as f64 / 2048.0),
    };
    std::fs::read_dir(dir)?.flatten().map(size).sum()
}
