//! Dispatches the commands that neither drop privileges nor run a node in this process.

use std::process::ExitCode;

use anyhow::{Context, Result};
use atoll_process::runtimes::LoadDaemon;
use atoll_process::signals;
use futures_util::future::LocalBoxFuture;

use crate::args::{self, ClusterCommand, Command, NodeCommand, TokenCommand};
use crate::client;
use crate::commands::{self, backup, cluster, sandboxes};
use crate::host::{dev, doctor, reset, support_bundle};

/// # Panics
///
/// Panics on the commands that `main` runs itself.
pub fn run(command: Command, daemon: LoadDaemon) -> LocalBoxFuture<'static, Result<ExitCode>> {
    Box::pin(async move {
        match command {
            Command::Cluster(ClusterCommand::Token(TokenCommand::Create { ttl_s, uses, api })) => {
                cluster::join_token::create(ttl_s, uses, &api).await?;
            }
            Command::Cluster(ClusterCommand::Login(api)) => cluster::login_command::run(&api).await?,
            Command::Cluster(ClusterCommand::Domain(command)) => cluster::domain::run(command).await?,
            Command::Cluster(ClusterCommand::Status(show)) => cluster::nodes::status(show).await?,
            Command::Cluster(ClusterCommand::Check(args)) => return cluster::check::run(args).await,
            Command::Cluster(ClusterCommand::RemoveNode { node, force }) => {
                cluster::node_removal::remove(&node, force).await?;
            }
            Command::Cluster(ClusterCommand::Rotate { key, dry_run, api }) => {
                cluster::rotate::run(key, dry_run, &api).await?;
            }
            Command::Cluster(ClusterCommand::Quota { quota, show }) => {
                commands::organizations::quota(quota, show).await?;
            }
            Command::Cluster(ClusterCommand::Isolation { level, api }) => {
                cluster::isolation::run(level, &api).await?
            }
            Command::Cluster(ClusterCommand::UpgradeStatus(show)) => {
                cluster::nodes::upgrade_status(show).await?;
            }
            Command::Cluster(ClusterCommand::UpgradeHold(api)) => cluster::nodes::hold(&api, true).await?,
            Command::Cluster(ClusterCommand::UpgradeFinish(api)) => cluster::nodes::hold(&api, false).await?,
            Command::Cluster(ClusterCommand::Backup { disks, dry_run: true, api, .. }) => {
                backup::dry_run(disks, &api).await?
            }
            Command::Cluster(ClusterCommand::Backup { file, passphrase_file, disks, api, .. }) => {
                backup::run(&file, &passphrase_file, disks, &api).await?;
            }
            Command::Node(NodeCommand::Leave { node, force }) => {
                cluster::node_removal::leave(&node, force).await?
            }
            Command::Node(NodeCommand::Cordon(node)) => cluster::nodes::cordon(&node, true).await?,
            Command::Node(NodeCommand::Uncordon(node)) => cluster::nodes::cordon(&node, false).await?,
            Command::Node(NodeCommand::Drain { node, strict }) => {
                cluster::nodes::drain(&node, strict).await?
            }
            Command::Node(NodeCommand::Reset { config, yes }) => reset::run(&config, yes, daemon).await?,
            Command::Region(command) => cluster::regions::run(command).await?,
            Command::Dev(args) => dev::run(args, daemon, signals::stop_requested()?).await?,
            Command::Doctor(args) => return doctor::run(args, daemon).await,
            Command::SupportBundle(args) => Box::pin(support_bundle::run(*args)).await?,
            Command::Sandbox(command) => return sandboxes::run(command).await,
            Command::Checkpoint(command) => commands::checkpoints::run(command).await?,
            Command::Snapshot(command) => commands::snapshots::run(command).await?,
            Command::Volume(command) => commands::volumes::run(command).await?,
            Command::RuleSet(command) => commands::rule_sets::run(command).await?,
            Command::Secret(command) => commands::secrets::run(command).await?,
            Command::Run(args) => return sandboxes::run::run(*args).await,
            Command::Login { url, ca_fingerprint, api } => {
                commands::login::login(url, ca_fingerprint, api).await?
            }
            Command::Env(api) => commands::env::run(&api).await?,
            Command::Whoami(show) => commands::whoami::run(show).await?,
            Command::Status(show) => cluster::nodes::status(show).await?,
            Command::Node(NodeCommand::List(show)) => cluster::nodes::list(show).await?,
            Command::Version => crate::output::print_output(&args::command().render_version()),
            Command::Logout { profile } => commands::login::logout(profile.as_ref())?,
            Command::Profiles { output } => commands::login::list(output)?,
            Command::Docs(api) => commands::manual::run(&api)?,
            Command::Api(args) => commands::request::run(*args).await?,
            Command::Top(args) => sandboxes::top::run(args).await?,
            Command::Mcp(api) => {
                let cluster = client::Client::without_timeout(&api)?.into_cluster();
                atoll_mcp::serve_stdio(cluster).await.context("serve MCP on stdio")?;
            }
            Command::Completion { shell } => {
                clap_complete::generate(shell, &mut args::command(), "atoll", &mut std::io::stdout());
            }
            Command::Key(command) => commands::keys::run(command).await?,
            Command::Organization(command) => commands::organizations::run(command).await?,
            Command::Service(command) => commands::services::run(command).await?,
            Command::Domain(command) => commands::domains::run(command).await?,
            Command::User(command) => commands::users::run(command).await?,
            Command::Image(command) => commands::images::run(command).await?,
            Command::Node(NodeCommand::Start(_) | NodeCommand::Join(_))
            | Command::Runner(_)
            | Command::Zygote { .. }
            | Command::ImageGate
            | Command::BucketClient { .. }
            | Command::ControlGroup { .. }
            | Command::Cluster(
                ClusterCommand::Init(_) | ClusterCommand::Restore { .. } | ClusterCommand::Recover { .. },
            ) => {
                unreachable!("main runs these commands")
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}
