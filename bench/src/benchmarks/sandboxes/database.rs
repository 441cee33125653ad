//! Measures restore points and forks of a sandbox with a small and with a large SQLite database.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::Effort;
use crate::harness::cluster::{Cluster, Sandbox, remove, send_ok};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const SMALL_MIB: usize = 10;
/// The database grows in steps, so that no request times out.
const STEP_MIB: usize = 100;
/// A larger database is not forked, because the first write in a fork would copy it for longer than a request may take.
const FORKED_MIB_MAX: usize = 2000;
const ROUNDS: usize = 3;
const LOAD_SECONDS: usize = 130;
const INTERVALS_S: [u32; 2] = [60, 5];
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Changes one random row.
const UPDATE: &str = "update t set data = randomblob(4000) \
    where rowid = (select 1 + abs(random()) % (select max(rowid) from t))";

struct Database<'a> {
    cluster: &'a Cluster,
    sandbox: Sandbox,
    mib: usize,
}

pub async fn measure(cluster: &Cluster, large_mib: usize, effort: Effort, report: &mut Report) -> Result<()> {
    for mib in [SMALL_MIB, effort.samples(large_mib)] {
        let settings = json!({ "disk": mib / 900 + 2, "labels": { "atoll/checkpoint-interval": "0" } });
        let database = Database { cluster, sandbox: cluster.create_with(0, settings).await?, mib };
        let result = database.measure(effort, report).await;
        result.and(remove(cluster, &database.sandbox).await)?;
    }
    report.note("Database: the bytes are all writes to the host's disks, so keep the host otherwise idle.");
    Ok(())
}

impl Database<'_> {
    async fn measure(&self, effort: Effort, report: &mut Report) -> Result<()> {
        self.fill().await?;
        let mut add = |label: &str, samples: Samples| {
            report.figure(&format!("{} MiB database, {label}", self.mib), &samples, "");
        };
        let (mut saves, mut forks, mut first_writes) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..effort.samples(ROUNDS) {
            self.sql(&self.sandbox, UPDATE).await?;
            let before = written_mib()?;
            let (save, ()) = timed(self.save()).await?;
            let saved = written_mib()?;
            saves.push((save, saved - before));
            if self.mib > FORKED_MIB_MAX {
                continue;
            }
            self.sql(&self.sandbox, UPDATE).await?;
            let (fork, child) = timed(self.fork()).await?;
            forks.push((fork, written_mib()? - saved));
            let write = timed(self.sql(&child, UPDATE)).await;
            remove(self.cluster, &child).await?;
            first_writes.push(write?.0);
        }
        let operations = [("restore point after one row", saves), ("fork after one row", forks)];
        for (label, rounds) in operations.into_iter().filter(|(_, rounds)| !rounds.is_empty()) {
            let (times, mib): (Vec<Duration>, Vec<f64>) = rounds.into_iter().unzip();
            add(label, Samples::from_latencies(times)?);
            add(&format!("{label}, written"), Samples::from_mebibytes(mib)?);
        }
        if !first_writes.is_empty() {
            add("first write in the fork", Samples::from_latencies(first_writes)?);
        }
        for interval_s in INTERVALS_S {
            self.save().await?;
            let (seconds, before) = (effort.samples(LOAD_SECONDS), written_mib()?);
            let stall = self.commit_for(seconds, interval_s).await?;
            let label = format!("five commits a second for {seconds} s, saved every {interval_s} s");
            add(&format!("{label}, written"), Samples::from_mebibytes(vec![written_mib()? - before])?);
            add(&format!("{label}, longest stall"), Samples::from_latencies([stall])?);
        }
        Ok(())
    }

    async fn fill(&self) -> Result<()> {
        self.sql(&self.sandbox, "create table t(data)").await?;
        for filled in (0..self.mib).step_by(STEP_MIB) {
            // Each row takes one page of 4 KiB.
            let rows = STEP_MIB.min(self.mib - filled) * 256;
            let numbers =
                format!("with recursive n(i) as (select 1 union all select i + 1 from n limit {rows})");
            self.sql(&self.sandbox, &format!("{numbers} insert into t select randomblob(4000) from n"))
                .await?;
        }
        self.save().await
    }

    async fn sql(&self, sandbox: &Sandbox, statement: &str) -> Result<String> {
        self.cluster.exec(sandbox.owner, &sandbox.id, &format!("sqlite3 db '{statement}'")).await
    }

    fn request(&self, method: Method, operation: &str) -> reqwest::RequestBuilder {
        self.cluster.api(self.sandbox.owner, method, &format!("/sandbox/{}/{operation}", self.sandbox.id))
    }

    /// Takes a restore point, which can outlast several requests.
    async fn save(&self) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let response = self.request(Method::POST, "backup").send().await?;
            if response.status() != StatusCode::SERVICE_UNAVAILABLE || Instant::now() > deadline {
                response.error_for_status()?;
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn fork(&self) -> Result<Sandbox> {
        let request = self.request(Method::POST, "fork").timeout(TIMEOUT).json(&json!({}));
        let mut child: Value = serde_json::from_str(&send_ok(request).await?)?;
        let path = format!("/sandbox/{}", child["id"].as_str().context("the fork has no ID")?);
        let deadline = Instant::now() + TIMEOUT;
        while child["state"] != "started" && child["state"] != "error" && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            child = serde_json::from_str(&send_ok(self.cluster.api(0, Method::GET, &path)).await?)?;
        }
        self.cluster.started(&child)
    }

    /// Returns the longest delay of a commit, including a freeze between two commits.
    async fn commit_for(&self, seconds: usize, interval_s: u32) -> Result<Duration> {
        let labels = json!({ "labels": { "atoll/checkpoint-interval": interval_s.to_string() } });
        send_ok(self.request(Method::PUT, "labels").json(&labels)).await?;
        let command = format!(
            "python3 -c \"
import sqlite3, time
db = sqlite3.connect('db', isolation_level=None)
last, longest = time.monotonic(), 0
end = last + {seconds}
while last < end:
    time.sleep(0.2)
    db.execute('{UPDATE}')
    now = time.monotonic()
    longest, last = max(longest, now - last - 0.2), now
print(int(longest * 1e6))\""
        );
        let request =
            self.cluster.toolbox(self.sandbox.owner, &self.sandbox.id, Method::POST, "/process/execute");
        let body = json!({ "command": command, "timeout": TIMEOUT.as_secs() });
        let response: Value = serde_json::from_str(&send_ok(request.timeout(TIMEOUT).json(&body)).await?)?;
        ensure!(response["exitCode"] == 0, "the commits failed: {response}");
        Ok(Duration::from_micros(response["result"].as_str().unwrap_or_default().trim().parse()?))
    }
}

/// Flushes the page cache, and returns how much has been written to the host's disks since it booted.
fn written_mib() -> Result<f64> {
    ensure!(std::process::Command::new("sync").status()?.success(), "sync failed");
    let mut sectors = 0.0;
    for disk in std::fs::read_dir("/sys/block")? {
        let dir = disk?.path();
        // A loop device or a logical volume would count the same write again.
        if dir.join("device").exists() {
            let stat = std::fs::read_to_string(dir.join("stat"))?;
            sectors += stat.split_whitespace().nth(6).context("read a disk's counters")?.parse::<f64>()?;
        }
    }
    Ok(sectors / 2048.0)
}
