//! A node that a test adds to a cluster, or restores from a backup, outside `atoll dev`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::dev::{DevCluster, Runtime, free_base_port};
use crate::isolation;

/// Stops the node and removes its sandboxes when dropped.
pub struct ExtraNode {
    atoll: PathBuf,
    dir: tempfile::TempDir,
    base_port: u16,
    /// The standard output of the command that created the node.
    pub output: String,
    node: Option<Child>,
    /// A shell that exits when its standard input closes. The runner then removes its sandboxes.
    runner_parent: Option<Child>,
}

impl ExtraNode {
    /// Creates a data directory with `atoll ARGUMENTS…` and starts the node, without waiting until it is ready. The node
    /// uses the binary and the unpacked layers of `cluster`.
    pub fn create(cluster: &DevCluster, name: &str, arguments: &[&str]) -> Result<ExtraNode> {
        let atoll = PathBuf::from(&cluster.ready.join_command[0]);
        let (dir, base_port) = (tempfile::tempdir()?, free_base_port(1)?);
        let output = Command::new(&atoll)
            .args(arguments)
            .args(
                (cluster.runtime != Runtime::Embedded)
                    .then(|| format!("--runtime={}", cluster.runtime.name())),
            )
            .args(["--name", name, "--base-port", &base_port.to_string(), "--data-dir"])
            .arg(dir.path().join("data"))
            .output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let output = String::from_utf8(output.stdout)?;
        let mut extra = ExtraNode { atoll, dir, base_port, output, node: None, runner_parent: None };
        isolation::verify_node(&extra.config())?;
        share_layers(cluster, &extra.config())?;
        let script = r#""$0" runner --config "$1" --parent $$ --remove-with-parent & read -r _"#;
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(&extra.atoll).arg(extra.config());
        extra.runner_parent =
            Some(shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(extra.log_file()?).spawn()?);
        extra.start()?;
        Ok(extra)
    }

    pub fn http(&self) -> String {
        format!("http://127.0.0.1:{}", self.base_port)
    }

    pub fn mesh(&self) -> String {
        format!("127.0.0.1:{}", self.base_port + 3)
    }

    pub fn start(&mut self) -> Result<()> {
        let mut node = Command::new(&self.atoll);
        node.args(["node", "start", "--config"]).arg(self.config()).stderr(self.log_file()?);
        self.node = Some(node.spawn()?);
        Ok(())
    }

    /// Sends SIGKILL to the node, but not to its runner.
    pub fn kill(&mut self) {
        if let Some(mut node) = self.node.take() {
            let _ = node.kill();
            let _ = node.wait();
        }
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn config(&self) -> PathBuf {
        self.data_dir().join("node.toml")
    }

    fn log_file(&self) -> Result<File> {
        Ok(File::options().create(true).append(true).open(self.dir.path().join("log"))?)
    }
}

impl Drop for ExtraNode {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- {} ---\n{}", self.http(), lines[lines.len().saturating_sub(60)..].join("\n"));
        }
        // The runner has inherited the output pipe, so this waits for it too.
        let _ = self.runner_parent.take().map(Child::wait_with_output);
    }
}

/// Reuses the cluster's layer directory if its nodes share one, to avoid unpacking the base image again.
fn share_layers(cluster: &DevCluster, config: &Path) -> Result<()> {
    let existing = fs::read_to_string(cluster.node(0).restart_command.last().context("no configuration")?)?;
    let Some(setting) = existing.lines().find(|line| line.starts_with("layers_dir")) else { return Ok(()) };
    let shared = fs::read_to_string(config)?.replace("[runtime]\n", &format!("[runtime]\n{setting}\n"));
    Ok(fs::write(config, shared)?)
}
