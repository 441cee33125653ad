//! Checks the runtime and starts test sandboxes, in the node's runner or in a temporary runtime.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use atoll_api::ids::NodeId;
use atoll_api::isolation::Isolation;
use atoll_common::config::{Config, RuntimeConfig, RuntimeKind};
use atoll_process::runner;
use atoll_process::runtimes::{self, LoadDaemon};
use atoll_runtime::{Finding, Runtime, RuntimeError, Unsupported};
use rustix::process::geteuid;

use crate::interrupt::with_cleanup;

/// Names the temporary runtime's network and cgroups. It is fixed, so that each check removes what a killed one left.
const TEMPORARY_NODE: NodeId = NodeId(0xd0c7_0000_0000_0001);
/// Held while a check uses [`TEMPORARY_NODE`].
const LOCK_PATH: &str = "/run/atoll-doctor.lock";
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(200);
const NEEDS_ROOT: &str = "this check needs root to start a test sandbox; run `atoll doctor` again with sudo";

#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) findings: Vec<Finding>,
    /// The isolation levels at which a test sandbox has worked.
    pub(super) passed: Vec<Isolation>,
}

impl Report {
    fn fault(message: String) -> Report {
        Report { findings: vec![Finding::Fault(message)], passed: Vec::new() }
    }
}

/// Uses the node's runner, which has the real privileges and network. If it is unreachable, this process looks for
/// the cause.
pub(super) async fn check_via_runner(config: &Config, daemon: LoadDaemon) -> Report {
    let remote = runner::remote(config);
    match remote.check().await {
        Ok(findings) => start_test_sandboxes(&*remote, &config.runtime, findings).await,
        Err(error) => check_in_process(config, daemon, vec![Finding::Fault(error.to_string())]).await,
    }
}

/// Uses temporary directories. The report includes the findings that are `known` already.
pub(super) async fn check_in_process(config: &Config, daemon: LoadDaemon, known: Vec<Finding>) -> Report {
    let checked = async {
        let is_docker = config.runtime.kind == RuntimeKind::Docker;
        anyhow::ensure!(is_docker || geteuid().is_root(), NEEDS_ROOT);
        let _lock = if is_docker { None } else { Some(lock().await?) };
        // A signal must not end the process before the teardown.
        with_cleanup(async |_| check_temporary_runtime(config, daemon, known.clone()).await).await
    };
    checked.await.unwrap_or_else(|error| {
        let mut report = Report::fault(format!("{error:#}"));
        report.findings.extend(known.iter().cloned());
        report
    })
}

async fn lock() -> Result<File> {
    let file = File::create(LOCK_PATH).with_context(|| format!("create {LOCK_PATH}"))?;
    let locked = async {
        while file.try_lock().is_err() {
            tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
        }
    };
    tokio::time::timeout(LOCK_TIMEOUT, locked)
        .await
        .context("another `atoll doctor` is running; wait for it")?;
    Ok(file)
}

async fn check_temporary_runtime(config: &Config, daemon: LoadDaemon, known: Vec<Finding>) -> Result<Report> {
    let (state, layers) = (scratch_dir(&config.state_dir())?, scratch_dir(&config.layers_dir())?);
    let (state_dir, layers_dir) = (state.path().join("state"), layers.path().join("layers"));
    let runtime = runtimes::open_temporary(state_dir, layers_dir, config, TEMPORARY_NODE, daemon)?;
    let mut report = match runtime.check().await {
        Ok(findings) => start_test_sandboxes(&*runtime, &config.runtime, [findings, known].concat()).await,
        Err(error) => Report::fault(error.to_string()),
    };
    if let Err(error) = runner::teardown(&*runtime).await {
        let message =
            format!("cannot remove the test's network and sandbox: {error:#}; run `atoll doctor` again");
        report.findings.push(Finding::Fault(message));
    }
    Ok(report)
}

/// Starts a sandbox at each isolation level that the node offers, unless a finding already names a fault.
async fn start_test_sandboxes(
    runtime: &dyn Runtime,
    config: &RuntimeConfig,
    findings: Vec<Finding>,
) -> Report {
    let mut report = Report { findings, passed: Vec::new() };
    let levels = if config.kind == RuntimeKind::Docker { Vec::new() } else { config.installed_levels() };
    for isolation in levels {
        if report.findings.iter().any(|finding| matches!(finding, Finding::Fault(_))) {
            break;
        }
        let tested = match runtime.self_test() {
            Some(test) => test.run(isolation).await,
            None => Err(RuntimeError::from(Unsupported::SelfTest)),
        };
        let Err(error) = tested else {
            report.passed.push(isolation);
            continue;
        };
        if let RuntimeError::NoSlot(reason) = error {
            report
                .findings
                .push(Finding::Limitation(format!("no test sandbox was started, because {reason}")));
            break;
        }
        let message = format!("a test sandbox ({}) failed: {error}", isolation.name());
        // Only the first level is required.
        let finding = if report.passed.is_empty() { Finding::Fault } else { Finding::Limitation };
        report.findings.push(finding(message));
    }
    report
}

/// Creates a temporary directory on the file system of `dir`, which need not exist yet. Only root can write there, so
/// other users get the system's temporary directory.
fn scratch_dir(dir: &Path) -> std::io::Result<tempfile::TempDir> {
    let existing = dir.ancestors().find(|path| path.is_dir()).filter(|_| geteuid().is_root());
    let parent = existing.map_or_else(std::env::temp_dir, Path::to_path_buf);
    tempfile::Builder::new().prefix("atoll-doctor-").tempdir_in(parent)
}
