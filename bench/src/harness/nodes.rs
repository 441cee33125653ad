//! Kills, stops and restarts node processes.

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use tokio::process::{Child, Command};

use crate::harness::cluster::{Cluster, Node, send_ok};
use crate::harness::process::Process;

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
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

    pub fn process(&self, node: usize) -> Result<Process> {
        Process::from_pid(self.pids[node])
    }

    pub async fn kill(&self, node: usize) -> Result<Instant> {
        self.signal(node, "-KILL").await?;
        Ok(Instant::now())
    }

    /// Stops the node gracefully and waits for it to exit.
    pub async fn stop(&self, node: usize) -> Result<()> {
        let process = self.process(node)?;
        self.signal(node, "-TERM").await?;
        let start = Instant::now();
        while process.is_alive() {
            ensure!(start.elapsed() < STOP_TIMEOUT, "node {node} did not stop");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn signal(&self, node: usize, signal: &str) -> Result<()> {
        let signalled = Command::new("kill").args([signal, &self.pids[node].to_string()]).status().await?;
        ensure!(signalled.success(), "cannot send {signal} to node {node}");
        Ok(())
    }

    pub async fn restart(&mut self, node: usize) -> Result<()> {
        // A killed process holds the data directory lock until its last thread exits.
        let lock = self.cluster.nodes()[node].data_dir.join("node.lock");
        let free = Command::new("flock").args(["--wait", "60"]).arg(lock).arg("true").status().await?;
        ensure!(free.success(), "node {node} did not exit");
        self.start(node)?;
        self.wait_until_ready(node, READY_TIMEOUT).await
    }

    pub fn start(&mut self, node: usize) -> Result<()> {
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

    pub async fn wait_until_ready(&self, node: usize, timeout: Duration) -> Result<()> {
        let start = Instant::now();
        while send_ok(self.cluster.api(node, Method::GET, "/health/ready")).await.is_err() {
            ensure!(start.elapsed() < timeout, "node {node} did not become ready");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
