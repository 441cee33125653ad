//! Dispatches the subcommands of `atoll cluster` and `atoll node`.

use std::process::ExitCode;

use anyhow::Result;
use atoll_common::config::Config;
use atoll_process::runtimes::LoadDaemon;
use atoll_process::{shutdown, signals};

use crate::args::{ClusterCommand, NodeCommand, TokenCommand};
use crate::commands::{self, backup, cluster};
use crate::host::{gvisor, reset};

pub(super) async fn run_cluster(command: ClusterCommand) -> Result<ExitCode> {
    match command {
        ClusterCommand::Token(TokenCommand::Create { ttl_s, uses, region, api }) => {
            cluster::join_token::create(ttl_s, uses, region, &api).await?;
        }
        ClusterCommand::Token(TokenCommand::List(show)) => cluster::join_token::list(show).await?,
        ClusterCommand::Token(TokenCommand::Revoke { names, api }) => {
            cluster::join_token::revoke(&names, &api).await?;
        }
        ClusterCommand::Credential(command) => cluster::credentials::run(command).await?,
        ClusterCommand::Login(api) => cluster::login_command::run(&api).await?,
        ClusterCommand::Domain(command) => cluster::domain::run(command).await?,
        ClusterCommand::Config(command) => cluster::config::run(command).await?,
        ClusterCommand::Status(show) => cluster::nodes::status(show).await?,
        ClusterCommand::Check(args) => return cluster::check::run(args).await,
        ClusterCommand::RemoveNode { node, force } => {
            cluster::node_removal::remove(&node, force).await?;
        }
        ClusterCommand::Rotate { key, dry_run, api } => {
            cluster::rotate::run(key, dry_run, &api).await?;
        }
        ClusterCommand::Quota { quota, show } => {
            commands::organizations::quota(quota, show).await?;
        }
        ClusterCommand::Isolation { level, minimum, api } => {
            cluster::isolation::run(level, minimum, &api).await?
        }
        ClusterCommand::UpgradeStatus(show) => {
            cluster::nodes::upgrade_status(show).await?;
        }
        ClusterCommand::UpgradeHold(api) => cluster::nodes::hold(&api, true).await?,
        ClusterCommand::UpgradeFinish(api) => cluster::nodes::hold(&api, false).await?,
        ClusterCommand::BackupSchedule(command) => backup::schedule::run(command).await?,
        ClusterCommand::Backup { no_disks, dry_run: true, api, .. } => {
            backup::dry_run(!no_disks, &api).await?
        }
        ClusterCommand::Backup { file, passphrase_file, no_disks, api, .. } => {
            backup::run(&file, &passphrase_file, !no_disks, &api).await?;
        }
        ClusterCommand::Init(_) | ClusterCommand::Restore(_) | ClusterCommand::Recover { .. } => {
            unreachable!("main runs these commands")
        }
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn run_node(command: NodeCommand, daemon: LoadDaemon) -> Result<()> {
    match command {
        NodeCommand::List(show) => cluster::nodes::list(show).await?,
        NodeCommand::Leave { node, force } => cluster::node_removal::leave(&node, force).await?,
        NodeCommand::Cordon(node) => cluster::nodes::cordon(&node, true).await?,
        NodeCommand::Uncordon(node) => cluster::nodes::cordon(&node, false).await?,
        NodeCommand::Drain { node, strict } => cluster::nodes::drain(&node, strict).await?,
        NodeCommand::PrepareShutdown { config } => shutdown::announce(&Config::load(&config)?)?,
        NodeCommand::InstallGvisor { dir, cache_dir } => {
            gvisor::install(dir.as_deref(), &cache_dir, &signals::stop_requested()?).await?;
        }
        NodeCommand::Reset { config, yes } => reset::run(&config, yes, daemon).await?,
        NodeCommand::Start(_) | NodeCommand::Join(_) => unreachable!("main runs these commands"),
    }
    Ok(())
}
