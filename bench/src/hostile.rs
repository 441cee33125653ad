//! Clients that try to fill a node: what they cost it, and how a neighbour is served meanwhile.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep};

use crate::Effort;
use crate::cluster::{Cluster, remove};
use crate::measure::{Samples, timed};
use crate::process::Process;
use crate::report::Report;

const WATCHED_FOR: Duration = Duration::from_secs(15);
/// Until a node has given back what it has freed.
const RECOVERY: Duration = Duration::from_secs(15);

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let (tenant, neighbour) = (cluster.create(0).await?, cluster.create(0).await?);
    cluster.exec(0, &tenant.id, "truncate -s 1G large").await?;
    let door = cluster.another_than(tenant.owner);
    let (node, (address, key)) = (Process::of(cluster.nodes()[door].pid)?, cluster.door(door)?);
    let head = format!("GET /toolbox/{}/files/download?path=large HTTP/1.1\r\nHost: a\r\n", tenant.id);
    let attacks = [
        ("heads without end", 4_000, format!("{head}X: {}", "x".repeat(90_000))),
        ("heads of a megabyte", 4_000, format!("{head}X: {}", "x".repeat(1_000_000))),
        ("silent connections, more than the node takes", 6_000, String::new()),
        ("downloads that nobody reads", 800, format!("{head}Authorization: Bearer {key}\r\n\r\n")),
    ];
    for (what, count, sent) in attacks {
        let (count, before) = (effort.samples(count), node.memory()?.anonymous);
        let mut open = Vec::new();
        for _ in 0..count {
            let mut stream = connect(address).await?;
            // The node may have cut it.
            let _ = stream.write_all(sent.as_bytes()).await;
            open.push(stream);
        }
        let (end, mut latencies, mut most) = (Instant::now() + WATCHED_FOR, Vec::new(), 0.0_f64);
        while Instant::now() < end {
            let served = timed(cluster.exec(door, &neighbour.id, "true")).await;
            latencies.push(served.with_context(|| format!("serve a neighbour beside {what}"))?.0);
            most = most.max(node.memory()?.anonymous - before);
            sleep(Duration::from_millis(50)).await;
        }
        drop(open);
        sleep(RECOVERY).await;
        let kept = node.memory()?.anonymous - before;
        report.figure(
            &format!("{count} {what}: a neighbour's exec"),
            &Samples::of_latencies(latencies)?,
            "answered",
        );
        report.figure(
            "… the node's own memory grows by, at most",
            &Samples::of_mebibytes(vec![most])?,
            "bounded",
        );
        report.figure("… of which it keeps", &Samples::of_mebibytes(vec![kept.max(0.0)])?, "");
    }
    report.note(format!(
        "Hostile: all through one node that owns neither sandbox, for {WATCHED_FOR:?} after the last connection is made. What is kept is read {RECOVERY:?} after they have closed."
    ));
    remove(cluster, &tenant).await?;
    remove(cluster, &neighbour).await
}

/// With little room of its own for what it is sent.
async fn connect(address: &str) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(4096)?;
    socket.connect(address.parse()?).await.context("connect")
}
