//! Measures restore points and forks of a sandbox with a large database, beside those with a small one.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde_json::{Value, json};

use crate::Effort;
use crate::harness::cluster::{Cluster, Sandbox, remove, send_ok};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const PROGRAM: &str = include_str!("../../../database_workload.py");
/// The uploads are in memory, so that they do not change the disk.
const PROGRAM_PATH: &str = "/dev/shm/workload.py";
const ARCHIVE_PATH: &str = "/dev/shm/postgresql.tar";
const SMALL_MIB: usize = 10;
/// A larger database is not forked, because the first write in a fork would copy it for longer than a request may take.
const FORKED_MIB_MAX: usize = 2000;
const SAVES: usize = 5;
const FORKS: usize = 3;
const COMMITS: usize = 650;
/// Five commits a second, at the default interval and at the shortest one.
const LOADS: [Load; 2] = [Load { seconds: 130, interval_s: 60 }, Load { seconds: 130, interval_s: 5 }];
/// The commits and saves of the first load, in half the time.
const DOUBLE_PACE: Load = Load { seconds: 65, interval_s: 30 };
const TIMEOUT: Duration = Duration::from_secs(900);
const SAVE_ATTEMPTS: usize = 25;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload<'a> {
    /// The only workload that is forked, and that runs all of [`LOADS`].
    Sqlite,
    TenfoldSqlite,
    /// Holds the archive from `with_postgresql` in `scripts/fixtures.sh`.
    Postgresql(&'a Path),
}

impl Workload<'_> {
    /// Returns the program's name for the workload, and the report's.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Workload::Sqlite | Workload::TenfoldSqlite => ("sqlite", "SQLite"),
            Workload::Postgresql(_) => ("postgresql", "PostgreSQL"),
        }
    }
}

#[derive(Clone, Copy)]
struct Load {
    seconds: usize,
    interval_s: u32,
}

struct Database<'a> {
    cluster: &'a Cluster,
    workload: Workload<'a>,
    sandbox: Sandbox,
    mib: usize,
}

pub async fn measure(
    cluster: &Cluster,
    workload: Workload<'_>,
    mib: usize,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let mib = effort.samples(if workload == Workload::TenfoldSqlite { 10 * mib } else { mib });
    let forks = if workload == Workload::Sqlite && mib <= FORKED_MIB_MAX { FORKS } else { 0 };
    let loads: &[Load] = if workload == Workload::Sqlite { &LOADS } else { &[DOUBLE_PACE] };
    let label = |text: &str| format!("{mib} MiB {}: {text}", workload.names().1);

    let small = Database::create(cluster, workload, SMALL_MIB).await?;
    let references = small.measure_operations(forks).await;
    let removed = remove(cluster, &small.sandbox).await;
    let references = references?;
    removed?;

    let large = Database::create(cluster, workload, mib).await?;
    let result: Result<()> = async {
        for ((text, ours), (_, reference)) in large.measure_operations(forks).await?.iter().zip(&references) {
            report.compare(&label(text), ours, &format!("{SMALL_MIB} MiB"), reference);
        }
        for Load { seconds, interval_s } in loads.iter().copied() {
            let (commits, seconds) = (effort.samples(COMMITS), effort.samples(seconds));
            let (written, stall) = large.measure_load(commits, Load { seconds, interval_s }).await?;
            let load = label(&format!("{commits} commits in {seconds} s, saved every {interval_s} s"));
            report.figure(&format!("{load}, written"), &Samples::from_mebibytes(vec![written])?, "");
            report.figure(&format!("{load}, longest stall"), &Samples::from_latencies([stall])?, "");
        }
        Ok(())
    }
    .await;
    report.note("Database: the bytes are all writes to the host's disks, so keep the host otherwise idle.");
    result.and(remove(cluster, &large.sandbox).await)
}

impl<'a> Database<'a> {
    async fn create(cluster: &'a Cluster, workload: Workload<'a>, mib: usize) -> Result<Database<'a>> {
        let settings = json!({ "disk": mib / 900 + 2, "labels": interval_label(0) });
        let sandbox = cluster.create_with(0, settings).await?;
        Ok(Database { cluster, workload, sandbox, mib })
    }

    /// Fills the database, and returns the same labels for every size.
    async fn measure_operations(&self, forks: usize) -> Result<Vec<(String, Samples)>> {
        self.fill().await?;
        let (first_save, ()) = timed(self.save()).await?;
        let mut rows = vec![("first restore point".to_owned(), Samples::from_latencies([first_save])?)];
        let (mut saves, mut forked, mut first_writes) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..SAVES {
            self.run("1").await?;
            let before = written_mib()?;
            let (time, ()) = timed(self.save()).await?;
            saves.push((time, written_mib()? - before));
        }
        for _ in 0..forks {
            self.run("1").await?;
            let before = written_mib()?;
            let (time, child) = timed(self.fork()).await?;
            forked.push((time, written_mib()? - before));
            let update = "sqlite3 db 'update t set data = randomblob(4000) where rowid = 1'";
            let write = timed(self.cluster.exec(child.owner, &child.id, update)).await;
            remove(self.cluster, &child).await?;
            first_writes.push(write?.0);
        }
        // The first fork also unpacks the database's first save.
        let (first_fork, later_forks) = forked.split_at(forks.min(1));
        let operations = [
            ("restore point after one commit", saves.as_slice()),
            ("first fork", first_fork),
            ("fork after one commit", later_forks),
        ];
        for (label, rounds) in operations.into_iter().filter(|(_, rounds)| !rounds.is_empty()) {
            let (times, mib): (Vec<Duration>, Vec<f64>) = rounds.iter().copied().unzip();
            rows.push((label.to_owned(), Samples::from_latencies(times)?));
            rows.push((format!("{label}, written"), Samples::from_mebibytes(mib)?));
        }
        if !first_writes.is_empty() {
            rows.push(("first write in a fork".to_owned(), Samples::from_latencies(first_writes)?));
        }
        Ok(rows)
    }

    /// Returns the MiB written until every commit is saved, and the longest delay of a commit.
    async fn measure_load(&self, commits: usize, load: Load) -> Result<(f64, Duration)> {
        self.save().await?;
        let before = written_mib()?;
        let labels = json!({ "labels": interval_label(load.interval_s) });
        send_ok(self.request(Method::PUT, "labels").json(&labels)).await?;
        let stall_us = self.run(&format!("{commits} {}", load.seconds)).await?;
        self.save().await?;
        Ok((written_mib()? - before, Duration::from_micros(stall_us.trim().parse()?)))
    }

    async fn fill(&self) -> Result<()> {
        self.upload(PROGRAM_PATH, PROGRAM.as_bytes().to_vec()).await?;
        if let Workload::Postgresql(archive) = self.workload {
            let content = std::fs::read(archive).with_context(|| format!("read {}", archive.display()))?;
            self.upload(ARCHIVE_PATH, content).await?;
            let unpack = format!("sudo tar -xf {ARCHIVE_PATH} -C / && rm {ARCHIVE_PATH}");
            self.cluster.exec(self.sandbox.owner, &self.sandbox.id, &unpack).await?;
        }
        self.run("fill").await.map(drop)
    }

    async fn upload(&self, path: &str, content: Vec<u8>) -> Result<()> {
        let request = self.toolbox(&format!("/files/upload-v2?path={path}"));
        send_ok(request.header("content-type", "application/octet-stream").body(content)).await.map(drop)
    }

    /// Runs the workload's program, and returns its output.
    async fn run(&self, arguments: &str) -> Result<String> {
        let (engine, mib) = (self.workload.names().0, self.mib);
        let command = format!("python3 -B {PROGRAM_PATH} {engine} {mib} {arguments}");
        let body = json!({ "command": command, "timeout": TIMEOUT.as_secs() });
        let response: Value =
            serde_json::from_str(&send_ok(self.toolbox("/process/execute").json(&body)).await?)?;
        ensure!(response["exitCode"] == 0, "{command:?} failed: {response}");
        Ok(response["result"].as_str().unwrap_or_default().to_owned())
    }

    fn toolbox(&self, path: &str) -> RequestBuilder {
        self.cluster.toolbox(self.sandbox.owner, &self.sandbox.id, Method::POST, path).timeout(TIMEOUT)
    }

    fn request(&self, method: Method, operation: &str) -> RequestBuilder {
        let path = format!("/sandbox/{}/{operation}", self.sandbox.id);
        self.cluster.api(self.sandbox.owner, method, &path).timeout(TIMEOUT)
    }

    /// Takes a restore point, which can outlast several requests.
    async fn save(&self) -> Result<()> {
        for _ in 0..SAVE_ATTEMPTS {
            let response = self.request(Method::POST, "backup").send().await?;
            let (status, body) = (response.status(), response.text().await?);
            if status.is_success() {
                return Ok(());
            }
            ensure!(status == StatusCode::SERVICE_UNAVAILABLE, "the save returned {status}: {body}");
            eprintln!("   repeating a save that returned {status}: {body}");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        bail!("the disk was not saved after {SAVE_ATTEMPTS} requests")
    }

    async fn fork(&self) -> Result<Sandbox> {
        let request = self.request(Method::POST, "fork").json(&json!({}));
        let mut child: Value = serde_json::from_str(&send_ok(request).await?)?;
        let path = format!("/sandbox/{}", child["id"].as_str().context("the fork has no ID")?);
        let deadline = Instant::now() + TIMEOUT;
        while child["state"] != "started" && child["state"] != "error" && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            child = serde_json::from_str(&send_ok(self.cluster.api(0, Method::GET, &path)).await?)?;
        }
        self.cluster.started(&child)
    }
}

fn interval_label(interval_s: u32) -> Value {
    json!({ "atoll/checkpoint-interval": interval_s.to_string(), "atoll/save-before-reply": "false" })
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
