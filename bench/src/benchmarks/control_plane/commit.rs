//! Compares Raft commits through the API with etcd: single-client latency and concurrent throughput. Both use
//! the same disk, HTTP client and value size.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use reqwest::{Method, RequestBuilder};
use serde_json::json;

use crate::Effort;
use crate::baselines::etcd::Etcd;
use crate::benchmarks::sandboxes::idle::supervisors;
use crate::harness::cluster::{Cluster, Sandbox, remove, send_ok};
use crate::harness::measure::{Load, Request, Samples, Unit, drive, timed};
use crate::harness::process::Process;
use crate::harness::report::Report;

const ROUNDS: usize = 2_000;
const WARM_UPS: usize = 20;
const CLIENTS: usize = 64;
const SLICES: usize = 4;
/// Four slices give each system ten seconds in total.
const SLICE: Duration = Duration::from_millis(2_500);
const WARM_UP: Duration = Duration::from_secs(1);
const SYNC_BYTES: usize = 4096;

pub async fn measure(cluster: &Cluster, work_dir: &Path, effort: Effort, report: &mut Report) -> Result<()> {
    let etcd = Arc::new(Etcd::start(work_dir).await?);
    let sandbox = cluster.create(0).await?;
    let result = async {
        latency(cluster, &etcd, &sandbox, work_dir, effort, report).await?;
        for spread in [Spread::Leader, Spread::All] {
            throughput(cluster, &etcd, &sandbox, spread, effort, report).await?;
        }
        let memory = cluster.nodes().iter().map(|node| Process::from_pid(node.pid)?.memory());
        let memory = memory.collect::<Result<Vec<_>>>()?;
        let resident = Samples::from_mebibytes(memory.iter().map(|memory| memory.resident).collect())?;
        report.figure("resident memory per node after the run", &resident, "≤ 60 MB");
        let anonymous = Samples::from_mebibytes(memory.iter().map(|memory| memory.anonymous).collect())?;
        report.figure("… excluding file-backed pages", &anonymous, "–");
        Ok(())
    };
    let result = result.await;
    remove(cluster, &sandbox).await?;
    report.note(
        "Commit: compares `PUT /api/sandbox/{id}/labels` with etcd 3.4's `PUT` through its HTTP/JSON \
         gateway (not gRPC). Both have three members and use the same disk, keep-alive HTTP client and \
         value size. Atoll responds once the receiving node has applied the write.",
    );
    result
}

async fn latency(
    cluster: &Cluster,
    etcd: &Etcd,
    sandbox: &Sandbox,
    work_dir: &Path,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let leader = cluster.region_leader().await?;
    let follower = cluster.next_node(leader);
    let mut file = tempfile::tempfile_in(work_dir).context("create a file to fsync")?;
    let [mut atoll_leader, mut etcd_leader, mut atoll_follower, mut etcd_follower] =
        [const { Load::new() }; 4];
    let mut syncs = Load::new();
    for round in 0..WARM_UPS + effort.samples(ROUNDS) {
        let value = unique_value(0, round);
        let attempts = [
            (timed(put_labels(cluster, leader, sandbox, &value)).await, &mut atoll_leader),
            (timed(etcd.put(etcd.leader, "labels", &labels(&value))).await, &mut etcd_leader),
            (timed(put_labels(cluster, follower, sandbox, &value)).await, &mut atoll_follower),
            (timed(etcd.put(etcd.follower(), "labels", &labels(&value))).await, &mut etcd_follower),
            (timed(async { sync_once(&mut file) }).await, &mut syncs),
        ];
        for (outcome, load) in attempts {
            if round >= WARM_UPS {
                load.add(outcome);
            }
        }
    }
    report.note(format!(
        "One client: failed requests, excluded from the results: {} for Atoll, {} for etcd.",
        atoll_leader.failed + atoll_follower.failed,
        etcd_leader.failed + etcd_follower.failed
    ));
    let [atoll_leader, etcd_leader, atoll_follower, etcd_follower, syncs] =
        [atoll_leader, etcd_leader, atoll_follower, etcd_follower, syncs]
            .map(|load| load.check_error_rate().map(|()| load.latencies));
    let etcd_leader = Samples::from_latencies(etcd_leader?)?;
    let atoll_leader = Samples::from_latencies(atoll_leader?)?;
    report.compare(
        "commit, 1 client, through the leader",
        &atoll_leader,
        "etcd, through the leader",
        &etcd_leader,
    );
    report.compare(
        "commit, 1 client, through another node",
        &Samples::from_latencies(atoll_follower?)?,
        "etcd, through a follower",
        &Samples::from_latencies(etcd_follower?)?,
    );
    let floor = format!("one {SYNC_BYTES} byte append + fdatasync on the same disk");
    report.compare(
        "commit, 1 client, through the leader",
        &atoll_leader,
        &floor,
        &Samples::from_latencies(syncs?)?,
    );
    Ok(())
}

/// The nodes that clients send requests to.
#[derive(Clone, Copy)]
enum Spread {
    Leader,
    All,
}

async fn throughput(
    cluster: &Cluster,
    etcd: &Arc<Etcd>,
    sandbox: &Sandbox,
    spread: Spread,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let (route, nodes, members): (_, Vec<usize>, Vec<usize>) = match spread {
        Spread::Leader => ("through the leader", vec![cluster.region_leader().await?], vec![etcd.leader]),
        Spread::All => {
            ("over all nodes", (0..cluster.nodes().len()).collect(), (0..etcd.members()).collect())
        }
    };
    let (our_processes, their_processes) = (supervisors(cluster)?, etcd.processes()?);
    let requests: Vec<RequestBuilder> =
        nodes.into_iter().map(|node| labels_request(cluster, node, sandbox)).collect();
    let atoll: Arc<Request> = Arc::new(move |client, number| {
        let request = requests[client % requests.len()].try_clone().expect("a request without a body");
        let body = json!({ "labels": { "bench": unique_value(client, number) } });
        Box::pin(async move { send_ok(request.json(&body)).await.map(drop) })
    });
    let etcd = etcd.clone();
    let reference: Arc<Request> = Arc::new(move |client, number| {
        let (etcd, member) = (etcd.clone(), members[client % members.len()]);
        Box::pin(async move { etcd.put(member, "labels", &labels(&unique_value(client, number))).await })
    });
    for side in [&atoll, &reference] {
        drive(CLIENTS, WARM_UP, side.clone()).await?;
    }
    let (mut ours, mut theirs) = (Measurements::default(), Measurements::default());
    for _ in 0..effort.samples(SLICES) {
        ours.run_slice(&atoll, &our_processes).await?;
        theirs.run_slice(&reference, &their_processes).await?;
    }
    let name = format!("etcd, {route}");
    report.compare(
        &format!("commits, {CLIENTS} clients {route}"),
        &Samples::from_rates(ours.rates)?,
        &name,
        &Samples::from_rates(theirs.rates)?,
    );
    report.compare(
        "… latency per commit",
        &Samples::from_latencies(ours.latencies)?,
        &name,
        &Samples::from_latencies(theirs.latencies)?,
    );
    let [our_writes, their_writes] =
        [ours.written, theirs.written].map(|kib| Samples::new(kib, Unit::Kibibytes));
    report.compare("… bytes written per commit, across the three disks", &our_writes?, &name, &their_writes?);
    report.note(format!(
        "Throughput {route}: {SLICES} alternating runs of {} s per system; failed requests: {} for Atoll, \
         {} for etcd.",
        SLICE.as_secs_f64(),
        ours.failed,
        theirs.failed
    ));
    Ok(())
}

#[derive(Default)]
struct Measurements {
    rates: Vec<f64>,
    /// KiB written per commit.
    written: Vec<f64>,
    latencies: Vec<Duration>,
    failed: usize,
}

impl Measurements {
    async fn run_slice(&mut self, request: &Arc<Request>, processes: &[Process]) -> Result<()> {
        let written = || processes.iter().map(|process| process.written_bytes()).sum::<Result<u64>>();
        let before = written()?;
        let load = drive(CLIENTS, SLICE, request.clone()).await?;
        load.check_error_rate()?;
        self.written.push((written()? - before) as f64 / 1024.0 / load.latencies.len() as f64);
        self.rates.push(load.per_second());
        self.failed += load.failed;
        self.latencies.extend(load.latencies);
        Ok(())
    }
}

fn labels_request(cluster: &Cluster, node: usize, sandbox: &Sandbox) -> RequestBuilder {
    cluster.api(node, Method::PUT, &format!("/sandbox/{}/labels", sandbox.id))
}

async fn put_labels(cluster: &Cluster, node: usize, sandbox: &Sandbox, value: &str) -> Result<()> {
    let body = json!({ "labels": { "bench": value } });
    send_ok(labels_request(cluster, node, sandbox).json(&body)).await.map(drop)
}

/// Returns the value to store in etcd, which equals the request body sent to Atoll.
fn labels(value: &str) -> String {
    json!({ "labels": { "bench": value } }).to_string()
}

/// Returns a unique 40-character value, so that no commit is a no-op.
fn unique_value(client: usize, number: usize) -> String {
    format!("{client:08}{number:032}")
}

fn sync_once(file: &mut File) -> Result<()> {
    file.write_all(&[7; SYNC_BYTES]).context("append")?;
    file.sync_data().context("sync")
}
