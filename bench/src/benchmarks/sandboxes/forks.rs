//! Measures forks and rollbacks of a sandbox that has written many files. The baseline is `docker commit` and
//! `docker run`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use reqwest::Method;
use serde_json::{Value, json};

use crate::Effort;
use crate::baselines::docker::{self, ContainerSpec, docker};
use crate::harness::cluster::{Cluster, Sandbox, remove, send_ok};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const MEGABYTES: usize = 270;
const FILE_BYTES: usize = 20_000;
const ROUNDS: usize = 10;
const BATCHES: usize = 5;
const BATCH_SIZE: usize = 100;
const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const SPOIL: &str = "echo spoiled > ~/line";

/// A sandbox and a container with the same files.
struct Parents<'a> {
    cluster: &'a Cluster,
    sandbox: Sandbox,
    container: String,
}

pub async fn measure(cluster: &Cluster, image: &str, effort: Effort, report: &mut Report) -> Result<()> {
    let parents = Parents { cluster, sandbox: cluster.create(0).await?, container: docker::name("parent") };
    docker::run_detached(&parents.container, &ContainerSpec::from_sandbox(image, &parents.sandbox)).await?;
    let result = parents.measure(effort, report).await;
    docker::remove(&parents.container).await?;
    result.and(remove(cluster, &parents.sandbox).await)
}

fn change(line: usize) -> String {
    format!("echo {line} > ~/line")
}

fn check(line: usize) -> String {
    format!("grep -qx {line} ~/line")
}

async fn in_container(name: &str, command: &str) -> Result<()> {
    docker(&["exec", name, "sh", "-c", command]).await.map(drop)
}

impl Parents<'_> {
    async fn measure(&self, effort: Effort, report: &mut Report) -> Result<()> {
        let megabytes = effort.samples(MEGABYTES);
        let write = format!(
            "mkdir ~/tree && head -c {megabytes}000000 /dev/urandom | split -a 4 -b {FILE_BYTES} - ~/tree/"
        );
        self.run(&self.sandbox, &write).await?;
        in_container(&self.container, &write).await?;
        let first = Samples::from_latencies([self.fork(1, 0).await?])?;
        report.figure(&format!("first fork after writing {megabytes} MB"), &first, "");

        let mut rounds = Vec::new();
        for line in 1..=effort.samples(ROUNDS) {
            let (fork, rollback) = (self.fork(1, line).await?, self.roll_back(line).await?);
            let (commit, recreate) = self.baseline(line).await?;
            rounds.push([fork, commit, rollback, recreate]);
        }
        let column = |index: usize| Samples::from_latencies(rounds.iter().map(|round| round[index]));
        report.compare("fork after changing one line", &column(0)?, "`docker commit` and `run`", &column(1)?);
        report.compare("rollback to a checkpoint", &column(2)?, "`docker rm` and `run`", &column(3)?);

        let (count, mut batches) = (effort.samples(BATCH_SIZE), Vec::new());
        for line in 0..=effort.samples(BATCHES) {
            batches.push(self.fork(count, line).await?);
        }
        let (cold, warm) = (Samples::from_latencies([batches.remove(0)])?, Samples::from_latencies(batches)?);
        report.figure(&format!("{count} forks, first batch"), &cold, "");
        report.figure(&format!("{count} forks, later batches"), &warm, "≤ 3 s");
        report.note(
            "Forks: each time ends when a command in every new sandbox has verified the changed line. On gVisor, \
             forks and rollbacks include memory. The first batch also brings the files to the other nodes. Targets \
             on the shared kernel: ≤ 200 ms for a fork and for a rollback.",
        );
        Ok(())
    }

    async fn run(&self, sandbox: &Sandbox, command: &str) -> Result<()> {
        self.cluster.exec(sandbox.owner, &sandbox.id, command).await.map(drop)
    }

    async fn post(&self, path: &str, body: Value) -> Result<Value> {
        let path = format!("/sandbox/{}/{path}", self.sandbox.id);
        let request = self.cluster.api(self.sandbox.owner, Method::POST, &path).json(&body);
        Ok(serde_json::from_str(&send_ok(request).await?)?)
    }

    /// The response to a slow batch, as on gVisor, lists forks that are still starting.
    async fn wait_until_started(&self, created: &Value) -> Result<Sandbox> {
        let path = format!("/sandbox/{}", created["id"].as_str().context("a fork was not created")?);
        let (mut fork, deadline) = (created.clone(), Instant::now() + START_TIMEOUT);
        while fork["state"] != "started" && fork["state"] != "error" && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            let request = self.cluster.api(self.sandbox.owner, Method::GET, &path);
            fork = serde_json::from_str(&send_ok(request).await?)?;
        }
        // A fork that has lost its memory must not count as a fast one.
        ensure!(fork["errorReason"].is_null(), "a fork reports an error: {fork}");
        self.cluster.started(&fork)
    }

    async fn fork(&self, count: usize, line: usize) -> Result<Duration> {
        self.run(&self.sandbox, &change(line)).await?;
        let verify = async |result: &Value| {
            let fork = self.wait_until_started(&result["sandbox"]).await;
            let fork = fork.with_context(|| result["error"].to_string())?;
            self.run(&fork, &check(line)).await.map(|()| fork)
        };
        let (elapsed, forks) = timed(async {
            let batch = self.post("forks", json!({ "count": count })).await?;
            try_join_all(
                batch["results"].as_array().context("the response has no results")?.iter().map(verify),
            )
            .await
        })
        .await?;
        for fork in &forks {
            remove(self.cluster, fork).await?;
        }
        Ok(elapsed)
    }

    /// Measures a rollback in a fork, so that the parent's files stay in its writable layer.
    async fn roll_back(&self, line: usize) -> Result<Duration> {
        let sandbox = self.cluster.started(&self.post("fork", json!({})).await?)?;
        let fork = Parents { cluster: self.cluster, sandbox, container: self.container.clone() };
        fork.post("checkpoints", json!({ "name": "saved" })).await?;
        fork.run(&fork.sandbox, SPOIL).await?;
        let (elapsed, ()) = timed(async {
            fork.post("checkpoints/saved/restore", json!({})).await?;
            fork.run(&fork.sandbox, &check(line)).await
        })
        .await?;
        remove(self.cluster, &fork.sandbox).await.map(|()| elapsed)
    }

    /// Returns Docker's times for the equivalents of a fork and a rollback.
    async fn baseline(&self, line: usize) -> Result<(Duration, Duration)> {
        let name = docker::name("fork");
        let start = async || {
            docker::run_detached(&name, &ContainerSpec::from_sandbox(&name, &self.sandbox)).await?;
            in_container(&name, &check(line)).await
        };
        in_container(&self.container, &change(line)).await?;
        let (commit, _) = timed(docker(&["commit", &self.container, &name])).await?;
        let (first_start, ()) = timed(start()).await?;
        in_container(&name, SPOIL).await?;
        let (removal, ()) = timed(docker::remove(&name)).await?;
        let (second_start, ()) = timed(start()).await?;
        docker::remove(&name).await?;
        docker(&["rmi", &name]).await?;
        Ok((commit + first_start, removal + second_start))
    }
}
