//! Records a sandbox's host resources before a delete, and waits for their release. Resources are tracked by
//! identity, because the next sandbox reuses their names immediately.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use atoll_runtime::embedded::network::{Layout, default_range};
use serde::Deserialize;

use crate::baselines::docker;
use crate::harness::cluster::{Cluster, Node, Sandbox};
use crate::harness::process::Process;

const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Gives millisecond resolution with negligible load.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Each poll spawns the `docker` CLI.
const DOCKER_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub enum HostResources {
    Embedded(Box<Embedded>),
    /// The container's name.
    Docker(String),
}

/// Resources of a sandbox in the embedded runtime.
pub struct Embedded {
    /// The first entry is the daemon.
    processes: Vec<Process>,
    /// cgroups, network devices and directories.
    paths: Vec<TrackedPath>,
    /// Mount IDs and mount points.
    mounts: Vec<(String, String)>,
    /// Holds directories, and their mounts, that await asynchronous deletion.
    trash: PathBuf,
}

/// A path and its inode number or interface index.
#[derive(Debug, PartialEq, Eq)]
struct TrackedPath {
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

impl HostResources {
    pub async fn find(cluster: &Cluster, sandbox: &Sandbox) -> Result<HostResources> {
        let node = &cluster.nodes()[sandbox.owner];
        match node.embedded_dir() {
            Some(dir) => {
                let resources = Embedded::find(&dir, &node.data_dir, &sandbox.id);
                Ok(HostResources::Embedded(Box::new(
                    resources.with_context(|| format!("find {}", sandbox.id))?,
                )))
            }
            None => {
                let container = docker::container_of(&sandbox.id).await?;
                Ok(HostResources::Docker(
                    container.with_context(|| format!("no container of {}", sandbox.id))?,
                ))
            }
        }
    }

    pub async fn daemon(&self) -> Result<Process> {
        match self {
            HostResources::Embedded(resources) => {
                resources.processes.first().copied().context("the sandbox is not running")
            }
            HostResources::Docker(container) => Process::from_pid(docker::init_pid(container).await?),
        }
    }

    /// Waits for all resources to be released and returns the elapsed time. On timeout, the error lists the
    /// remaining resources.
    pub async fn wait_for_release(&self) -> Result<Duration> {
        let start = Instant::now();
        loop {
            let (remaining, interval) = match self {
                HostResources::Embedded(resources) => (resources.remaining()?, POLL_INTERVAL),
                HostResources::Docker(container) => {
                    let exists = docker::exists(container).await?;
                    (
                        if exists { vec![format!("container {container}")] } else { vec![] },
                        DOCKER_POLL_INTERVAL,
                    )
                }
            };
            if remaining.is_empty() {
                return Ok(start.elapsed());
            }
            if start.elapsed() > CLEANUP_TIMEOUT {
                bail!("not removed within {CLEANUP_TIMEOUT:?}: {}", remaining.join(", "));
            }
            tokio::time::sleep(interval).await;
        }
    }
}

impl Embedded {
    fn find(state: &Path, data_dir: &Path, sandbox_id: &str) -> Result<Embedded> {
        let dir = sandbox_dir(&state.join("sandboxes"), sandbox_id)?;
        let record = fs::read(dir.join("record.json")).context("read the sandbox record")?;
        let record: Record = serde_json::from_slice(&record).context("parse the sandbox record")?;
        let run = record.run.context("the sandbox is not running")?;
        let groups = cgroups(run.pid)?;
        let node = groups.first().and_then(|group| group.parent()?.file_name()?.to_str());
        let node_id = node.and_then(|name| name.strip_prefix("atoll-")?.parse().ok());
        let layout = Layout::new(node_id.context("the cgroup path contains no node ID")?, default_range())?;
        let veth = PathBuf::from("/sys/class/net").join(layout.device(run.slot)).join("ifindex");
        let ifindex = fs::read_to_string(&veth).with_context(|| format!("read {}", veth.display()))?;

        let mut pids = vec![run.pid];
        for group in &groups {
            let listed = fs::read_to_string(group.join("cgroup.procs")).context("list its processes")?;
            pids.extend(listed.lines().filter_map(|pid| pid.parse::<i32>().ok()));
        }
        pids[1..].sort_unstable();
        pids.dedup();
        let mut processes: Vec<Process> =
            pids.into_iter().filter_map(|pid| Process::from_pid(pid).ok()).collect();
        let first = processes.first().copied();
        processes.retain(|process| Some(*process) == first || process.pid != run.pid);
        let mut paths = vec![TrackedPath { path: veth, number: ifindex.trim().parse()? }];
        // The daemon's configuration is mounted from the node's `data_dir`.
        let dirs = [dir.clone(), data_dir.join("runner/sandboxes").join(sandbox_id)];
        for path in groups.into_iter().chain(dirs) {
            let number = fs::metadata(&path).with_context(|| format!("stat {}", path.display()))?.ino();
            paths.push(TrackedPath { path, number });
        }
        let mounts = mounts()?
            .into_iter()
            .filter(|(_, mount_point)| Path::new(mount_point).starts_with(&dir))
            .collect();
        Ok(Embedded { processes, paths, mounts, trash: state.join("trash") })
    }

    fn remaining(&self) -> Result<Vec<String>> {
        let mut remaining: Vec<String> = Vec::new();
        let running = self.processes.iter().filter(|process| process.is_alive());
        remaining.extend(running.map(|process| format!("process {}", process.pid)));
        remaining.extend(
            self.paths
                .iter()
                .filter(|tracked| tracked.exists())
                .map(|tracked| tracked.path.display().to_string()),
        );
        // Mount IDs are reused, so also check that the mount is at its original path or in the trash.
        let was_ours = |id: &str, mount_point: &str| {
            let same = |(our_id, our_mount_point): &(String, String)| {
                our_id == id
                    && (our_mount_point == mount_point || Path::new(mount_point).starts_with(&self.trash))
            };
            self.mounts.iter().any(same)
        };
        remaining.extend(
            mounts()?
                .into_iter()
                .filter(|(id, mount_point)| was_ours(id, mount_point))
                .map(|(_, mount_point)| mount_point),
        );
        // Only one sandbox is deleted at a time, so everything in the trash belongs to it.
        for entry in fs::read_dir(&self.trash).context("list the trash directory")? {
            remaining.push(entry?.path().display().to_string());
        }
        Ok(remaining)
    }
}

impl TrackedPath {
    fn exists(&self) -> bool {
        let number = match self.path.file_name().is_some_and(|name| name == "ifindex") {
            true => fs::read_to_string(&self.path).ok().and_then(|text| text.trim().parse().ok()),
            false => fs::metadata(&self.path).ok().map(|metadata| metadata.ino()),
        };
        number == Some(self.number)
    }
}

/// Returns the memory that is charged to each of the node's standby gVisor instances, in MiB.
pub fn standby_mebibytes(node: &Node) -> Result<Vec<f64>> {
    let dir = node.embedded_dir().context("gVisor runs in the embedded runtime")?.join("standby");
    let mut sizes = Vec::new();
    for entry in fs::read_dir(&dir).with_context(|| format!("list {}", dir.display()))? {
        let record = fs::read(entry?.path().join("record.json")).context("read an instance's record")?;
        let record: Record = serde_json::from_slice(&record).context("parse an instance's record")?;
        let groups = cgroups(record.run.context("an instance has not booted")?.pid)?;
        let mut files = groups
            .iter()
            .flat_map(|group| ["memory.current", "memory.usage_in_bytes"].map(|name| group.join(name)));
        let text = files
            .find_map(|file| fs::read_to_string(file).ok())
            .context("an instance has no memory cgroup")?;
        sizes.push(text.trim().parse::<f64>()? / f64::from(1 << 20));
    }
    Ok(sizes)
}

/// Finds the sandbox's `<id>-g<generation>` directory.
fn sandbox_dir(sandboxes: &Path, sandbox_id: &str) -> Result<PathBuf> {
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
fn cgroups(pid: i32) -> Result<Vec<PathBuf>> {
    let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).context("read its control groups")?;
    let mut found: Vec<PathBuf> = text.lines().filter_map(parse_cgroup).collect();
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

/// Parses a line such as `5:cpu,cpuacct:/atoll-…/s3` (cgroup v1) or `0::/…/atoll-…/s3` (cgroup v2).
fn parse_cgroup(line: &str) -> Option<PathBuf> {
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
    fn recreated_path_has_a_different_identity() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s3");
        fs::create_dir(&path).unwrap();
        let tracked = TrackedPath { number: fs::metadata(&path).unwrap().ino(), path: path.clone() };
        assert!(tracked.exists());

        fs::rename(&path, dir.path().join("kept")).unwrap();
        assert!(!tracked.exists());
        fs::create_dir(&path).unwrap();
        assert!(!tracked.exists());
    }

    #[test]
    fn unrelated_cgroups_are_ignored() {
        assert_eq!(parse_cgroup("4:memory:/user.slice"), None);
        assert_eq!(parse_cgroup("0::/"), None);
    }
}
