//! `atoll cluster restore --enable`: configures this machine as for a new cluster, restores it, and starts the services.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use atoll_cluster::membership::bootstrap::ensure_uninitialized;
use atoll_cluster::membership::joining::JoinTarget;
use atoll_common::config::{Config, SYSTEM_CONFIG, setting_variables};
use atoll_ops::Backup;
use futures_util::future::LocalBoxFuture;
use rustix::fs::{MemfdFlags, memfd_create};

use super::next_steps;
use crate::args::SetupArgs;
use crate::host::enable::{check_host, create_node_with, existing_node, start};

/// Rejects an unsuitable machine before a backup is downloaded.
pub fn check(setup: &SetupArgs) -> Result<()> {
    check_host(setup)?;
    existing_node().map_or(Ok(()), |(config, _)| ensure_uninitialized(&config))
}

/// Restores the region in `setup` from `file`, which begins with `backup`.
pub fn restore<'a>(
    setup: &'a SetupArgs,
    target: Option<&'a JoinTarget>,
    file: &'a File,
    passphrase: &'a str,
    backup: &'a Backup,
) -> LocalBoxFuture<'a, Result<ExitCode>> {
    Box::pin(async move {
        ensure!(file.metadata()?.is_file(), "--enable cannot read a backup from a pipe; save it to a file");
        // The operator's passphrase file may be a pipe, which cannot be read again.
        let mut passphrase_file = File::from(memfd_create("passphrase", MemfdFlags::CLOEXEC)?);
        passphrase_file.write_all(passphrase.as_bytes())?;
        let command = child_command(setup, target, file, &passphrase_file)?;
        if create_node_with(setup, target, command)?.is_none() {
            return Ok(ExitCode::FAILURE);
        }
        // The configuration now includes the inherited settings.
        let config = Config::load(Path::new(SYSTEM_CONFIG))?;
        start(&config).await?;
        if target.is_none() {
            next_steps::print(&config, &backup.cluster).await;
        }
        Ok(ExitCode::SUCCESS)
    })
}

fn child_command(
    setup: &SetupArgs,
    target: Option<&JoinTarget>,
    file: &File,
    passphrase: &File,
) -> Result<Command> {
    let path = |file: &File| format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    let region = setup.region.as_ref().context("no region is chosen")?;
    let mut command = Command::new(std::env::current_exe().context("find this program")?);
    command.args(["cluster", "restore"]).arg(path(file)).arg("--passphrase-file").arg(path(passphrase));
    command.args(["--region", region.as_str(), "--no-hint", "--config", SYSTEM_CONFIG]);
    if let Some(JoinTarget { token, peers }) = target {
        command.arg("--token").arg(token.clone().with_peers(peers.clone()).reveal());
    }
    // Like the services, the child reads only the file.
    for variable in setting_variables() {
        command.env_remove(variable);
    }
    command.stdout(std::io::stdout()).stderr(std::io::stderr());
    Ok(command)
}
