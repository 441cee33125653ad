//! `atoll node reset`: erases this machine's node, but keeps its configuration and the built-in snapshots.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use atoll_certs::identity::NodeIdentity;
use atoll_common::config::{Config, Layout, SYSTEM_CONFIG};
use atoll_process::runner;
use atoll_process::runtimes::{self, LoadDaemon};

use super::systemd;
use crate::output::print_line;

/// The entries of the runner's directory that hold a cluster's data.
const RUNNER_DATA: [&str; 3] = ["embedded", "layers", "leased"];

pub async fn run(path: &Path, is_confirmed: bool, daemon: LoadDaemon) -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "resetting a node requires root; run the command with sudo"
    );
    let config = Config::load(path)?;
    let (layout, data_dir) = (config.layout(), config.data_dir.display());
    if !layout.identity_dir().exists() {
        print_line(format_args!("{data_dir} contains no node, so there is nothing to reset"));
        return Ok(());
    }
    ensure!(
        is_confirmed,
        "this permanently deletes the node in {data_dir}, with all of its sandboxes and replicas. If the node is still a \
         cluster member, run `atoll node leave {}` first. Add --yes to continue",
        config.name
    );
    if path == Path::new(SYSTEM_CONFIG) && systemd::has_units() {
        systemd::disable_and_stop()?;
    }
    let _lock = lock_node(&layout)?;
    if config.state_dir().exists() {
        reset_runner(&config, daemon).await?;
    }
    // The identity goes first, because a Raft member must never restart without its log. The empty directory stays, so
    // that an interrupted reset can be repeated.
    remove(&layout.identity_dir())?;
    fs::create_dir(layout.identity_dir()).context("recreate the identity directory")?;
    layout.cluster_data().iter().try_for_each(|entry| remove(entry))?;
    print_line(format_args!("Erased the node in {data_dir}. This machine can now create or join a cluster."));
    Ok(())
}

fn lock_node(layout: &Layout) -> Result<Option<File>> {
    let file = match File::open(layout.lock_file()) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.context("open the node's lock file")?,
    };
    file.try_lock().ok().context("the node is still running; stop it first")?;
    Ok(Some(file))
}

/// Removes sandboxes, mounts, cgroups, network devices and firewall rules.
async fn reset_runner(config: &Config, daemon: LoadDaemon) -> Result<()> {
    let state_dir = config.state_dir();
    let _lock = runner::lock(&state_dir).context("stop the runner first")?;
    if let Some(identity) = NodeIdentity::load(&config.layout().identity_dir())? {
        let runtime = runtimes::open(config, identity.node_id(), None, daemon)?;
        runner::teardown(&*runtime).await.context("remove the node's sandboxes and network")?;
    }
    RUNNER_DATA.iter().try_for_each(|name| remove(&state_dir.join(name)))
}

fn remove(path: &Path) -> Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        _ => fs::remove_file(path),
    };
    removed.with_context(|| format!("delete {}", path.display()))
}
