//! Records a sandbox's host resources before a delete, and waits for their release. Resources are tracked by
//! identity, because the next sandbox reuses their names immediately.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use atoll_runtime::embedded::network::{Layout, default_range};
use serde::Deserialize;

use crate::cluster::{Cluster, Sandbox};
use crate::docker;
use crate::process::Process;

const GONE_DEADLINE: Duration = Duration::from_secs(30);
/// Gives millisecond resolution with negligible load.
const LOOK_EVERY: Duration = Duration::from_millis(2);
/// Each poll spawns the `docker` CLI.
const ASK_DOCKER_EVERY: Duration = Duration::from_millis(50);

pub enum Traces {
    Embedded(Box<Embedded>),
    /// The container's name.
    Docker(String),
}

/// Resources of a sandbox in the embedded runtime.
pub struct Embedded {
    /// The first entry is the daemon.
    processes: Vec<Process>,
    /// cgroups, network devices and directories.
    nodes: Vec<Node>,
    /// Mount IDs and mount points.
    mounts: Vec<(String, String)>,
    /// Holds directories, and their mounts, that await asynchronous deletion.
    trash: PathBuf,
}

/// A path and its inode number or interface index.
#[derive(Debug, PartialEq, Eq)]
struct Node {
    path: PathBuf,
    number: u64,
}

/// The relevant part of the runtime's `record.json`.
#[derive(Deserialize)]
struct Record {
    run: Option<Run>,
}

#[derive(Deserialize)]
struct Run {
    slot: u16,
    pid: i32,
}

impl Traces {
    pub async fn of(cluster: &Cluster, sandbox: &Sandbox) -> Result<Traces> {
        let node = &cluster.nodes()[sandbox.owner];
        match node.embedded_dir() {
            Some(dir) => {
                let traces = Embedded::of(&dir, &node.data_dir, &sandbox.id);
                Ok(Traces::Embedded(Box::new(traces.with_context(|| format!("find {}", sandbox.id))?)))
            }
            None => {
                let container = docker::container_of(&sandbox.id).await?;
                Ok(Traces::Docker(container.with_context(|| format!("no container of {}", sandbox.id))?))
            }
        }
    }

    pub async fn daemon(&self) -> Result<Process> {
        match self {
            Traces::Embedded(traces) => traces.processes.first().copied().context("the sandbox is not running"),
            Traces::Docker(container) => Process::of(docker::first_process(container).await?),
        }
    }

    /// Waits for all resources to be released and returns the elapsed time. On timeout, the error lists the
    /// remaining resources.
    pub async fn until_gone(&self) -> Result<Duration> {
        let began = Instant::now();
        loop {
            let (left, look_again_after) = match self {
                Traces::Embedded(traces) => (traces.left()?, LOOK_EVERY),
                Traces::Docker(container) => {
                    let there = docker::exists(container).await?;
                    (if there { vec![format!("container {container}")] } else { vec![] }, ASK_DOCKER_EVERY)
                }
            };
            if left.is_empty() {
                return Ok(began.elapsed());
            }
            if began.elapsed() > GONE_DEADLINE {
                bail!("not removed within {GONE_DEADLINE:?}: {}", left.join(", "));
            }
            tokio::time::sleep(look_again_after).await;
        }
    }
}

impl Embedded {
    fn of(state: &Path, data_dir: &Path, sandbox_id: &str) -> Result<Embedded> {
        let dir = dir_of(&state.join("sandboxes"), sandbox_id)?;
        let record = fs::read(dir.join("record.json")).context("read the sandbox record")?;
        let record: Record = serde_json::from_slice(&record).context("parse the sandbox record")?;
        let run = record.run.context("the sandbox is not running")?;
        let groups = control_groups(run.pid)?;
        let node = groups.first().and_then(|group| group.parent()?.file_name()?.to_str());
        let node_id = node.and_then(|name| name.strip_prefix("atoll-")?.parse().ok());
        let layout = Layout::new(node_id.context("the cgroup path contains no node ID")?, default_range())?;
        let cable = PathBuf::from("/sys/class/net").join(layout.device(run.slot)).join("ifindex");
        let cable_number = fs::read_to_string(&cable).with_context(|| format!("read {}", cable.display()))?;

        let mut pids = vec![run.pid];
        for group in &groups {
            let listed = fs::read_to_string(group.join("cgroup.procs")).context("list its processes")?;
            pids.extend(listed.lines().filter_map(|pid| pid.parse::<i32>().ok()));
        }
        pids[1..].sort_unstable();
        pids.dedup();
        let mut processes: Vec<Process> = pids.into_iter().filter_map(|pid| Process::of(pid).ok()).collect();
        let first = processes.first().copied();
        processes.retain(|process| Some(*process) == first || process.pid != run.pid);
        let mut nodes = vec![Node { path: cable, number: cable_number.trim().parse()? }];
        // The daemon's configuration is mounted from the node's `data_dir`.
        let folders = [dir.clone(), data_dir.join("runner/sandboxes").join(sandbox_id)];
        for path in groups.into_iter().chain(folders) {
            let number = fs::metadata(&path).with_context(|| format!("stat {}", path.display()))?.ino();
            nodes.push(Node { path, number });
        }
        let mounts = mounts()?.into_iter().filter(|(_, place)| Path::new(place).starts_with(&dir)).collect();
        Ok(Embedded { processes, nodes, mounts, trash: state.join("trash") })
    }

    fn left(&self) -> Result<Vec<String>> {
        let mut left: Vec<String> = Vec::new();
        let running = self.processes.iter().filter(|process| process.is_there());
        left.extend(running.map(|process| format!("process {}", process.pid)));
        left.extend(
            self.nodes.iter().filter(|node| node.is_there()).map(|node| node.path.display().to_string()),
        );
        // Mount IDs are reused, so also check that the mount is at its original path or in the trash.
        let was_ours = |id: &str, place: &str| {
            let same = |(our_id, our_place): &(String, String)| {
                our_id == id && (our_place == place || Path::new(place).starts_with(&self.trash))
            };
            self.mounts.iter().any(same)
        };
        left.extend(mounts()?.into_iter().filter(|(id, place)| was_ours(id, place)).map(|(_, place)| place));
        // Only one sandbox is deleted at a time, so everything in the trash belongs to it.
        for entry in fs::read_dir(&self.trash).context("list the trash directory")? {
            left.push(entry?.path().display().to_string());
        }
        Ok(left)
    }
}

impl Node {
    fn is_there(&self) -> bool {
        let number = match self.path.file_name().is_some_and(|name| name == "ifindex") {
            true => fs::read_to_string(&self.path).ok().and_then(|text| text.trim().parse().ok()),
            false => fs::metadata(&self.path).ok().map(|metadata| metadata.ino()),
        };
        number == Some(self.number)
    }
}

/// Finds the sandbox's `<id>-g<generation>` directory.
fn dir_of(sandboxes: &Path, sandbox_id: &str) -> Result<PathBuf> {
    let prefix = format!("{sandbox_id}-g");
    for entry in fs::read_dir(sandboxes).with_context(|| format!("list {}", sandboxes.display()))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            return Ok(entry.path());
        }
    }
    bail!("no directory for the sandbox in {}", sandboxes.display())
}

/// Returns the process's sandbox cgroups in all hierarchies.
fn control_groups(pid: i32) -> Result<Vec<PathBuf>> {
    let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).context("read its control groups")?;
    let mut found: Vec<PathBuf> = text.lines().filter_map(control_group).collect();
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

/// Parses a line such as `5:cpu,cpuacct:/atoll-…/s3` (cgroup v1) or `0::/…/atoll-…/s3` (cgroup v2).
fn control_group(line: &str) -> Option<PathBuf> {
    let mut parts = line.splitn(3, ':').skip(1);
    let (controllers, path) = (parts.next()?, parts.next()?);
    let path = path.strip_prefix('/').filter(|path| path.contains("atoll-"))?;
    let root = Path::new("/sys/fs/cgroup");
    let mut roots = vec![root.join(controllers), root.join("unified")];
    roots.extend(controllers.split(',').map(|controller| root.join(controller)));
    roots.into_iter().map(|root| root.join(path)).find(|dir| dir.is_dir())
}

/// Returns all mount IDs and mount points.
fn mounts() -> Result<Vec<(String, String)>> {
    let text = fs::read_to_string("/proc/self/mountinfo").context("list mounts")?;
    let mount = |line: &str| {
        let mut words = line.split(' ');
        Some((words.next()?.to_owned(), words.nth(3)?.to_owned()))
    };
    Ok(text.lines().filter_map(mount).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_after_under_the_same_name_is_not_what_was_there() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s3");
        fs::create_dir(&path).unwrap();
        let node = Node { number: fs::metadata(&path).unwrap().ino(), path: path.clone() };
        assert!(node.is_there());

        fs::rename(&path, dir.path().join("kept")).unwrap();
        assert!(!node.is_there());
        fs::create_dir(&path).unwrap();
        assert!(!node.is_there());
    }

    #[test]
    fn groups_that_are_not_a_nodes_are_left_alone() {
        assert_eq!(control_group("4:memory:/user.slice"), None);
        assert_eq!(control_group("0::/"), None);
    }
}
