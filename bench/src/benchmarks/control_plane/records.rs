//! Measures list latency, per-node overhead and create latency in a region with many records.
//!
//! The records are archived sandboxes, so no node runs them. They are appended to the region's log as
//! ordinary commands while the nodes are stopped, and are then replicated and snapshotted as usual.

#[path = "../../../benches/world/mod.rs"]
mod world;

use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use atoll_api::ids::{NodeId, OrganizationId, RegionName, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement, Resources};
use atoll_api::wire;
use atoll_consensus::Offline;
use atoll_consensus::state::region::{
    CaptureKind, CaptureOutcome, RegionCommand, RegionOutcome, RegionState, SavedDisk,
};
use atoll_mesh::stream::GroupName;
use futures_util::{SinkExt, StreamExt};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_util::task::AbortOnDropHandle;

use crate::Effort;
use crate::harness::cluster::{Cluster, remove, send_ok};
use crate::harness::measure::{Samples, timed};
use crate::harness::nodes::Processes;
use crate::harness::report::Report;

const FEW: usize = 100;
const LISTED: usize = 10_000;
const MANY: usize = 100_000;

const CREATES: usize = 120;
const LISTS: usize = 100;
const RESTARTS: usize = 9;
const SNAPSHOTS: usize = 5;
const WARM_UPS: usize = 3;
/// Time for background work from the previous step to finish.
const SETTLE: Duration = Duration::from_secs(5);
/// Allows for loading many records after a full cluster restart.
const RESTART_TIMEOUT: Duration = Duration::from_secs(600);

/// A fake node that provides capacity for the records. It is withdrawn before the real nodes start.
const FAKE_NODE: NodeId = NodeId(1);
const LIST_QUERIES: [(&str, &str); 3] = [
    ("the first page of a list", "/sandbox?limit=100"),
    ("… sorted by name, out", "/sandbox?limit=100&sort=name&order=asc"),
    ("… filtered by a label with no matches, out", "/sandbox?limit=100&labels=%7B%22none%22%3A%22has%22%7D"),
];

/// Measurements at one region size.
struct Cost {
    creates: Samples,
    restarts: Samples,
    memory: Samples,
}

pub async fn measure(
    cluster: &Cluster,
    processes: &mut Processes<'_>,
    work_dir: &Path,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let [few, listed, many] = [FEW, LISTED, MANY].map(|count| effort.samples(count));
    fill(cluster, processes, 0..few).await?;
    let before = Cost::measure(cluster, processes, effort).await?;
    fill(cluster, processes, few..listed).await?;
    lists(cluster, listed, effort, report).await?;
    let region = fill(cluster, processes, listed..many).await?;
    snapshots(region, work_dir, many, effort, report)?;
    lists(cluster, many, effort, report).await?;
    let after = Cost::measure(cluster, processes, effort).await?;

    let (with_many, with_few) = (format!("with {many} sandboxes"), format!("with {few}"));
    report.compare(&format!("create {with_many}"), &after.creates, &with_few, &before.creates);
    report.compare(&format!("restart of a node {with_many}"), &after.restarts, &with_few, &before.restarts);
    report.compare(
        &format!("memory of a node's process {with_many}"),
        &after.memory,
        &with_few,
        &before.memory,
    );
    report.note(format!(
        "Records: one organization has {few}, {listed} and {many} archived sandboxes. Target: create \
         latency ≤ 1.3 × the latency with {few}. Creates start real sandboxes, and every node has an SDK \
         subscribed to events. A restart is timed from SIGKILL until the node is ready. Creates and lists \
         go round-robin across the nodes, and lists use keep-alive connections."
    ));
    Ok(())
}

impl Cost {
    async fn measure(cluster: &Cluster, processes: &mut Processes<'_>, effort: Effort) -> Result<Cost> {
        tokio::time::sleep(SETTLE).await;
        let nodes = cluster.nodes().len();
        let memory = (0..nodes).map(|node| Ok(processes.process(node)?.memory()?.proportional));
        let memory = Samples::from_mebibytes(memory.collect::<Result<_>>()?)?;
        let mut listeners = Vec::new();
        for node in 0..nodes {
            listeners.push(listen(cluster, node).await?);
        }
        let mut creates = Vec::new();
        for number in 0..WARM_UPS + effort.samples(CREATES) {
            let (elapsed, sandbox) = timed(cluster.create(number % nodes)).await?;
            remove(cluster, &sandbox).await?;
            if number >= WARM_UPS {
                creates.push(elapsed);
            }
        }
        drop(listeners);
        let mut restarts = Vec::new();
        for number in 0..effort.samples(RESTARTS) {
            let killed_at = processes.kill(number % nodes).await?;
            processes.restart(number % nodes).await?;
            restarts.push(killed_at.elapsed());
        }
        let (creates, restarts) = (Samples::from_latencies(creates)?, Samples::from_latencies(restarts)?);
        Ok(Cost { creates, restarts, memory })
    }
}

/// Subscribes to events, as an SDK does when it creates its first sandbox.
async fn listen(cluster: &Cluster, node: usize) -> Result<AbortOnDropHandle<()>> {
    let (address, key) = cluster.endpoint(node)?;
    let url = format!("ws://{address}/api/socket.io/?EIO=4&transport=websocket");
    let (mut socket, _) = client_async(url, TcpStream::connect(address).await?).await?;
    socket.send(Message::text(format!("40{}", json!({ "token": key })))).await?;
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        while let Some(Ok(message)) = socket.next().await {
            let is_ping = matches!(message, Message::Text(text) if text.as_str() == "2");
            if is_ping && socket.send(Message::text("3")).await.is_err() {
                return;
            }
        }
    })))
}

async fn lists(cluster: &Cluster, count: usize, effort: Effort, report: &mut Report) -> Result<()> {
    tokio::time::sleep(SETTLE).await;
    for (label, path) in LIST_QUERIES {
        let mut latencies = Vec::new();
        for round in 0..WARM_UPS + effort.samples(LISTS) {
            for node in 0..cluster.nodes().len() {
                let (elapsed, body) = timed(send_ok(cluster.api(node, Method::GET, path))).await?;
                if round >= WARM_UPS {
                    latencies.push(elapsed);
                }
                let body: Value = serde_json::from_str(&body).context("parse a list")?;
                let is_empty = body["items"].as_array().context("a list")?.is_empty();
                ensure!(is_empty == path.contains("none"), "{path}: {body}");
            }
        }
        let latencies = Samples::from_latencies(latencies)?;
        let target = format!("p95 ≤ 100 ms: {:.1} ms", latencies.percentile(95));
        report.figure(&format!("{label} of {count}"), &latencies, &target);
    }
    Ok(())
}

/// Measures writing and reading a Raft snapshot of the region. A node writes one every few thousand entries
/// and reads it at startup.
fn snapshots(
    region: RegionState,
    work_dir: &Path,
    count: usize,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let bytes = wire::encode(&region).context("encode the region")?.len();
    let (mut writes, mut reads) = (Vec::new(), Vec::new());
    for _ in 0..effort.samples(SNAPSHOTS) {
        let dir =
            tempfile::Builder::new().prefix("records-").tempdir_in(work_dir).context("create a directory")?;
        let (offline, group) = (Offline::open(dir.path())?, GroupName::Region("bench".parse()?));
        let state = region.clone();
        let start = Instant::now();
        offline.bootstrap_with_state(&group, FAKE_NODE, state).context("write a snapshot")?;
        writes.push(start.elapsed());
        let start = Instant::now();
        let read = offline.load::<RegionState>(&group).context("read a snapshot")?;
        reads.push(start.elapsed());
        ensure!(
            read.is_some_and(|read| read.state == region),
            "the snapshot differs from the original state"
        );
    }
    let mebibytes = Samples::from_mebibytes(vec![bytes as f64 / f64::from(1 << 20)])?;
    report.figure(&format!("snapshot of {count} sandboxes"), &mebibytes, "–");
    report.figure("… written and synced", &Samples::from_latencies(writes)?, "–");
    report.figure("… read", &Samples::from_latencies(reads)?, "–");
    Ok(())
}

/// Stops all nodes, appends the given records to the most up-to-date log, and restarts the nodes. Returns the
/// resulting state.
async fn fill(
    cluster: &Cluster,
    processes: &mut Processes<'_>,
    numbers: std::ops::Range<usize>,
) -> Result<RegionState> {
    eprintln!("   {} records more", numbers.len());
    let nodes = cluster.nodes();
    for node in 0..nodes.len() {
        processes.stop(node).await?;
    }
    let region: RegionName = nodes[0].region.parse()?;
    let group = GroupName::Region(region);
    let mut newest = None;
    for (index, node) in nodes.iter().enumerate() {
        let dir = node.data_dir.join("consensus");
        let stored = Offline::open(&dir)?.load::<RegionState>(&group)?;
        let stored = stored.with_context(|| format!("{} has no region", node.name))?;
        if newest.as_ref().is_none_or(|(_, last, _)| stored.last > *last) {
            newest = Some((index, stored.last, stored.state));
        }
        restore_ownership(&dir)?;
    }
    let (first, _, mut state) = newest.context("the cluster has no nodes")?;
    let organization_id = OrganizationId(cluster.organization_id().parse()?);
    let node_id: NodeId = nodes[first].id.parse()?;
    let commands = commands(&mut state, organization_id, node_id, numbers)?;
    let dir = nodes[first].data_dir.join("consensus");
    Offline::open(&dir)?.force_single_voter::<RegionState>(&group, node_id, &commands)?;
    restore_ownership(&dir)?;

    // The other nodes still have the three-voter membership, and two of them could form a quorum without the
    // first node. Start them one at a time, so that each follows the first node.
    let others: Vec<usize> = (0..nodes.len()).filter(|node| *node != first).collect();
    processes.start(first)?;
    for node in others {
        processes.start(node)?;
        processes.wait_until_ready(node, RESTART_TIMEOUT).await?;
        processes.wait_until_ready(first, RESTART_TIMEOUT).await?;
    }
    Ok(state)
}

/// Recursively changes the owner of the files in `dir` back to the node's user.
fn restore_ownership(dir: &Path) -> Result<()> {
    let owner = std::fs::metadata(dir)?;
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        chown(&path, Some(owner.uid()), Some(owner.gid())).with_context(|| path.display().to_string())?;
        if path.is_dir() {
            restore_ownership(&path)?;
        }
    }
    Ok(())
}

/// Generates the commands that create the records, and applies them to `state`.
fn commands(
    state: &mut RegionState,
    organization_id: OrganizationId,
    holder: NodeId,
    numbers: std::ops::Range<usize>,
) -> Result<Vec<RegionCommand>> {
    let ordinal = state.ordinal.context("the region is not bootstrapped")?;
    let now_ms = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_millis() as u64;
    let mut all = Vec::new();
    let mut apply = |command: RegionCommand| -> Result<()> {
        let outcome = state.apply(command.clone());
        ensure!(outcome == RegionOutcome::Applied, "{command:?}: {outcome:?}");
        all.push(command);
        Ok(())
    };
    let total = Resources { cpu: 1_000, memory_gib: 1_000, disk_gib: 1_000 };
    apply(RegionCommand::OfferNode {
        node_id: FAKE_NODE,
        total,
        sandboxes_max: 1_000,
        now_ms,
        fence: None,
        isolation: None,
        min_isolation: None,
        vm: None,
        architecture: None,
    })?;
    for number in numbers {
        let RegionCommand::CreateSandbox { mut sandbox, .. } = world::create(number as u64) else {
            unreachable!("world::create returns CreateSandbox");
        };
        (sandbox.organization_id, sandbox.node_id) = (organization_id, FAKE_NODE);
        let mut random = [0; 14];
        // Distribute the IDs like random ones.
        random[..8].copy_from_slice(&(number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
        random[8..].copy_from_slice(&(number as u64).to_be_bytes()[2..]);
        let sandbox_id = SandboxId::new(ordinal, random);
        let placement = Placement { node_id: FAKE_NODE, generation: atoll_api::ids::Generation::FIRST };
        let report = |desired_version, phase| RegionCommand::ReportPhase {
            sandbox_id,
            placement,
            desired_version,
            phase,
            now_ms,
            reason: None,
            is_saved: None,
        };
        let set_desired = |desired| RegionCommand::SetDesired { sandbox_id, desired, now_ms, reason: None };
        let disk = SavedDisk {
            image: format!("atoll.internal/bench/disk@sha256:{number:064x}").into(),
            bytes: 1 << 20,
            taken_at_ms: now_ms,
            holders: [holder].into(),
            mark: None,
            in_bucket: None,
        };
        apply(RegionCommand::CreateSandbox { sandbox_id, sandbox, now_ms })?;
        apply(report(1, Phase::Running))?;
        apply(set_desired(Desired::Stopped))?;
        apply(report(2, Phase::Stopped))?;
        apply(set_desired(Desired::Archived))?;
        apply(RegionCommand::ReportCapture {
            sandbox_id,
            placement,
            kind: CaptureKind::Requested(1),
            outcome: CaptureOutcome::Taken(disk),
            refused: Default::default(),
            now_ms,
            memory: None,
        })?;
        apply(report(3, Phase::Archived))?;
    }
    apply(RegionCommand::WithdrawNode { node_id: FAKE_NODE })?;
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_records_are_archived_and_unowned() {
        let mut state = world::empty_region(0);
        let organization_id = OrganizationId(uuid::Uuid::from_u128(9));

        commands(&mut state, organization_id, NodeId(7), 0..3).unwrap();
        commands(&mut state, organization_id, NodeId(7), 3..5).unwrap();

        state.check_invariants();
        assert_eq!((state.sandboxes.len(), state.nodes.len()), (5, 0));
        assert!(state.sandboxes.values().all(|record| record.is_archived()));
    }
}
