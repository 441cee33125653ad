//! Measures node memory per idle preview connection.

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::Effort;
use crate::benchmarks::data_path::preview::{preview_host, start_server};
use crate::harness::cluster::{Cluster, remove};
use crate::harness::measure::{Samples, Unit};
use crate::harness::process::Process;
use crate::harness::report::Report;

const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\n";

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let sandbox = cluster.create(0).await?;
    start_server(cluster, &sandbox).await?;
    let (nodes, host) = (cluster.nodes(), preview_host(cluster, &sandbox));
    let resident =
        || nodes.iter().map(|node| Ok(Process::from_pid(node.pid)?.memory()?.resident)).sum::<Result<f64>>();
    // Keep all connections open, or the second case would reuse the memory freed by the first.
    let mut open = Vec::new();
    for (label, count, entry_nodes, path, headers, status) in [
        // Spread across all nodes, since a node limited to 20,000 open files accepts about 4,400 connections.
        ("keep-alive connections", 10_000, 0..nodes.len(), "/", "", "200"),
        ("WebSockets", 1_000, sandbox.owner..sandbox.owner + 1, "/socket", UPGRADE, "101"),
    ] {
        let (count, before) = (effort.samples(count), resident()?);
        for node in entry_nodes.cycle().take(count) {
            let mut stream = TcpStream::connect(cluster.endpoint(node)?.0).await.context("connect")?;
            stream
                .write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n").as_bytes())
                .await?;
            let mut line = [0; 12];
            stream.read_exact(&mut line).await.context("read the response")?;
            ensure!(line.ends_with(status.as_bytes()), "{path}: {}", String::from_utf8_lossy(&line));
            open.push(stream);
        }
        let kib_per_connection = (resident()? - before) * 1024.0 / count as f64;
        report.figure(
            &format!("memory for each of {count} idle {label}"),
            &Samples::new(vec![kib_per_connection], Unit::Kibibytes)?,
            "≤ 20 KB",
        );
    }
    report.note(
        "Connections: the growth in resident memory of all nodes, after one plain HTTP request per \
         connection. Keep-alive connections are spread across the nodes, and WebSockets go through the \
         sandbox's owner.",
    );
    remove(cluster, &sandbox).await
}
