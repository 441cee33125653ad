//! Inspects a cluster's sandboxes directly on the host, bypassing the nodes. It queries Docker Engine, or
//! reads the embedded runtime's records and `/proc`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::dev::{DevCluster, Runtime};

/// One instance of a sandbox on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Container {
    pub sandbox_id: String,
    pub node_id: String,
    pub generation: u64,
    pub running: bool,
}

/// Identifies one run of a sandbox. It changes when the sandbox is restarted or recreated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// Together with `started_at`, identifies the process even if the PID is reused.
    pub pid: u64,
    pub started_at: String,
}

/// Lists the cluster's sandboxes on the host, running or not.
pub fn all(cluster: &DevCluster) -> Result<Vec<Container>> {
    let mut all = match cluster.runtime {
        Runtime::Docker => docker_containers()?,
        Runtime::Embedded | Runtime::Gvisor | Runtime::Vm => {
            let mut all = Vec::new();
            for (index, node) in cluster.ready.nodes.iter().enumerate() {
                for (sandbox_id, generation, dir) in records(cluster, index)? {
                    let running = embedded_run(&dir)?.is_some();
                    all.push(Container { sandbox_id, node_id: node.id.clone(), generation, running });
                }
            }
            all
        }
    };
    all.retain(|container| cluster.node_by_id(&container.node_id).is_some());
    Ok(all)
}

/// Returns whether the host has any instance of the sandbox.
pub fn exists(cluster: &DevCluster, sandbox_id: &str) -> Result<bool> {
    Ok(all(cluster)?.iter().any(|container| container.sandbox_id == sandbox_id))
}

/// Returns the sandbox's current run. Fails unless exactly one instance is running.
pub fn current_run(cluster: &DevCluster, sandbox_id: &str) -> Result<Run> {
    let found: Vec<Run> = match cluster.runtime {
        Runtime::Docker => docker_runs(sandbox_id)?,
        Runtime::Embedded | Runtime::Gvisor | Runtime::Vm => {
            let mut runs = Vec::new();
            for index in 0..cluster.ready.nodes.len() {
                for (id, _, dir) in records(cluster, index)? {
                    if id == sandbox_id {
                        runs.extend(embedded_run(&dir)?);
                    }
                }
            }
            runs
        }
    };
    let [run] = &found[..] else {
        anyhow::bail!("expected one running instance of {sandbox_id}, found {found:?}")
    };
    Ok(run.clone())
}

/// Returns the sandbox ID, generation and directory of each instance on a node, running or not.
pub fn instances(cluster: &DevCluster, index: usize) -> Result<Vec<(String, u64, PathBuf)>> {
    records(cluster, index)
}

/// Returns when the instance in `dir` started, based on when its overlay was mounted. The directory itself
/// may have been preallocated.
pub fn start_time(dir: &Path) -> Result<SystemTime> {
    let dir = dir.join("fs/work/work");
    fs::metadata(&dir)
        .and_then(|metadata| metadata.created())
        .with_context(|| format!("stat {}", dir.display()))
}

/// Returns the last heartbeat that the instance's workload wrote, according to the sandbox's clock.
pub fn last_heartbeat(dir: &Path) -> Result<SystemTime> {
    let path = dir.join("fs/upper/home/daytona/beat");
    let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    let nanos = text.trim().parse().context("a time in nanoseconds")?;
    Ok(SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos))
}

/// Kills all sandboxes of a node, to simulate a power loss.
pub fn kill_all(cluster: &DevCluster, index: usize) -> Result<()> {
    for (_, _, dir) in records(cluster, index)? {
        if let Some(run) = embedded_run(&dir)? {
            crate::dev::signal(run.pid.try_into()?, "KILL")?;
        }
    }
    Ok(())
}

/// Returns the runner's directory for one instance of a sandbox.
pub fn dir(cluster: &DevCluster, index: usize, sandbox_id: &str, generation: u64) -> PathBuf {
    embedded_dir(cluster, index).join(format!("{sandbox_id}-g{generation}"))
}

fn embedded_dir(cluster: &DevCluster, index: usize) -> PathBuf {
    cluster.runner_dir(index).join("embedded/sandboxes")
}

/// Returns the sandbox ID, generation and directory of each of the runner's records.
fn records(cluster: &DevCluster, index: usize) -> Result<Vec<(String, u64, PathBuf)>> {
    let dir = embedded_dir(cluster, index);
    let entries = match fs::read_dir(&dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("read {}", dir.display()))?,
    };
    let mut records = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let (sandbox_id, generation) =
            name.rsplit_once("-g").context("expected a directory named <id>-g<generation>")?;
        records.push((sandbox_id.to_owned(), generation.parse().context("a generation is a number")?, path));
    }
    Ok(records)
}

/// Returns the recorded run if its process is still alive.
fn embedded_run(dir: &Path) -> Result<Option<Run>> {
    // The record is missing while a sandbox is being created or removed.
    let Ok(json) = fs::read(dir.join("record.json")) else { return Ok(None) };
    let record: Value = serde_json::from_slice(&json).context("parse a sandbox's record")?;
    let (Some(pid), Some(start_ticks)) =
        (record["run"]["pid"].as_u64(), record["run"]["started_at"].as_u64())
    else {
        return Ok(None);
    };
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields: Vec<&str> = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().collect();
    let is_alive = fields.first().is_some_and(|state| !matches!(*state, "Z" | "X"))
        && fields.get(19).is_some_and(|ticks| *ticks == start_ticks.to_string());
    Ok(is_alive.then(|| Run { pid, started_at: start_ticks.to_string() }))
}

fn docker_containers() -> Result<Vec<Container>> {
    let fields = ["atoll.sandbox", "atoll.node", "atoll.generation"]
        .map(|label| format!("{{{{.Label \"{label}\"}}}}"));
    let format = format!("{}\t{{{{.State}}}}", fields.join("\t"));
    let list = docker(&["ps", "--all", "--filter", "label=atoll.sandbox", "--format", &format])?;
    let parse = |line: &str| {
        let [sandbox_id, node_id, generation, state] = line.split('\t').collect::<Vec<_>>()[..] else {
            anyhow::bail!("expected four fields in {line:?}");
        };
        Ok(Container {
            sandbox_id: sandbox_id.to_owned(),
            node_id: node_id.to_owned(),
            generation: generation.parse().context("a generation is a number")?,
            running: state == "running",
        })
    };
    list.lines().map(parse).collect()
}

fn docker_runs(sandbox_id: &str) -> Result<Vec<Run>> {
    let filter = format!("label=atoll.sandbox={sandbox_id}");
    let ids = docker(&["ps", "--quiet", "--no-trunc", "--filter", &filter])?;
    let run = |container_id: &str| {
        let state = docker(&["inspect", "--format", "{{json .State}}", container_id])?;
        let state: Value = serde_json::from_str(&state).context("parse the container's state")?;
        Ok(Run {
            pid: state["Pid"].as_u64().context("the container has no PID")?,
            started_at: state["StartedAt"].as_str().context("the container has no start time")?.to_owned(),
        })
    };
    ids.lines().map(run).collect()
}

fn docker(arguments: &[&str]) -> Result<String> {
    let output = Command::new("docker").args(arguments).output().context("run docker")?;
    ensure!(
        output.status.success(),
        "docker {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
