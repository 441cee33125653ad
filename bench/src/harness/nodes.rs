//! Kills and restarts node processes.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use tokio::process::{Child, Command};

use crate::harness::cluster::{Cluster, Node, send_ok};

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct Processes<'c> {
    cluster: &'c Cluster,
    pids: Vec<i32>,
    restarted: Vec<Child>,
}

impl<'c> Processes<'c> {
    pub fn new(cluster: &'c Cluster) -> Processes<'c> {
        let pids = cluster.nodes().iter().map(|node| node.pid).collect();
        Processes { cluster, pids, restarted: Vec::new() }
    }

    pub async fn kill(&self, node: usize) -> Result<Instant> {
        let killed = Command::new("kill").args(["-KILL", &self.pids[node].to_string()]).status().await?;
        ensure!(killed.success(), "cannot kill node {node}");
        Ok(Instant::now())
    }

    pub async fn restart(&mut self, node: usize) -> Result<()> {
        // A killed process holds the data directory lock until its last thread exits.
        let lock = self.cluster.nodes()[node].data_dir.join("node.lock");
        let free = Command::new("flock").args(["--wait", "60"]).arg(lock).arg("true").status().await?;
        ensure!(free.success(), "node {node} did not exit");
        self.start(node)?;
        self.wait_until_ready(node).await
    }

    fn start(&mut self, node: usize) -> Result<()> {
        let Node { restart_command: command, data_dir, .. } = &self.cluster.nodes()[node];
        let log = std::fs::File::options().append(true).create(true).open(data_dir.join("node.log"))?;
        let child = Command::new(&command[0])
            .args(&command[1..])
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("start a node again")?;
        self.pids[node] = child.id().context("the node's pid")?.try_into()?;
        self.restarted.push(child);
        Ok(())
    }

    async fn wait_until_ready(&self, node: usize) -> Result<()> {
        let start = Instant::now();
        while send_ok(self.cluster.api(node, Method::GET, "/health/ready")).await.is_err() {
            ensure!(start.elapsed() < READY_TIMEOUT, "node {node} did not become ready");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
