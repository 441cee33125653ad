//! Dispatches the commands that neither drop privileges nor run a node in this process.

#[cfg(feature = "node")]
mod administration;

use std::process::ExitCode;

use anyhow::{Context, Result};
#[cfg(feature = "node")]
use atoll_process::runtimes::LoadDaemon;
#[cfg(feature = "node")]
use atoll_process::signals;
use futures_util::future::LocalBoxFuture;

use crate::args::{self, Command};
use crate::client;
use crate::commands::{self, cluster, sandboxes};
#[cfg(feature = "node")]
use crate::host::{dev, doctor, support_bundle};

/// # Panics
///
/// Panics on the commands that `main` runs itself.
pub fn run(
    command: Command,
    #[cfg(feature = "node")] daemon: LoadDaemon,
) -> LocalBoxFuture<'static, Result<ExitCode>> {
    #[cfg(feature = "node")]
    client::local_root::allow_for(&command);
    Box::pin(async move {
        match command {
            #[cfg(feature = "node")]
            Command::Cluster(command) => return administration::run_cluster(command).await,
            #[cfg(feature = "node")]
            Command::Node(command) => administration::run_node(command, daemon).await?,
            #[cfg(feature = "node")]
            Command::BackupJob => Box::pin(commands::backup::job::run()).await?,
            Command::Region(command) => cluster::regions::run(command).await?,
            #[cfg(feature = "node")]
            Command::Dev(args) => dev::run(args, daemon, signals::stop_requested()?).await?,
            #[cfg(feature = "node")]
            Command::Doctor(args) => return doctor::run(args, daemon).await,
            #[cfg(feature = "node")]
            Command::SupportBundle(args) => Box::pin(support_bundle::run(*args)).await?,
            #[cfg(feature = "node")]
            Command::HelmAgent(args) => Box::pin(crate::helm_agent::run(&args)).await?,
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
            #[cfg(feature = "node")]
            Command::Image(command) => commands::images::run(command).await?,
            #[cfg(feature = "node")]
            Command::Runner(_)
            | Command::Zygote { .. }
            | Command::ImageGate
            | Command::BucketClient { .. }
            | Command::ControlGroup => {
                unreachable!("main runs these commands")
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}
