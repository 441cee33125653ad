//! What connections to a preview cost their node while nothing is said on them.

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::Effort;
use crate::cluster::{Cluster, remove};
use crate::measure::{Samples, Unit};
use crate::preview::{host_of, serve_in};
use crate::process::Process;
use crate::report::Report;

/// A node that may open 20,000 files takes some 4,400 connections, and lets further ones wait.
const KEPT_ALIVE: usize = 3_000;
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\n";

pub async fn measure(cluster: &Cluster, effort: Effort, report: &mut Report) -> Result<()> {
    let sandbox = cluster.create(0).await?;
    serve_in(cluster, &sandbox).await?;
    let (node, host) = (Process::of(cluster.nodes()[sandbox.owner].pid)?, host_of(cluster, &sandbox));
    // All stay open, or the second kind would use the memory of the first.
    let mut open = Vec::new();
    for (what, count, path, headers, status) in [
        ("kept-alive connections", KEPT_ALIVE, "/", "", "200"),
        ("WebSockets", 1_000, "/socket", UPGRADE, "101"),
    ] {
        let (count, before) = (effort.samples(count), node.memory()?.resident);
        for _ in 0..count {
            let mut stream = TcpStream::connect(cluster.door(sandbox.owner)?.0).await.context("connect")?;
            stream
                .write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n").as_bytes())
                .await?;
            let mut line = [0; 12];
            stream.read_exact(&mut line).await.context("read an answer")?;
            ensure!(line.ends_with(status.as_bytes()), "{path}: {}", String::from_utf8_lossy(&line));
            open.push(stream);
        }
        let each = (node.memory()?.resident - before) * 1024.0 / count as f64;
        report.figure(
            &format!("memory for each of {count} idle {what}"),
            &Samples::new(vec![each], Unit::Kibibytes)?,
            "≤ 20 KB",
        );
    }
    report.note("Connections: by how much the resident memory of the sandbox's own node grows; plain HTTP, one request on each.");
    remove(cluster, &sandbox).await
}
