//! Runs `atoll dev` as a test cluster with real processes, sandboxes and ports. The cluster stops on drop.

use std::fs;
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use atoll_faulty_disk::FaultyDisk;
use parking_lot::Mutex;
use serde::Deserialize;

use crate::isolation;

const READY_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A node's sandboxes fail over only once it has promised to fence them. In a new cluster, it does so at its next
/// lease renewal, which no API reports.
const FENCING_PROMISE_DELAY: Duration = Duration::from_secs(1);

/// Sets `timing.no_leader_ms` on all nodes. An empty value selects the production default.
pub const NO_LEADER_VARIABLE: &str = "ATOLL_TIMING_NO_LEADER_MS";
/// Equal to `timing.node_down_after_ms`, so that requests outlast a stall of the machine for as long as nodes do.
const NO_LEADER_MS: &str = "6000";

/// Returns the variables for a cluster whose tests do not concern failure detection. With the production timeouts, an
/// unoptimized node on a busy machine can lose its leadership or its lease.
pub fn relaxed_timing() -> Vec<(&'static str, String)> {
    let timing = [
        ("ATOLL_TIMING_RAFT_HEARTBEAT_MS", 500),
        ("ATOLL_TIMING_ELECTION_MIN_MS", 1_500),
        ("ATOLL_TIMING_ELECTION_MAX_MS", 3_000),
        ("ATOLL_TIMING_SELF_FENCE_AFTER_MS", 12_000),
        ("ATOLL_TIMING_NODE_DOWN_AFTER_MS", 15_000),
        (NO_LEADER_VARIABLE, 15_000),
    ];
    timing.map(|(name, ms)| (name, ms.to_string())).into()
}

/// The ready file that `atoll dev` writes.
#[derive(Debug, Clone, Deserialize)]
pub struct Ready {
    pub api_key: String,
    pub organization_id: String,
    pub default_snapshot: String,
    pub preview_domain: String,
    pub ca_cert: PathBuf,
    pub join_command: Vec<String>,
    pub nodes: Vec<ReadyNode>,
}

#[derive(Debug, Clone, Deserialize)]
pub struct ReadyNode {
    pub id: String,
    pub name: String,
    pub region: String,
    pub pid: u32,
    pub http: String,
    pub https: String,
    pub ssh: String,
    pub mesh: String,
    pub data_dir: PathBuf,
    pub restart_command: Vec<String>,
}

/// The sandbox runtime of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Runtime {
    Embedded,
    Gvisor,
    Vm,
    Docker,
}

impl Runtime {
    /// Returns the value for `atoll dev --runtime`.
    pub fn name(self) -> &'static str {
        match self {
            Runtime::Embedded => "embedded",
            Runtime::Gvisor => "gvisor",
            Runtime::Vm => "vm",
            Runtime::Docker => "docker",
        }
    }
}

pub struct DevCluster {
    pub runtime: Runtime,
    dev: Child,
    /// The nodes' faulty disks, if any. Declared before `dir`, so that they are unmounted before it is
    /// deleted.
    disks: Vec<FaultyDisk>,
    dir: tempfile::TempDir,
    pub ready: Ready,
    ready_at: Instant,
    /// Restarted node processes with their node index. The last entry for an index is the current process.
    restarted: Mutex<Vec<(usize, Child)>>,
    /// Restarted runner processes.
    runners: Mutex<Vec<Child>>,
}

impl DevCluster {
    /// Starts a cluster and waits until every node is ready. `atoll` is the binary under test.
    pub fn start(atoll: &Path, runtime: Runtime, nodes: usize, regions: &str) -> Result<DevCluster> {
        DevCluster::start_with(atoll, runtime, nodes, regions, &[])
    }

    /// Like [`DevCluster::start`], with additional environment variables.
    pub fn start_with(
        atoll: &Path,
        runtime: Runtime,
        nodes: usize,
        regions: &str,
        variables: &[(&str, String)],
    ) -> Result<DevCluster> {
        DevCluster::start_in(temp_dir()?, Vec::new(), atoll, runtime, nodes, regions, variables, &[])
    }

    /// Starts a single-region cluster without naming a runtime.
    pub fn start_with_default_runtime(atoll: &Path, nodes: usize) -> Result<DevCluster> {
        DevCluster::start_in(temp_dir()?, Vec::new(), atoll, None, nodes, "eu", &relaxed_timing(), &[])
    }

    /// Starts a single-region cluster whose nodes each have capacity for `sandboxes_max` sandboxes.
    pub fn start_small(
        atoll: &Path,
        runtime: Runtime,
        nodes: usize,
        sandboxes_max: u32,
    ) -> Result<DevCluster> {
        let small = ["--sandboxes-max".to_owned(), sandboxes_max.to_string()];
        DevCluster::start_in(temp_dir()?, Vec::new(), atoll, runtime, nodes, "eu", &[], &small)
    }

    /// Starts a single-region cluster whose nodes do not share a layer directory.
    pub fn start_with_separate_layers(
        atoll: &Path,
        runtime: Runtime,
        nodes: usize,
        variables: &[(&str, String)],
    ) -> Result<DevCluster> {
        DevCluster::start_in(
            temp_dir()?,
            Vec::new(),
            atoll,
            runtime,
            nodes,
            "eu",
            variables,
            &["--separate-layers".to_owned()],
        )
    }

    /// Starts a single-region cluster whose nodes keep their data directories and sandboxes below `parent`.
    pub fn start_below(parent: &Path, atoll: &Path, nodes: usize) -> Result<DevCluster> {
        let dir = tempfile::tempdir_in(parent)?;
        DevCluster::start_in(dir, Vec::new(), atoll, Runtime::Embedded, nodes, "eu", &[], &[])
    }

    /// Starts a single-region cluster with each node's data directory on a [`FaultyDisk`].
    pub fn start_on_faulty_disks(
        atoll: &Path,
        nodes: usize,
        variables: &[(&str, String)],
    ) -> Result<DevCluster> {
        let dir = temp_dir()?;
        let disks = (1..=nodes).map(|number| faulty_disk(&dir.path().join(format!("data/n{number}"))));
        let disks = disks.collect::<Result<_>>()?;
        DevCluster::start_in(dir, disks, atoll, Runtime::Embedded, nodes, "eu", variables, &[])
    }

    #[allow(clippy::too_many_arguments, reason = "only called by the named constructors above")]
    fn start_in(
        dir: tempfile::TempDir,
        disks: Vec<FaultyDisk>,
        atoll: &Path,
        runtime: impl Into<Option<Runtime>>,
        nodes: usize,
        regions: &str,
        variables: &[(&str, String)],
        arguments: &[String],
    ) -> Result<DevCluster> {
        let runtime = runtime.into();
        let substitute = isolation::selected().filter(|_| runtime == Some(Runtime::Embedded));
        let runtime = substitute.or(runtime);
        let ready_file = dir.path().join("ready.json");
        let log_path = dir.path().join("dev.log");
        let log = fs::File::create(&log_path)?;
        let base_port = free_base_port(nodes)?;
        let mut dev = Command::new(atoll)
            .args(["dev", "--nodes", &nodes.to_string(), "--regions", regions])
            .args(runtime.map(|runtime| format!("--runtime={}", runtime.name())))
            // The shared kernel's tests may ask for that level. The nodes raise it.
            .args(substitute.map(|_| "--isolation=shared-kernel"))
            .args(["--base-port", &base_port.to_string()])
            .args(arguments)
            .arg("--data-dir")
            .arg(dir.path().join("data"))
            .arg("--ready-file")
            .arg(&ready_file)
            // Keep this cluster's login out of the developer's own CLI configuration.
            .env("XDG_CONFIG_HOME", dir.path().join("config"))
            .env(NO_LEADER_VARIABLE, NO_LEADER_MS)
            // Most nodes would spend more time on their 16 spare namespaces and disks than on the test.
            .env("ATOLL_RUNTIME_PARKED", "2")
            .envs(variables.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("start {}", atoll.display()))?;
        let deadline = Instant::now() + READY_TIMEOUT;
        let ready = loop {
            if let Ok(text) = fs::read_to_string(&ready_file) {
                break serde_json::from_str(&text).context("parse the ready file")?;
            }
            if let Some(status) = dev.try_wait()? {
                bail!("atoll dev exited with {status}:\n{}", fs::read_to_string(&log_path)?);
            }
            if Instant::now() > deadline {
                let _ = terminate(&mut dev, || ());
                bail!(
                    "the cluster is not ready after {READY_TIMEOUT:?}:\n{}",
                    fs::read_to_string(&log_path)?
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        let cluster = DevCluster {
            runtime: runtime.unwrap_or(Runtime::Embedded),
            dev,
            disks,
            dir,
            ready,
            ready_at: Instant::now(),
            restarted: Mutex::default(),
            runners: Mutex::default(),
        };
        for node in &cluster.ready.nodes {
            isolation::verify_node(Path::new(node.restart_command.last().context("no restart command")?))?;
        }
        Ok(cluster)
    }

    pub fn node(&self, index: usize) -> &ReadyNode {
        &self.ready.nodes[index]
    }

    pub fn node_by_id(&self, id: &str) -> Option<(usize, &ReadyNode)> {
        self.ready.nodes.iter().enumerate().find(|(_, node)| node.id == id)
    }

    pub fn api(&self, index: usize) -> String {
        format!("{}/api", self.node(index).http)
    }

    pub fn disk(&self, index: usize) -> &FaultyDisk {
        &self.disks[index]
    }

    /// Makes a node's image store reject or accept new blobs.
    pub fn set_store_writable(&self, index: usize, writable: bool) -> io::Result<()> {
        let mode = fs::Permissions::from_mode(if writable { 0o700 } else { 0o500 });
        fs::set_permissions(self.node(index).data_dir.join("store/ingest"), mode)
    }

    /// Returns whether the node's process has exited.
    pub fn has_exited(&self, index: usize) -> bool {
        reap(&self.restarted);
        process_has_exited(self.pid(index))
    }

    /// Returns the node's current PID, which changes with [`DevCluster::restart`].
    pub fn pid(&self, index: usize) -> u32 {
        let restarted = self.restarted.lock();
        let last = restarted.iter().rev().find(|(restarted, _)| *restarted == index);
        last.map_or(self.node(index).pid, |(_, child)| child.id())
    }

    /// Sends SIGKILL to the node and waits for it to exit.
    pub fn kill(&self, index: usize) -> Result<()> {
        self.kill_all(&[index])
    }

    /// Sends SIGKILL to several nodes at once and waits for them to exit.
    pub fn kill_all(&self, indices: &[usize]) -> Result<()> {
        std::thread::sleep(FENCING_PROMISE_DELAY.saturating_sub(self.ready_at.elapsed()));
        let pids: Vec<u32> = indices.iter().map(|index| self.pid(*index)).collect();
        signal_all(&pids, "KILL")?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !pids.iter().all(|pid| process_has_exited(*pid)) {
            reap(&self.restarted);
            if Instant::now() > deadline {
                bail!("one of the nodes {indices:?} did not exit after SIGKILL");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Sends SIGTERM to the node and waits for it to exit.
    pub fn stop(&self, index: usize) -> Result<()> {
        let pid = self.pid(index);
        signal(pid, "TERM")?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !process_has_exited(pid) {
            reap(&self.restarted);
            if Instant::now() > deadline {
                bail!("node {index} did not exit after SIGTERM");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Suspends the node with SIGSTOP until [`DevCluster::thaw`]. Waits for every thread to stop, because
    /// they all keep running until the one that received the signal is scheduled.
    pub fn freeze(&self, index: usize) -> Result<()> {
        let pid = self.pid(index);
        signal(pid, "STOP")?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !process_is_suspended(pid)? {
            if Instant::now() > deadline {
                bail!("node {index} still runs after SIGSTOP");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    pub fn thaw(&self, index: usize) -> Result<()> {
        signal(self.pid(index), "CONT")
    }

    /// Restarts a node with the command from the ready file, without waiting for readiness.
    pub fn restart(&self, index: usize) -> Result<()> {
        self.restart_as(index, Path::new(&self.node(index).restart_command[0]))
    }

    /// Restarts a node with a different binary, such as that of another release.
    pub fn restart_as(&self, index: usize, atoll: &Path) -> Result<()> {
        self.restart_with(index, atoll, &[])
    }

    /// Like [`DevCluster::restart_as`], with additional environment variables. A restarted node does not inherit
    /// those of [`DevCluster::start_with`].
    pub fn restart_with(&self, index: usize, atoll: &Path, variables: &[(&str, String)]) -> Result<()> {
        let node = self.node(index);
        let log = fs::OpenOptions::new().append(true).create(true).open(node.data_dir.join("node.log"))?;
        let child = Command::new(atoll)
            .args(&node.restart_command[1..])
            .envs(variables.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("restart node {}", node.name))?;
        self.restarted.lock().push((index, child));
        Ok(())
    }

    /// Returns the PID of the node's runner.
    pub fn runner_pid(&self, index: usize) -> Result<u32> {
        let path = self.runner_dir(index).join("runner.pid");
        let pid = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        pid.trim().parse().context("parse the runner's pid")
    }

    pub fn runner_socket(&self, index: usize) -> PathBuf {
        self.runner_dir(index).join("runner.sock")
    }

    /// Returns the runner's state directory.
    pub fn runner_dir(&self, index: usize) -> PathBuf {
        self.node(index).data_dir.with_extension("runner")
    }

    /// Sends SIGKILL to the runner and waits for it to exit. The node keeps running.
    pub fn kill_runner(&self, index: usize) -> Result<()> {
        let pid = self.runner_pid(index)?;
        signal(pid, "KILL")?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !process_has_exited(pid) {
            if Instant::now() > deadline {
                bail!("the runner of node {index} did not exit after SIGKILL");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Restarts a killed runner, without waiting for readiness.
    pub fn restart_runner(&self, index: usize) -> Result<()> {
        let config = self.node(index).restart_command.last().context("no restart command")?;
        let log = self.runner_dir(index).join("runner.log");
        let log = fs::OpenOptions::new().append(true).create(true).open(log)?;
        let child = Command::new(&self.node(index).restart_command[0])
            .args(["runner", "--config", config])
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("restart a runner")?;
        self.runners.lock().push(child);
        Ok(())
    }

    /// Sends SIGTERM to `atoll dev`, and fails unless it exits successfully.
    pub fn stop_dev(&mut self) -> Result<()> {
        let DevCluster { dev, restarted, runners, .. } = self;
        let result = terminate(dev, || {
            reap(restarted);
            for runner in runners.get_mut() {
                let _ = runner.try_wait();
            }
        });
        if !matches!(result, Ok(true)) {
            bail!("atoll dev did not stop cleanly ({result:?}):\n{}", self.output().unwrap_or_default());
        }
        Ok(())
    }

    /// Sends SIGKILL to `atoll dev` itself, so that it cannot clean up. Returns the PIDs of the nodes and
    /// runners.
    pub fn kill_dev(&mut self) -> Result<Vec<u32>> {
        let mut pids: Vec<u32> = (0..self.ready.nodes.len()).map(|index| self.pid(index)).collect();
        for index in 0..self.ready.nodes.len() {
            pids.push(self.runner_pid(index)?);
        }
        self.dev.kill()?;
        self.dev.wait()?;
        Ok(pids)
    }

    /// Returns the output of `atoll dev` itself.
    pub fn output(&self) -> Result<String> {
        Ok(fs::read_to_string(self.dir.path().join("dev.log"))?)
    }

    /// Returns the tail of every node's and runner's log, for failure reports.
    pub fn logs(&self) -> String {
        let tail = |path: PathBuf| {
            let text = fs::read_to_string(path).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(60)..].join("\n")
        };
        let log = |(index, node): (usize, &ReadyNode)| {
            let (node_log, runner_log) =
                (tail(node.data_dir.join("node.log")), tail(self.runner_dir(index).join("runner.log")));
            format!("--- {} ---\n{node_log}\n--- its runner ---\n{runner_log}\n", node.name)
        };
        self.ready.nodes.iter().enumerate().map(log).collect()
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        if matches!(self.dev.try_wait(), Ok(Some(_))) {
            // A test has already stopped or killed `atoll dev`.
            return;
        }
        if let Err(error) = self.stop_dev() {
            // An unclean stop leaves mounts and cgroups behind. A second panic would abort the other tests.
            assert!(std::thread::panicking(), "{error}");
            eprintln!("{error}");
        }
    }
}

fn temp_dir() -> io::Result<tempfile::TempDir> {
    tempfile::Builder::new().prefix("atoll-test-").tempdir()
}

/// Mounts a faulty disk as a node's data directory. The log is stored outside it, as under a service manager,
/// so that the node can still log a full disk.
fn faulty_disk(data_dir: &Path) -> Result<FaultyDisk> {
    fs::create_dir_all(data_dir)?;
    let disk = FaultyDisk::mount(data_dir).context("mount a FUSE file system")?;
    let log = data_dir.with_extension("log");
    std::os::unix::fs::symlink(log, data_dir.join("node.log"))?;
    Ok(disk)
}

/// Reaps restarted nodes. They are children of this process, so `atoll dev` cannot reap them.
fn reap(restarted: &Mutex<Vec<(usize, Child)>>) {
    for (_, child) in restarted.lock().iter_mut() {
        let _ = child.try_wait();
    }
}

/// Sends SIGTERM, then SIGKILL after a timeout. Returns whether the child exited successfully in time.
fn terminate(child: &mut Child, mut on_poll: impl FnMut()) -> Result<bool> {
    signal(child.id(), "TERM")?;
    let deadline = Instant::now() + STOP_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            return Ok(status.success());
        }
        on_poll();
        std::thread::sleep(POLL_INTERVAL);
    }
    child.kill()?;
    child.wait()?;
    Ok(false)
}

pub fn signal(pid: u32, name: &str) -> Result<()> {
    signal_all(&[pid], name)
}

fn signal_all(pids: &[u32], name: &str) -> Result<()> {
    let pids: Vec<String> = pids.iter().map(u32::to_string).collect();
    let status = Command::new("kill").arg(format!("-{name}")).args(&pids).status().context("run kill")?;
    if status.success() { Ok(()) } else { bail!("kill -{name} {}: {status}", pids.join(" ")) }
}

/// Returns whether the process has exited. An unreaped zombie counts as exited.
pub fn process_has_exited(pid: u32) -> bool {
    let Ok(stat) = fs::read_to_string(format!("/proc/{pid}/stat")) else { return true };
    let is_zombie = stat.rsplit_once(')').is_some_and(|(_, rest)| rest.trim_start().starts_with('Z'));
    // The main thread may be a zombie while other threads still hold files and locks.
    let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, |threads| threads.count());
    is_zombie && threads <= 1
}

/// Returns whether each thread of the process has stopped or exited.
fn process_is_suspended(pid: u32) -> Result<bool> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?;
    let mut stats =
        threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    Ok(stats.all(|stat| stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['T', 'Z']))))
}

const PORT_RANGES: u32 = 125;

/// Finds a base port at which all ports of `nodes` nodes are free. The ports are below the ephemeral range,
/// so that another test's client socket cannot take one before the node binds it.
pub fn free_base_port(nodes: usize) -> Result<u16> {
    /// Gives each call a different range, since earlier callers may not have bound theirs yet.
    static NEXT: AtomicU32 = AtomicU32::new(0);
    for _ in 0..PORT_RANGES {
        let range = std::process::id() % 100 + NEXT.fetch_add(1, Ordering::Relaxed);
        let base = 10_000 + (range % PORT_RANGES) as u16 * 160;
        let ports = (0..nodes as u16).flat_map(|node| (0..4).map(move |offset| base + node * 10 + offset));
        if ports.into_iter().all(|port| is_free(port).unwrap_or(false)) {
            return Ok(base);
        }
    }
    bail!("no free range of ports")
}

fn is_free(port: u16) -> io::Result<bool> {
    let (_tcp, _udp) = (TcpListener::bind(("127.0.0.1", port))?, UdpSocket::bind(("127.0.0.1", port))?);
    Ok(true)
}
