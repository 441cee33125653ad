//! End-to-end benchmarks. They drive a cluster as an external client, using the ready file of `atoll dev`.
//! Samples of Atoll and its baseline are interleaved in the same run on the same machine.

mod baselines;
mod benchmarks;
mod harness;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand, ValueEnum};

use benchmarks::control_plane::{commit, failover};
use benchmarks::data_path::{preview, ssh};
use benchmarks::sandboxes::database::Workload;
use benchmarks::sandboxes::{burst, create, database, e2b, forks, gvisor, gvisor_create, idle};
use harness::cluster::Cluster;
use harness::nodes::Processes;
use harness::report::{self, Report};
use harness::serve;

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
    /// Serve fixed HTTP/1.1 responses, as the upstream of the preview benchmark.
    Serve {
        #[arg(long, default_value_t = preview::SERVER_PORT)]
        port: u16,
    },
}

#[derive(Debug, Args)]
struct RunArgs {
    /// The file written by `atoll dev --ready-file`.
    #[arg(long)]
    ready_file: PathBuf,
    /// The data directory of the reference systems. For a fair comparison, it must be on the nodes' disk.
    /// Default: next to the nodes' data.
    #[arg(long)]
    work_dir: Option<PathBuf>,
    /// Take a tenth of the samples, as a smoke test. The results are not meaningful.
    #[arg(long)]
    smoke: bool,
    /// Docker's name for the base snapshot that `deploy/base/build.sh` builds.
    #[arg(long, default_value = "atoll-base:latest")]
    image: String,
    /// The number of idle sandboxes. The nodes need enough capacity (`atoll dev --sandboxes-max`).
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    many: usize,
    /// The size of the large database.
    #[arg(long, value_name = "MIB", default_value_t = 1000)]
    database_mib: usize,
    /// An archive of /opt/postgresql, for `database-postgresql`.
    #[arg(long, value_name = "FILE")]
    postgresql: Option<PathBuf>,
    /// The benchmarks to run.
    #[arg(value_enum, required = true)]
    what: Vec<Measurement>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Measurement {
    Create,
    Burst,
    /// Create and exec latency through the E2B API and the Daytona API.
    E2b,
    Idle,
    Commit,
    Preview,
    /// Sandboxes on gVisor. The nodes need `runsc`.
    Gvisor,
    /// Create latency on gVisor, and the memory held on standby.
    GvisorCreate,
    Ssh,
    /// Forks and rollbacks of a sandbox with 270 MB of files.
    Forks,
    /// Restore points and forks of a sandbox with a SQLite database.
    Database,
    /// Restore points of a database of ten times the size.
    DatabaseTenfold,
    DatabasePostgresql,
    /// Downtime when a node is killed or drained.
    Loss,
}

/// How many samples each measurement takes.
#[derive(Debug, Clone, Copy)]
pub struct Effort {
    divisor: usize,
}

impl Effort {
    fn new(smoke: bool) -> Effort {
        Effort { divisor: if smoke { 10 } else { 1 } }
    }

    pub fn samples(self, full_count: usize) -> usize {
        (full_count / self.divisor).max(2)
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    atoll_certs::crypto_provider::install();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    exit_code(runtime.context("start the Tokio runtime").and_then(|runtime| {
        runtime.block_on(async {
            match cli.command {
                Command::Run(args) => run(args).await,
                Command::Serve { port } => serve::serve(port).await,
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

async fn run(args: RunArgs) -> Result<()> {
    let cluster = Cluster::open(&args.ready_file)?;
    let work_dir = match args.work_dir {
        Some(dir) => dir,
        None => cluster.disk_dir()?,
    };
    let effort = Effort::new(args.smoke);
    let (image, mib) = (args.image.as_str(), args.database_mib);
    // The enum's order puts the benchmark that kills nodes last.
    let selected = Measurement::value_variants().iter().filter(|measurement| args.what.contains(measurement));
    let mut processes = Processes::new(&cluster);
    let mut report = Report::new();
    let mut failed = Vec::new();
    for measurement in selected {
        eprintln!("== {measurement:?}, load {}", report::load_average());
        report.begin();
        let result = match measurement {
            Measurement::Create => create::measure(&cluster, image, effort, &mut report).await,
            Measurement::Burst => burst::measure(&cluster, effort, &mut report).await,
            Measurement::E2b => e2b::measure(&cluster, effort, &mut report).await,
            Measurement::Idle => idle::measure(&cluster, args.many, effort, &mut report).await,
            Measurement::Commit => commit::measure(&cluster, &work_dir, effort, &mut report).await,
            Measurement::Preview => preview::measure(&cluster, image, &work_dir, effort, &mut report).await,
            Measurement::Gvisor => gvisor::measure(&cluster, image, &work_dir, effort, &mut report).await,
            Measurement::GvisorCreate => gvisor_create::measure(&cluster, image, effort, &mut report).await,
            Measurement::Ssh => ssh::measure(&cluster, &work_dir, effort, &mut report).await,
            Measurement::Forks => forks::measure(&cluster, image, effort, &mut report).await,
            Measurement::Database => {
                database::measure(&cluster, Workload::Sqlite, mib, effort, &mut report).await
            }
            Measurement::DatabaseTenfold => {
                database::measure(&cluster, Workload::TenfoldSqlite, mib, effort, &mut report).await
            }
            Measurement::DatabasePostgresql => match args.postgresql.as_deref().context("set --postgresql") {
                Ok(archive) => {
                    database::measure(&cluster, Workload::Postgresql(archive), mib, effort, &mut report).await
                }
                Err(error) => Err(error),
            },
            Measurement::Loss => failover::measure(&cluster, &mut processes, effort, &mut report).await,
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
