//! A node of a dev cluster: its configuration and the lifecycle of its node and runner processes.

use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use atoll_certs::identity::NodeIdentity;
use atoll_common::account::Account;
use atoll_common::config::{Capacity, Config, Settings};
use atoll_process::runner;
use atoll_process::runtimes::{self, LoadDaemon};
use atoll_runtime::RunnerConnection;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, geteuid, kill_process, waitid};
use tokio::process::{Child, Command};

use super::{POLL_INTERVAL, PORTS_PER_NODE, current_exe};
use crate::args::{DevArgs, GenerateConfigArgs};
use crate::host::config_file;
use crate::host::host_ranges::HostRanges;

/// The settings that nodes take from the environment of `atoll dev`.
const FORWARDED_SETTINGS: [&str; 13] = [
    "ATOLL_CAPACITY_DISK_GIB",
    "ATOLL_CAPACITY_EVICT_ABOVE_PERCENT",
    "ATOLL_LINUX_VM_CLASS",
    "ATOLL_RUNTIME_BLOB_PRUNE_INTERVAL_S",
    "ATOLL_RUNTIME_IMAGE_READ_TIMEOUT_S",
    "ATOLL_RUNTIME_LAYERS_BUDGET_GIB",
    "ATOLL_RUNTIME_LAZY_IMAGES",
    "ATOLL_RUNTIME_PARKED",
    "ATOLL_RUNTIME_PIN_CPUS",
    "ATOLL_RUNTIME_STORE_BUDGET_GIB",
    "ATOLL_RUNTIME_USER_NAMESPACES",
    "ATOLL_RUNTIME_VM_COMPONENTS",
    "ATOLL_RUNTIME_VM_INSECURE_EMULATION_FOR_TESTS",
];

const SMALL_CLUSTER_NODES: usize = 16;
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Above the UIDs that distributions assign to accounts, although systemd may use this range for
/// `DynamicUser=`.
const FIRST_NODE_UID: u32 = 61_900;
/// Kept small, because unpacked layers outlive the cluster and are easy to overlook.
const LAYERS_BUDGET_GIB: u32 = 10;
const LOOPBACK: [&str; 2] = ["127.0.0.0/8", "::1/128"];

pub(super) struct Member {
    pub(super) config: Config,
    pub(super) config_path: PathBuf,
    index: usize,
    node: Option<Child>,
    is_exit_reported: bool,
    runner: Option<Child>,
}

impl Member {
    pub(super) fn configure(args: &DevArgs, root: &Path, ranges: HostRanges, index: usize) -> Result<Member> {
        let name = format!("n{}", index + 1);
        let data_dir = root.join(&name);
        ensure!(
            NodeIdentity::load(&data_dir.join("identity"))?.is_none(),
            "{} holds a node of an earlier run; remove it or choose another --data-dir",
            data_dir.display()
        );
        let number = u32::try_from(index).context("too many nodes")?;
        let options = GenerateConfigArgs {
            name: Some(name),
            data_dir,
            address: Some(args.address),
            public_address: None,
            base_port: args.base_port + index as u16 * PORTS_PER_NODE,
            image: args.image.clone(),
            cache_dir: args.cache_dir.clone(),
            runtime: args.runtime.unwrap_or_default(),
            preview_domain: None,
            node_user: geteuid().is_root().then(|| Account::from_uid(FIRST_NODE_UID + number)),
        };
        let region = &args.regions[index % args.regions.len()];
        let mut config = config_file::from_options(&options, region)?;
        let config_path = config_file::prepare_path(&config)?;
        if args.runtime.is_none() {
            // The node must offer gVisor even if its user cannot see the directory, or it restarts with another PATH.
            config.runtime.runsc = config.runtime.gvisor().map(|gvisor| gvisor.runsc);
        }
        // Users who try out Atoll often run a registry on the same machine.
        config.runtime.private_registries = ["*".to_owned()].into();
        config.runtime.private_buckets = LOOPBACK.map(str::to_owned).into();
        // The same goes for webhook receivers.
        config.webhooks.allow = LOOPBACK.map(str::to_owned).into();
        let number = u8::try_from(index).context("too many nodes")?;
        config.runtime.network = ranges.node_network(number, args.nodes).to_string();
        config.runtime.uid_base = ranges.node_uid_base(number);
        // Saved in the file, so that the timeouts survive a restart and joining nodes inherit them.
        if let Some(timing) = Settings::from_environment()?.remove("timing") {
            config.timing = timing.try_into().context("ATOLL_TIMING_* must be positive integers")?;
        }
        // All regions are on this machine. A large cluster keeps the default, whose slower heartbeats need less CPU.
        if args.nodes <= SMALL_CLUSTER_NODES {
            config.timing.region_round_trip_ms = 0;
        }
        if !args.separate_layers {
            // Shared, so that layers are unpacked once for all nodes and for later clusters.
            config.runtime.layers_dir = Some(std::path::absolute(args.cache_dir.join("layers"))?);
        }
        config.runtime.layers_budget_gib = Some(LAYERS_BUDGET_GIB);
        if let Some(count) = args.sandboxes_max {
            config.capacity = Capacity::for_default_sandboxes(count);
        }
        config.save(&config_path)?;
        Ok(Member { config, config_path, index, node: None, is_exit_reported: false, runner: None })
    }

    /// Starts the runner. Its state directory is created first, so that the node can open it regardless of
    /// startup order.
    pub(super) fn start_runner(&mut self) -> Result<()> {
        let state_dir = self.config.state_dir();
        let ids = self.config.runtime.node_user.as_ref().map(Account::ids).transpose()?;
        if let Some(ids) = ids {
            runner::create_state_dir(&state_dir, ids)?;
        } else {
            std::fs::create_dir_all(&state_dir)?;
        }
        let mut command = self.command(&["runner", "--remove-with-parent"], &self.runner_log())?;
        // One lock protects all nodes, and each further one slows the kernel's scans of those pages.
        if self.index > 0 {
            command.arg("--no-program-lock");
        }
        self.runner =
            Some(command.spawn().with_context(|| format!("start the runner of {}", self.config.name))?);
        Ok(())
    }

    /// Starts the node, first joining the cluster if there is a token. The token is passed in the environment
    /// because command lines are visible to all users.
    pub(super) fn start_node(&mut self, arguments: &[&str], join_token: Option<&str>) -> Result<()> {
        let subcommand = if join_token.is_some() { "join" } else { "start" };
        let mut command = self.command(&["node", subcommand], &self.node_log())?;
        command.args(arguments).envs(join_token.map(|token| ("ATOLL_JOIN_TOKEN", token)));
        self.node = Some(command.spawn().with_context(|| format!("start node {}", self.config.name))?);
        Ok(())
    }

    fn command(&self, subcommand: &[&str], log_path: &Path) -> Result<Command> {
        let log =
            std::fs::File::create(log_path).with_context(|| format!("create {}", log_path.display()))?;
        let mut command = Command::new(current_exe()?);
        command
            .args(subcommand)
            .arg("--config")
            .arg(&self.config_path)
            .args(["--parent", &std::process::id().to_string()])
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Only `dev` should receive Ctrl-C, so that it can stop the nodes in order.
            .process_group(0);
        // Most overrides would give every node the same name, ports or data directory.
        for variable in atoll_common::config::setting_variables() {
            if !FORWARDED_SETTINGS.contains(&variable.as_str()) {
                command.env_remove(variable);
            }
        }
        Ok(command)
    }

    fn node_log(&self) -> PathBuf {
        self.config.data_dir.join("node.log")
    }

    fn runner_log(&self) -> PathBuf {
        self.config.state_dir().join("runner.log")
    }

    pub(super) fn node_pid(&self) -> Option<u32> {
        self.node.as_ref().and_then(Child::id)
    }

    /// Returns an error message if the node or the runner exited during startup.
    pub(super) fn early_exit_error(&mut self) -> Option<String> {
        let name = &self.config.name;
        let exit_status = |child: &mut Option<Child>| child.as_mut()?.try_wait().ok().flatten();
        if let Some(status) = exit_status(&mut self.node) {
            return Some(format!("node {name} exited with {status}:\n{}", self.log_tail()));
        }
        let status = exit_status(&mut self.runner)?;
        Some(format!("the runner of {name} exited with {status}:\n{}", tail(&self.runner_log())))
    }

    /// Prints a message, once, if the node or the runner has exited.
    pub(super) fn report_exits(&mut self) {
        if let Some(status) = self.node_pid().filter(|_| !self.is_exit_reported).and_then(peek_exit_status) {
            self.is_exit_reported = true;
            self.report_exit("node", status, &self.node_log(), "node start");
        }
        if let Some(Ok(Some(status))) = self.runner.as_mut().map(Child::try_wait) {
            self.runner = None;
            self.report_exit("the runner of", status, &self.runner_log(), "runner");
        }
    }

    fn report_exit(&self, role: &str, status: ExitStatus, log: &Path, subcommand: &str) {
        // A closed stderr must not stop the remaining nodes.
        let _ = writeln!(
            std::io::stderr(),
            "{role} {} exited with {status}\n  log: {}\n  restart: {} {subcommand} --config {}",
            self.config.name,
            log.display(),
            current_exe().unwrap_or_else(|_| "atoll".into()).display(),
            self.config_path.display()
        );
    }

    pub(super) fn log_tail(&self) -> String {
        format!("{}\n--- its runner ---\n{}", tail(&self.node_log()), tail(&self.runner_log()))
    }

    /// Returns the PID that `dev` spawned, plus the PID in the PID file if the node was restarted manually.
    pub(super) fn node_pids(&self) -> Vec<Pid> {
        self.pids(self.node.as_ref(), &self.config.layout().pid_file())
    }

    pub(super) fn runner_pids(&self) -> Vec<Pid> {
        self.pids(self.runner.as_ref(), &self.config.state_dir().join("runner.pid"))
    }

    fn pids(&self, child: Option<&Child>, pid_file: &Path) -> Vec<Pid> {
        let started = child.and_then(Child::id).and_then(|id| Pid::from_raw(id as i32));
        let recorded = std::fs::read_to_string(pid_file)
            .ok()
            .and_then(|text| Pid::from_raw(text.trim().parse().ok()?))
            .filter(|pid| uses_config(*pid, &self.config_path));
        let mut pids: Vec<Pid> = started.into_iter().chain(recorded).collect();
        pids.dedup();
        pids
    }

    /// Removes the node's sandboxes and network through its runner, or directly if no runner is listening.
    pub(super) async fn remove_sandboxes(&mut self, daemon: LoadDaemon) -> Result<()> {
        let Ok(Some(identity)) = NodeIdentity::load(&self.config.layout().identity_dir()) else {
            return Ok(());
        };
        if self.runner_pids().into_iter().any(is_alive) {
            let remote = runner::remote(&self.config);
            let removed = runner::teardown(&*remote).await;
            if remote.unreachable_for().is_none() {
                return removed;
            }
            // The runner is stuck in its startup, and may have created a part of the network.
            stop(std::slice::from_mut(self), Member::runner_pids).await;
        }
        runner::teardown(&*runtimes::open(&self.config, identity.node_id(), None, daemon)?).await
    }

    fn reap(&mut self) {
        for child in [&mut self.node, &mut self.runner].into_iter().flatten() {
            let _ = child.try_wait();
        }
    }
}

/// Sends SIGTERM to the selected processes of every node, followed by SIGKILL after a timeout.
pub(super) async fn stop(nodes: &mut [Member], select_pids: fn(&Member) -> Vec<Pid>) {
    let running: Vec<Pid> = nodes.iter().flat_map(select_pids).collect();
    for signal in [Signal::TERM, Signal::KILL] {
        let deadline = Instant::now() + STOP_TIMEOUT;
        for pid in running.iter().filter(|pid| is_alive(**pid)) {
            let _ = kill_process(*pid, signal);
        }
        while running.iter().any(|pid| is_alive(*pid)) && Instant::now() < deadline {
            // Our own children must be reaped, or they stay as zombies.
            nodes.iter_mut().for_each(Member::reap);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns whether the process was started with `config_path`. This guards against stale PID files and PID
/// reuse.
fn uses_config(pid: Pid, config_path: &Path) -> bool {
    let command_line = std::fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap_or_default();
    let expected = config_path.as_os_str().as_encoded_bytes();
    command_line.split(|byte| *byte == 0).any(|argument| argument == expected)
}

/// Returns a child's exit status without reaping the child. Tools signal the PIDs in the ready file, so the
/// kernel must not reuse them.
fn peek_exit_status(pid: u32) -> Option<ExitStatus> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    let status = waitid(WaitId::Pid(Pid::from_raw(pid as i32)?), options).ok()??;
    status.exit_status().map(|code| code << 8).or(status.terminating_signal()).map(ExitStatus::from_raw)
}

/// Returns whether the process exists and is not a zombie.
fn is_alive(pid: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).unwrap_or_default();
    stat.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with('Z'))
}

fn tail(log: &Path) -> String {
    let log = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(15)..].join("\n")
}
