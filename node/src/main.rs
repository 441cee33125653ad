//! The `atoll` binary, which contains the node, the runner and the CLI.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

#[cfg(feature = "jemalloc")]
mod allocator;
mod memory;

use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use atoll_api::trace::SPANS;
use atoll_assets::{dashboard, manual};
use atoll_cli::args::{ClusterCommand, Command, JoinArgs, LifecycleArgs, NodeCommand, RestoreClusterArgs};
use atoll_cli::backup_file::BackupFile;
use atoll_cli::commands::backup;
use atoll_cli::host::addresses::join_target;
use atoll_cli::host::config_file::{NewConfig, load_or_generate};
use atoll_cli::host::enable;
use atoll_cli::host::isolation;
use atoll_cli::host::new_region;
use atoll_cli::host::recover::Recovery;
use atoll_cli::host::restore::{self, restore, restore_region};
use atoll_cli::output::sanitize;
use atoll_cluster::membership::bootstrap;
use atoll_common::config::Config;
use atoll_common::log_line::LogLine;
use atoll_common::traces::Traces;
use atoll_process::{oom_score, parent, priority, privileges, runner, service_manager, signals};
use atoll_server::boot;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

fn main() -> ExitCode {
    let cli = atoll_cli::args::parse();
    atoll_certs::crypto_provider::install();
    match run(cli.command) {
        Ok(code) => code,
        Err(error) => fail(&error),
    }
}

/// Runs a command. The process is still single-threaded here, which dropping privileges requires.
fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Node(NodeCommand::Start(args)) => {
            let (config, traces) = init_node_process(Config::load(&args.config)?, &args.config, &args.life)?;
            block_on(Threads::OnePerCore, start_node(config, traces, args.life))
        }
        Command::Node(NodeCommand::Join(args)) => join(*args),
        command => {
            log_to_stderr(None);
            run_without_node(command)
        }
    }
}

/// Runs a command that does not start a node.
fn run_without_node(command: Command) -> Result<ExitCode> {
    match command {
        Command::Cluster(ClusterCommand::Init(args)) if args.setup.enable => {
            block_on(Threads::Two, enable::init(&args))
        }
        Command::Cluster(ClusterCommand::Init(args)) => {
            let setup = &args.setup;
            let NewConfig { mut config, path, .. } =
                load_or_generate(setup.config.as_deref(), &setup.generate, setup.region.as_ref(), None)?;
            privileges::switch_to_node_user(&mut config)?;
            let level = isolation::for_new_cluster(&config.runtime, args.isolation)?;
            let created = bootstrap::init_cluster(&config, bootstrap::PrivateNetworks::Denied, level)?;
            eprintln!(
                "Created the cluster: organization {}, node {}",
                created.organization_id, created.node_id
            );
            println!("{}", created.api_key.reveal());
            if !setup.no_hint {
                eprintln!(
                    "Save this administrator API key, which is shown only once.\n{}",
                    start_hint(&path)
                );
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Cluster(ClusterCommand::Restore(args)) => restore_cluster(*args),
        Command::Cluster(ClusterCommand::Recover { config, lost, yes }) => {
            let mut config = Config::load(&config)?;
            privileges::switch_to_node_user(&mut config)?;
            let recovery = Recovery::plan(&config, &lost)?;
            println!("{recovery}");
            match yes {
                true => println!("Recovery is complete. Start the node. {}", recovery.apply()?),
                false => println!("Dry run: nothing was changed. Add --yes to apply the recovery."),
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Zygote { state_dir } => {
            atoll_runtime::embedded::zygote::run(&state_dir).context("run the zygote")?;
            Ok(ExitCode::SUCCESS)
        }
        Command::ImageGate => {
            atoll_runtime::embedded::gate::run().context("serve a lazily loaded image")?;
            Ok(ExitCode::SUCCESS)
        }
        Command::BucketClient { args } => {
            atoll_runtime::embedded::buckets::run(&args).context("mount a bucket")?;
            Ok(ExitCode::SUCCESS)
        }
        Command::ControlGroup => {
            atoll_runtime::embedded::prepare_cgroup_parent()
                .context("set up this service's cgroup for sandboxes")?;
            service_manager::notify_ready();
            // systemd keeps the cgroup only while it contains a process, and `sleep` has the smallest
            // footprint.
            Err(std::process::Command::new("sleep").arg("infinity").exec()).context("exec `sleep infinity`")
        }
        Command::Runner(args) => block_on(Threads::OnePerEightCores, async {
            runner::run(args, atoll_assets::daemon, signals::stop_requested()?).await?;
            Ok(ExitCode::SUCCESS)
        }),
        command @ Command::HelmAgent(_) => {
            block_on(Threads::Two, atoll_cli::dispatch::run(command, atoll_assets::daemon))
        }
        command => block_on(Threads::OnePerCore, atoll_cli::dispatch::run(command, atoll_assets::daemon)),
    }
}

/// The usual stack size of a main thread, four times the default for other threads. Only touched pages use
/// memory.
const STACK_BYTES: usize = 8 * 1024 * 1024;

enum Threads {
    OnePerCore,
    /// At least two. For the runner, which does most of its work on blocking threads.
    OnePerEightCores,
    /// For a process that mostly waits for the kernel.
    Two,
}

fn block_on(threads: Threads, work: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    match threads {
        Threads::OnePerCore => {}
        Threads::OnePerEightCores => {
            builder.worker_threads(
                std::thread::available_parallelism().map_or(2, |cores| (cores.get() / 8).max(2)),
            );
        }
        Threads::Two => {
            builder.worker_threads(2);
        }
    }
    builder.thread_stack_size(STACK_BYTES).on_thread_start(priority::reset);
    let runtime = builder.enable_all().build().context("start the Tokio runtime")?;
    let outcome = runtime.block_on(work);
    // A blocked thread (a stuck disk, say) must not keep a stopped process alive.
    runtime.shutdown_background();
    outcome
}

/// Initializes logging from the configuration, spawns the runner if requested, and drops root privileges.
fn init_node_process(
    mut config: Config,
    path: &Path,
    lifecycle: &LifecycleArgs,
) -> Result<(Config, Option<Traces>)> {
    let traces = Traces::from_config(&config)?;
    log_to_stderr(traces.as_ref());
    // A debug build loads the daemon from a directory that the node's user may be unable to read.
    atoll_assets::daemon()?;
    if lifecycle.with_runner {
        runner::spawn_child(path)?;
    }
    oom_score::protect();
    priority::raise();
    privileges::switch_to_node_user(&mut config)?;
    Ok((config, traces))
}

async fn start_node(config: Config, traces: Option<Traces>, lifecycle: LifecycleArgs) -> Result<ExitCode> {
    let stop = signals::stop_requested()?;
    parent::watch(lifecycle.parent, &stop)?;
    let exporter = traces.map(Traces::start_export).transpose()?;
    let assets = assets(&config)?;
    let result = boot::run(config, assets, on_ready, stop).await;
    if let Some(exporter) = exporter {
        exporter.finish().await;
    }
    result?;
    Ok(ExitCode::SUCCESS)
}

fn assets(config: &Config) -> Result<boot::Assets> {
    let pages = dashboard::router(&config.preview_domain)?.merge(manual::router());
    Ok(boot::Assets { daemon: atoll_assets::daemon()?, pages })
}

/// Releases the memory used only during startup, and notifies the service manager of readiness.
fn on_ready() {
    #[cfg(feature = "jemalloc")]
    allocator::enable_background_purge();
    memory::unmap_program();
    service_manager::notify_ready();
}

fn join(JoinArgs { peer, token, setup, no_start, life }: JoinArgs) -> Result<ExitCode> {
    let target = join_target(&token, peer.as_deref())?;
    if setup.enable {
        return block_on(Threads::Two, enable::join(&setup, &target));
    }
    let NewConfig { config, mut explicit, path } =
        load_or_generate(setup.config.as_deref(), &setup.generate, setup.region.as_ref(), Some(&target))?;
    new_region::confirm(&config.region, target.token.regions())?;
    let (config, traces) = init_node_process(config, &path, &life)?;
    block_on(Threads::OnePerCore, async {
        let identity = target.request_admission(&config, &explicit, None).await?;
        identity.save(&config.layout().identity_dir()).context("save the identity")?;
        eprintln!("node {} joined as {} at {}", identity.node_id(), config.name, config.addresses().mesh);
        if no_start {
            if !setup.no_hint {
                eprintln!("{}", start_hint(&path));
            }
            return Ok(ExitCode::SUCCESS);
        }
        eprintln!("To restart it later, run: atoll node start --config {}", path.display());
        // Apply the inherited settings, but keep the paths that dropping privileges may have rewritten.
        explicit.set("data_dir", config.data_dir.display().to_string());
        start_node(Config { runtime: config.runtime, ..explicit.resolve()? }, traces, life).await
    })
}

fn restore_cluster(args: RestoreClusterArgs) -> Result<ExitCode> {
    let RestoreClusterArgs { source, passphrase_file, peer, token, dry_run, bucket, mut setup } = args;
    if setup.enable && !dry_run {
        restore::services::check(&setup)?;
    }
    // Open the files before dropping privileges, since they may be readable only by root.
    let passphrase = backup::passphrase(&passphrase_file)?;
    let file = restore::source::open(&source, &bucket)?;
    let backup = BackupFile::open(std::io::BufReader::new(&file), &passphrase)?;
    let region = restore::source::choose_region(&backup.backup, setup.region.as_ref())?;
    if dry_run {
        return block_on(Threads::OnePerCore, async {
            let outcome = restore::dry_run(backup, &region).await?;
            println!("{outcome}\nDry run: nothing was changed.");
            Ok(if outcome.is_damaged { ExitCode::FAILURE } else { ExitCode::SUCCESS })
        });
    }
    let target = token.map(|token| join_target(&token, peer.as_deref())).transpose()?;
    if setup.enable {
        setup.region = Some(region);
        let work = restore::services::restore(&setup, target.as_ref(), &file, &passphrase, &backup.backup);
        return block_on(Threads::Two, work);
    }
    let NewConfig { mut config, explicit, path } =
        load_or_generate(setup.config.as_deref(), &setup.generate, Some(&region), target.as_ref())?;
    privileges::switch_to_node_user(&mut config)?;
    block_on(Threads::OnePerCore, async {
        let outcome = match &target {
            Some(target) => restore_region(&config, backup, &explicit, target).await?,
            None => restore(&config, backup).await?,
        };
        println!("{outcome}");
        if !setup.no_hint {
            println!("{}", start_hint(&path));
        }
        Ok(ExitCode::SUCCESS)
    })
}

fn start_hint(config: &Path) -> String {
    let config = config.display();
    format!(
        "To start the node, run both commands as root:\n  atoll runner --config {config}\n  atoll node start --config {config}"
    )
}

/// Installs the global tracing subscriber. Must be called only once.
fn log_to_stderr(traces: Option<&Traces>) {
    let filter = log_filter(EnvFilter::try_from_env("ATOLL_LOG").ok());
    match traces {
        None => tracing_subscriber::registry().with(filter).with(log_layer()).init(),
        Some(traces) => {
            tracing_subscriber::registry().with(log_layer().with_filter(filter)).with(traces.layer()).init();
        }
    }
}

/// Builds the log filter, which excludes spans meant for trace export. Without a collector, those spans are
/// never created.
fn log_filter(filter: Option<EnvFilter>) -> EnvFilter {
    // Pingora logs an error for every unpooled virtual socket, which is expected here. openraft logs every
    // failed heartbeat to a dead peer, whereas our crates log the consequence once. The TLS verifier logs
    // the errors that it also returns.
    let default_filter = || {
        EnvFilter::new(
            "info,openraft=off,pingora_core=off,pingora_proxy=off,rmcp=warn,rustls_platform_verifier=off,sled=warn",
        )
    };
    let no_spans = format!("{SPANS}=off").parse().expect("valid filter directive");
    filter.unwrap_or_else(default_filter).add_directive(no_spans)
}

fn log_layer<S>() -> Box<dyn Layer<S> + Send + Sync>
where
    S: tracing::Subscriber + for<'span> LookupSpan<'span>,
{
    let layer = tracing_subscriber::fmt::layer().with_writer(|| LogLine(std::io::stderr()));
    if std::env::var("ATOLL_LOG_FORMAT").is_ok_and(|format| format == "json") {
        layer.with_writer(std::io::stderr).json().boxed()
    } else if service_manager::is_stderr_journal() {
        // The journal adds its own timestamps.
        layer.with_ansi(false).without_time().boxed()
    } else {
        layer.with_ansi(false).boxed()
    }
}

fn fail(error: &anyhow::Error) -> ExitCode {
    let message = format!("{error:#}");
    eprintln!("atoll: {}", if std::io::stderr().is_terminal() { sanitize(&message) } else { message });
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn export_spans_are_disabled_without_a_collector() {
        for filter in [None, Some("trace"), Some("atoll=trace")] {
            let log = tracing_subscriber::registry().with(log_filter(filter.map(EnvFilter::new)));
            tracing::subscriber::with_default(log, || {
                assert!(!tracing::info_span!(target: "atoll", "for the log").is_disabled(), "{filter:?}");
                assert!(tracing::info_span!(target: SPANS, "for a collector").is_disabled(), "{filter:?}");
                assert!(!atoll_common::traces::is_enabled(), "{filter:?}");
            });
        }
    }
}
