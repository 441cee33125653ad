//! End-to-end benchmarks. They drive a cluster as an external client, using the ready file of `atoll dev`.
//! Samples of Atoll and its baseline are interleaved in the same run on the same machine.

mod baselines;
mod benchmarks;
mod harness;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand, ValueEnum};

use baselines::docker::Engine;
use benchmarks::control_plane::{commit, failover, keys, mixed, month, records};
use benchmarks::data_path::{connections, exec, files, hostile, preview, secrets, ssh, streaming};
use benchmarks::sandboxes::database::Workload;
use benchmarks::sandboxes::{
    burst, checkpoints, create, database, delete, e2b, forks, gvisor, gvisor_create, idle, starts, warm,
};
use harness::cluster::Cluster;
use harness::nodes::Processes;
use harness::report::{self, Report};
use harness::serve;
use harness::standalone::{self, StandaloneConfig};

#[derive(Debug, Parser)]
#[command(about = "Benchmark an Atoll cluster against Docker, etcd, nginx and OpenSSH")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run benchmarks and print Markdown tables. Progress goes to stderr.
    Run(RunArgs),
    /// Benchmark the embedded runtime alone, without a cluster or Docker.
    Starts(StartsArgs),
    /// Serve fixed HTTP/1.1 responses, as the upstream of the preview benchmark.
    Serve {
        #[arg(long, default_value_t = preview::SERVER_PORT)]
        port: u16,
    },
    /// Run the zygote process of the standalone runtime.
    #[command(name = standalone::ZYGOTE, hide = true)]
    Zygote { state_dir: PathBuf },
}

#[derive(Debug, Args)]
struct RunArgs {
    /// The file written by `atoll dev --ready-file`.
    #[arg(long)]
    ready_file: PathBuf,
    /// The ready file of a cluster of another release, with which `gvisor-create` compares.
    #[arg(long)]
    reference_ready_file: Option<PathBuf>,
    /// The data directory of the reference systems. For a fair comparison, it must be on the nodes' disk.
    /// Default: next to the nodes' data.
    #[arg(long)]
    work_dir: Option<PathBuf>,
    /// Take a tenth of the samples, as a smoke test. The results are not meaningful.
    #[arg(long)]
    smoke: bool,
    #[command(flatten)]
    base: BaseArgs,
    /// The number of idle sandboxes. The nodes need enough capacity (`atoll dev --sandboxes-max`).
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    many: usize,
    /// The size of the large database.
    #[arg(long, value_name = "MIB", default_value_t = 1000)]
    database_mib: usize,
    /// An archive of /opt/postgresql, for `database-postgresql`.
    #[arg(long, value_name = "FILE")]
    postgresql: Option<PathBuf>,
    /// The benchmarks to run. Default: all except `mixed`, `gvisor`, `gvisor-create`, `database-*` and `records`.
    #[arg(value_enum)]
    what: Vec<Measurement>,
}

#[derive(Debug, Args)]
struct StartsArgs {
    /// The daemon's static binary: `target/daemon-static/<target>/daemon/atoll-daemon` after a release build of the node.
    #[arg(long)]
    daemon: PathBuf,
    /// A directory on the disk under test.
    #[arg(long)]
    work_dir: PathBuf,
    /// Take a tenth of the samples, as a smoke test.
    #[arg(long)]
    smoke: bool,
    #[command(flatten)]
    base: BaseArgs,
}

/// The base snapshot that `deploy/base/build.sh` builds.
#[derive(Debug, Args)]
struct BaseArgs {
    /// The base image's name, in both Docker and the OCI layout.
    #[arg(long, default_value = "atoll-base:latest")]
    image: String,
    #[arg(long, value_name = "DIR", default_value = "/var/cache/atoll/base/atoll-base.oci")]
    seed: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Measurement {
    Create,
    /// Start latency of the embedded runtime alone.
    Starts,
    Warm,
    Burst,
    Delete,
    Exec,
    /// Create and exec latency through the E2B API and the Daytona API.
    E2b,
    /// File uploads and downloads.
    Files,
    /// Log streaming throughput and terminal echo latency.
    Live,
    Idle,
    Commit,
    /// Disk and memory over a million writes.
    Month,
    /// Node memory over an hour of mixed load. Not run by default.
    Mixed,
    Preview,
    /// Memory per idle connection.
    Connections,
    /// Node memory and latency under resource exhaustion attacks.
    Hostile,
    /// Sandboxes on gVisor. Not run by default, because the nodes need `runsc`.
    Gvisor,
    /// Create latency on gVisor, and the memory held on standby. Not run by default.
    GvisorCreate,
    Ssh,
    /// Overhead of the secret injection proxy.
    Secrets,
    /// API key revocation latency.
    Keys,
    /// Checkpoint overhead.
    Checkpoints,
    /// Forks and rollbacks of a sandbox with 270 MB of files.
    Forks,
    /// Restore points and forks of a sandbox with a SQLite database.
    Database,
    /// Restore points of a database of ten times the size. Not run by default, like the next three.
    DatabaseTenfold,
    DatabaseVolume,
    /// Restore points of a file that is only appended to.
    DatabaseLog,
    DatabasePostgresql,
    /// Downtime when a node is killed or drained.
    Loss,
    /// A region with 100,000 sandboxes. Not run by default. Runs last, because it leaves the records behind.
    Records,
}

/// How many samples each measurement takes.
#[derive(Debug, Clone, Copy)]
pub struct Effort {
    divisor: usize,
}

impl Effort {
    pub fn samples(self, full_count: usize) -> usize {
        (full_count / self.divisor).max(2)
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if let Command::Zygote { state_dir } = &cli.command {
        // The zygote forks, so it must run before any other thread starts.
        return exit_code(atoll_runtime::embedded::zygote::run(state_dir).context("run the zygote"));
    }
    atoll_certs::crypto_provider::install();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    exit_code(runtime.context("start the Tokio runtime").and_then(|runtime| {
        runtime.block_on(async {
            match cli.command {
                Command::Run(args) => run(args).await,
                Command::Starts(args) => run_standalone(args).await,
                Command::Serve { port } => serve::serve(port).await,
                Command::Zygote { .. } => unreachable!("the zygote command is handled above"),
            }
        })
    }))
}

fn exit_code(result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("atoll-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

impl Effort {
    fn new(smoke: bool) -> Effort {
        Effort { divisor: if smoke { 10 } else { 1 } }
    }
}

async fn run_standalone(args: StartsArgs) -> Result<()> {
    let config = StandaloneConfig {
        daemon: args.daemon,
        seed: args.base.seed,
        image: args.base.image,
        work_dir: std::path::absolute(args.work_dir).context("make --work-dir absolute")?,
    };
    let mut report = Report::new();
    report.begin();
    starts::measure(&config, None, Effort::new(args.smoke), &mut report).await?;
    report.end();
    print!("{report}");
    Ok(())
}

async fn run(args: RunArgs) -> Result<()> {
    let cluster = Cluster::open(&args.ready_file)?;
    let reference = args.reference_ready_file.as_deref().map(Cluster::open).transpose()?;
    let work_dir = match args.work_dir {
        Some(dir) => dir,
        None => cluster.disk_dir()?,
    };
    let effort = Effort::new(args.smoke);
    let (image, mib) = (args.base.image.as_str(), args.database_mib);
    let all = Measurement::value_variants();
    let selected = all.iter().filter(|measurement| match args.what.is_empty() {
        true => !matches!(
            measurement,
            Measurement::Records
                | Measurement::Gvisor
                | Measurement::GvisorCreate
                | Measurement::Mixed
                | Measurement::DatabaseTenfold
                | Measurement::DatabaseVolume
                | Measurement::DatabaseLog
                | Measurement::DatabasePostgresql
        ),
        false => args.what.contains(measurement),
    });
    let mut processes = Processes::new(&cluster);
    let mut report = Report::new();
    let mut failed = Vec::new();
    for measurement in selected {
        eprintln!("== {measurement:?}, load {}", report::load_average());
        report.begin();
        let result = match measurement {
            Measurement::Create => create::measure(&cluster, image, effort, &mut report).await,
            Measurement::Starts => match standalone_config(&cluster, &args.base, &work_dir) {
                Ok(config) => starts::measure(&config, Some(&Engine::open()?), effort, &mut report).await,
                Err(error) => Err(error),
            },
            Measurement::Warm => warm::measure(&cluster, effort, &mut report).await,
            Measurement::Burst => burst::measure(&cluster, effort, &mut report).await,
            Measurement::Delete => delete::measure(&cluster, image, effort, &mut report).await,
            Measurement::E2b => e2b::measure(&cluster, effort, &mut report).await,
            Measurement::Exec => match standalone_config(&cluster, &args.base, &work_dir) {
                Ok(config) => exec::measure(&cluster, &config, effort, &mut report).await,
                Err(error) => Err(error),
            },
            Measurement::Files => files::measure(&cluster, image, &work_dir, effort, &mut report).await,
            Measurement::Live => streaming::measure(&cluster, effort, &mut report).await,
            Measurement::Idle => idle::measure(&cluster, args.many, effort, &mut report).await,
            Measurement::Commit => commit::measure(&cluster, &work_dir, effort, &mut report).await,
            Measurement::Preview => preview::measure(&cluster, image, &work_dir, effort, &mut report).await,
            Measurement::Connections => connections::measure(&cluster, effort, &mut report).await,
            Measurement::Hostile => hostile::measure(&cluster, effort, &mut report).await,
            Measurement::Gvisor => gvisor::measure(&cluster, image, &work_dir, effort, &mut report).await,
            Measurement::GvisorCreate => {
                gvisor_create::measure(&cluster, reference.as_ref(), image, effort, &mut report).await
            }
            Measurement::Month => month::measure(&cluster, effort, &mut report).await,
            Measurement::Mixed => mixed::measure(&cluster, effort, &mut report).await,
            Measurement::Ssh => ssh::measure(&cluster, &work_dir, effort, &mut report).await,
            Measurement::Checkpoints => checkpoints::measure(&cluster, effort, &mut report).await,
            Measurement::Forks => forks::measure(&cluster, image, effort, &mut report).await,
            Measurement::Database => {
                database::measure(&cluster, Workload::Sqlite, mib, effort, &mut report).await
            }
            Measurement::DatabaseTenfold => {
                database::measure(&cluster, Workload::TenfoldSqlite, mib, effort, &mut report).await
            }
            Measurement::DatabaseVolume => {
                database::measure(&cluster, Workload::SqliteOnVolume, mib, effort, &mut report).await
            }
            Measurement::DatabaseLog => {
                database::measure(&cluster, Workload::Log, mib, effort, &mut report).await
            }
            Measurement::DatabasePostgresql => match args.postgresql.as_deref().context("set --postgresql") {
                Ok(archive) => {
                    database::measure(&cluster, Workload::Postgresql(archive), mib, effort, &mut report).await
                }
                Err(error) => Err(error),
            },
            Measurement::Keys => keys::measure(&cluster, effort, &mut report).await,
            Measurement::Secrets => secrets::measure(effort, &mut report).await,
            Measurement::Loss => failover::measure(&cluster, &mut processes, effort, &mut report).await,
            Measurement::Records => {
                records::measure(&cluster, &mut processes, &work_dir, effort, &mut report).await
            }
        };
        report.end();
        // Continue with the remaining benchmarks.
        if let Err(error) = result {
            eprintln!("   failed: {error:#}");
            report.note(format!("{measurement:?} did not finish: {error:#}"));
            failed.push(*measurement);
        }
    }
    print!("{report}");
    ensure!(failed.is_empty(), "benchmarks failed: {failed:?}");
    Ok(())
}

/// Builds a standalone runtime configuration that uses the same daemon binary as the nodes.
fn standalone_config(cluster: &Cluster, base: &BaseArgs, work_dir: &Path) -> Result<StandaloneConfig> {
    let (image, seed, work_dir) = (base.image.clone(), base.seed.clone(), work_dir.to_owned());
    Ok(StandaloneConfig { daemon: cluster.nodes()[0].daemon()?, seed, image, work_dir })
}
