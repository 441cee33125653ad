//! `--enable`: configures a node, creates it, and runs it as systemd services.
//!
//! The node is created by a child process, which drops its privileges. This process stays root to start the services.

use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use atoll_api::isolation::Isolation;
use atoll_certs::ca::CaCertificate;
use atoll_certs::identity::NodeIdentity;
use atoll_cluster::membership::bootstrap::ensure_uninitialized;
use atoll_cluster::membership::joining::JoinTarget;
use atoll_common::config::{Config, SYSTEM_CONFIG, setting_variables};
use atoll_common::files::write_public;
use futures_util::future::LocalBoxFuture;

use super::config_file::ensure_region;
use super::{readiness, system_config, systemd};
use crate::args::{InitArgs, SetupArgs};
use crate::client::probe;
use crate::commands::cluster::login_command;
use crate::commands::login::{self, SavedLogin};
use crate::output::print_line;

const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// After this long, the command says where to look for the cause.
const SLOW_START: Duration = Duration::from_secs(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const DIAGNOSIS_HINT: &str =
    "see `journalctl -u atoll-node -u atoll-runner` and `atoll doctor --config /etc/atoll/node.toml`";

/// Creates a cluster, or only starts the services if this machine already has a node.
pub fn init(args: &InitArgs) -> LocalBoxFuture<'_, Result<ExitCode>> {
    Box::pin(async move {
        check_host(&args.setup)?;
        if let Some((config, _)) = existing_node() {
            ensure_region(&config, args.setup.region.as_ref())?;
            eprintln!(
                "This machine already has a node, so its configuration, isolation level and keys are unchanged.\n\
                 To create a new cluster instead, first erase the node with `atoll node reset`."
            );
            start(&config).await?;
            return Ok(ExitCode::SUCCESS);
        }
        let Some((config, output)) = create_node(&args.setup, None, args.isolation)? else {
            return Ok(ExitCode::FAILURE);
        };
        let api_key = output.trim().to_owned();
        eprintln!("The administrator's API key:");
        print_line(&api_key);
        match login::save_unless_taken(&SavedLogin {
            api_url: local_api(&config),
            api_key,
            ca_cert: None,
            region_url: None,
        }) {
            Ok(Some(path)) => eprintln!("Saved the key as this user's login in {}", path.display()),
            Ok(None) => eprintln!("The key is shown only once. Save it with `atoll login`."),
            Err(error) => eprintln!("warning: cannot save the key, which is shown only once: {error:#}"),
        }
        start(&config).await?;
        eprintln!("To add a machine, run: sudo atoll cluster token create");
        Ok(ExitCode::SUCCESS)
    })
}

/// Joins the cluster, or completes an earlier join that did not start the services.
pub fn join<'a>(args: &'a SetupArgs, target: &'a JoinTarget) -> LocalBoxFuture<'a, Result<ExitCode>> {
    Box::pin(async move {
        check_host(args)?;
        let config = if let Some((config, identity)) = existing_node() {
            target.confirm_membership(&config, &identity).await?;
            ensure_region(&config, args.region.as_ref())?;
            eprintln!("This machine is already a member, so its configuration is unchanged.");
            config
        } else {
            let Some((config, _)) = create_node(args, Some(target), None)? else {
                return Ok(ExitCode::FAILURE);
            };
            config
        };
        start(&config).await?;
        Ok(ExitCode::SUCCESS)
    })
}

pub(super) fn check_host(args: &SetupArgs) -> Result<()> {
    ensure!(
        args.config.as_deref().is_none_or(|path| path == Path::new(SYSTEM_CONFIG)),
        "the services read {SYSTEM_CONFIG}; move the configuration there, or omit --enable"
    );
    ensure!(rustix::process::geteuid().is_root(), "--enable requires root; run the command with sudo");
    ensure!(
        systemd::has_units(),
        "--enable requires systemd and Atoll's units; install the package, or omit --enable"
    );
    Ok(())
}

pub(super) fn existing_node() -> Option<(Config, NodeIdentity)> {
    let config = Config::load(Path::new(SYSTEM_CONFIG)).ok()?;
    let identity = NodeIdentity::load(&config.layout().identity_dir()).ok()??;
    Some((config, identity))
}

/// Returns the configuration and the child's output, or `None` if the child has reported a failure.
fn create_node(
    args: &SetupArgs,
    target: Option<&JoinTarget>,
    isolation: Option<Isolation>,
) -> Result<Option<(Config, String)>> {
    create_node_with(args, target, child_command(target, isolation)?)
}

/// Completes the configuration, and runs `child` to create the node.
pub(super) fn create_node_with(
    args: &SetupArgs,
    target: Option<&JoinTarget>,
    mut child: Command,
) -> Result<Option<(Config, String)>> {
    let path = Path::new(SYSTEM_CONFIG);
    let previous = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => system_config::EXAMPLE.to_owned(),
        text => text.with_context(|| format!("read {SYSTEM_CONFIG}"))?,
    };
    let file = previous.parse().with_context(|| format!("parse {SYSTEM_CONFIG}"))?;
    let settings = system_config::complete(file, args, target)?;
    let config = settings.resolve()?;
    ensure_uninitialized(&config)?;
    // A runner that is waiting for an identity would continue with the previous configuration.
    systemd::stop()?;
    // The node's user must be able to read the file, and the runner requires that only root can write it.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    if previous != system_config::EXAMPLE {
        write_public(&path.with_extension("toml.bak"), previous.as_bytes())
            .context("back up the configuration")?;
    }
    settings.save(path)?;

    let output = child.output().context("create the node")?;
    if output.status.success() {
        return Ok(Some((config, String::from_utf8(output.stdout)?)));
    }
    if existing_node().is_none() {
        // The next attempt must not mistake this attempt's options for the operator's settings.
        write_public(path, previous.as_bytes()).context("restore the configuration")?;
    }
    ensure!(
        output.status.code().is_some(),
        "creating the node was interrupted ({}); try again",
        output.status
    );
    Ok(None)
}

fn child_command(target: Option<&JoinTarget>, isolation: Option<Isolation>) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe().context("find this program")?);
    match target {
        None => command
            .args(["cluster", "init"])
            .args(isolation.map(|level| format!("--isolation={}", level.name()))),
        Some(JoinTarget { token, peers }) => {
            let token = token.clone().with_peers(peers.clone());
            command.args(["node", "join", "--no-start"]).env("ATOLL_JOIN_TOKEN", token.reveal())
        }
    };
    command.args(["--no-hint", "--config", SYSTEM_CONFIG]).stderr(Stdio::inherit());
    // The child asks before it creates a region.
    command.stdin(Stdio::inherit());
    // Like the services, the child reads only the file.
    for variable in setting_variables() {
        command.env_remove(variable);
    }
    Ok(command)
}

fn local_api(config: &Config) -> String {
    format!("http://{}/api", config.listen.http)
}

pub(super) async fn start(config: &Config) -> Result<()> {
    eprintln!("Starting atoll-runner and atoll-node");
    systemd::enable_and_start()?;
    let http = reqwest::Client::builder().no_proxy().timeout(REQUEST_TIMEOUT).build()?;
    let (started, mut has_hinted) = (Instant::now(), false);
    while let Err(reason) = readiness::check(&http, config.listen.http).await {
        ensure!(
            started.elapsed() < READY_TIMEOUT,
            "the services are enabled, but the node is not ready ({reason}); {DIAGNOSIS_HINT}"
        );
        if started.elapsed() > SLOW_START && !has_hinted {
            eprintln!("Still waiting for the node ({reason}); {DIAGNOSIS_HINT}");
            has_hinted = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let addresses = config.addresses();
    let published = probe::config(&http, &local_api(config)).await.unwrap_or_default();
    let base = login_command::domain_url(&published).await.or(addresses.https).unwrap_or(addresses.http);
    eprintln!("Node {} is ready in region {}.", config.name, config.region);
    eprintln!("  API:            {base}/api");
    eprintln!("  Dashboard:      {base}/dashboard/");
    eprintln!("  CA certificate: {}", config.layout().ca_certificate().display());
    let ca = std::fs::read_to_string(config.layout().ca_certificate()).context("read the CA certificate")?;
    let command = login_command::for_node(&base, &CaCertificate::from_pem(&ca)?).await;
    eprintln!("To log in from another machine, run:\n  {command}");
    Ok(())
}
