//! Measures the success rate, latency and total time of 100 concurrent creates spread across the nodes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::future::join_all;

use crate::Effort;
use crate::harness::cluster::{Cluster, Sandbox, remove};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const CONCURRENCY: usize = 100;
const ROUNDS: usize = 3;

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let concurrency = effort.samples(CONCURRENCY);
    let rounds = effort.samples(ROUNDS);
    let (mut latencies, mut wall_times, mut failures) = (vec![], vec![], vec![]);
    for _ in 0..rounds {
        let start = Instant::now();
        let creates = (0..concurrency).map(|number| timed(cluster.create(number % cluster.nodes().len())));
        let created: Vec<Result<(Duration, Sandbox)>> = join_all(creates).await;
        wall_times.push(start.elapsed());
        let mut sandboxes = Vec::new();
        for created in created {
            match created {
                Ok((latency, sandbox)) => {
                    latencies.push(latency);
                    sandboxes.push(sandbox);
                }
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
        for sandbox in &sandboxes {
            remove(cluster, sandbox).await?;
        }
    }
    let requested = concurrency * rounds;
    let first_failure = failures.first().cloned();
    report.note(format!(
        "Concurrent creates: {rounds} rounds of {concurrency}, round-robin across the nodes; {} of \
         {requested} succeeded (target: all){}. A create returns once the sandbox's daemon is ready.",
        latencies.len(),
        first_failure.iter().map(|first| format!(", the first failure: {first}")).collect::<String>()
    ));
    let latencies = Samples::from_latencies(latencies);
    let latencies =
        latencies.with_context(|| first_failure.unwrap_or_else(|| "no creates were attempted".into()))?;
    report.figure(
        &format!("{concurrency} concurrent creates, each"),
        &latencies,
        "median ≤ 700 ms on 2 cores",
    );
    report.figure(
        &format!("{concurrency} concurrent creates, all"),
        &Samples::from_latencies(wall_times)?,
        "–",
    );
    Ok(())
}
