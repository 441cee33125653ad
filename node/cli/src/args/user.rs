//! The arguments of the sandbox, snapshot, volume and secret commands.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{ApiArgs, PortMapping, ShowArgs, Size};

#[derive(Debug, Subcommand)]
pub enum SandboxCommand {
    /// Create a sandbox and print its ID.
    Create(Box<CreateArgs>),
    /// List the organization's sandboxes, newest first.
    List {
        /// The same as `--output json`.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        filter: SandboxFilter,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Show a sandbox's details.
    Info {
        /// The sandbox's name or ID.
        sandbox: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Show what happened to a sandbox: starts, stops, moves, failovers and failures.
    Events {
        /// The sandbox's name or ID. A deleted sandbox needs its full ID.
        sandbox: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Run a command and exit with its status.
    Exec(Box<ExecArgs>),
    /// Open a shell with ssh.
    Ssh(SandboxArgs),
    /// Create, list and revoke SSH tokens.
    #[command(subcommand)]
    SshToken(super::SshTokenCommand),
    /// Copy files or directories with scp.
    Cp {
        /// The source: a local path or SANDBOX:PATH.
        from: String,
        /// The destination: a local path or SANDBOX:PATH.
        to: String,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Show the output of the entrypoint.
    Logs(SandboxArgs),
    /// Show DNS lookups and outbound connections.
    Egress(super::EgressLogArgs),
    /// Show or change the egress policy.
    EgressPolicy {
        /// The sandbox's name or ID.
        sandbox: String,
        #[command(flatten)]
        args: super::EgressPolicyArgs,
    },
    /// List listening ports and their preview URLs.
    Ports {
        /// The sandbox's name or ID.
        sandbox: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Open a port in a browser, through a preview URL or a forwarded port.
    Open(super::OpenArgs),
    /// Forward local ports to a sandbox with ssh, until interrupted.
    Forward {
        /// The sandbox's name or ID.
        sandbox: String,
        /// The ports to forward. A LOCAL port of 0 selects a free port.
        #[arg(required = true, value_name = "[LOCAL:]PORT")]
        ports: Vec<PortMapping>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Print a signed preview URL that needs no other credential.
    Url {
        /// The sandbox's name or ID.
        sandbox: String,
        /// The port in the sandbox.
        port: u16,
        /// The URL's lifetime in seconds.
        #[arg(long, default_value_t = 3600)]
        ttl_s: u32,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Start sandboxes that are stopped, paused or archived.
    Start(SandboxesArgs),
    /// Stop sandboxes and keep their disks.
    Stop(SandboxesArgs),
    /// Freeze a sandbox's processes until it is started again.
    Pause(SandboxesArgs),
    /// Store a stopped sandbox's disk as an image and release its capacity.
    Archive(SandboxesArgs),
    /// Copy a sandbox's files into a new sandbox and print its ID.
    Fork(super::ForkArgs),
    /// Change a sandbox's CPUs, memory or disk space.
    Resize(super::ResizeArgs),
    /// Set or remove a sandbox's labels, and print all of them.
    Label(super::LabelArgs),
    /// Save a sandbox's files as a snapshot, and print the snapshot's ID.
    Snapshot(super::SandboxSnapshotArgs),
    /// Delete sandboxes and their disks.
    Delete {
        #[command(flatten)]
        selection: SandboxesArgs,
        /// Do not ask before deleting the sandboxes that --label or --state selects. Only terminals are asked.
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct SandboxArgs {
    /// The sandbox's name or ID.
    pub sandbox: String,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct SandboxesArgs {
    /// The sandboxes' names or IDs.
    #[arg(value_name = "SANDBOX", required_unless_present_any = FILTERS, conflicts_with_all = FILTERS)]
    pub sandboxes: Vec<String>,
    #[command(flatten)]
    pub filter: SandboxFilter,
    #[command(flatten)]
    pub api: ApiArgs,
}

const FILTERS: [&str; 2] = ["labels", "states"];

#[derive(Debug, Args)]
pub struct SandboxFilter {
    /// Select the sandboxes with this label. Repeatable; all labels must match.
    #[arg(short, long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Select the sandboxes in any of these comma-separated states, such as started, stopped or error.
    #[arg(
        long = "state",
        value_name = "STATE",
        value_delimiter = ',',
        value_parser = atoll_api_rest::SandboxState::NAMES,
        hide_possible_values = true
    )]
    pub states: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ExecArgs {
    #[command(flatten)]
    pub stdio: StdioArgs,
    /// Keep stderr separate from stdout.
    #[arg(long, conflicts_with = "tty")]
    pub separate_stderr: bool,
    #[command(flatten)]
    pub environment: EnvArgs,
    #[command(flatten)]
    pub process: ProcessArgs,
    /// The sandbox's name or ID.
    pub sandbox: String,
    /// The command. A single argument is run by the shell; several are passed literally.
    #[arg(trailing_var_arg = true, required = true)]
    pub command: Vec<String>,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct EnvArgs {
    /// Set an environment variable. Repeatable.
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub env: Vec<String>,
    /// Read environment variables from a .env file. Repeatable; --env takes precedence.
    #[arg(long = "env-file", value_name = "FILE")]
    pub env_files: Vec<PathBuf>,
}

#[derive(Debug, Args)]
pub struct ProcessArgs {
    /// The command's working directory. Default: the sandbox's working directory.
    #[arg(short = 'w', long, visible_alias = "workdir", value_name = "DIR")]
    pub cwd: Option<String>,
    /// Kill the command after this many seconds, and exit with status 124.
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    pub timeout: Option<u32>,
}

#[derive(Debug, Clone, Copy, Args)]
pub struct StdioArgs {
    /// Forward stdin, using ssh.
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a terminal, using ssh.
    #[arg(short, long)]
    pub tty: bool,
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The sandbox's name. Default: its ID.
    pub name: Option<String>,
    /// The same as the NAME argument.
    #[arg(long = "name", value_name = "NAME", conflicts_with = "name")]
    pub name_flag: Option<String>,
    #[command(flatten)]
    pub options: SandboxOptions,
    /// Stop the sandbox after this many idle minutes. 0 disables auto-stop.
    #[arg(long, value_name = "MINUTES")]
    pub auto_stop: Option<u32>,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub stdio: StdioArgs,
    #[command(flatten)]
    pub options: SandboxOptions,
    #[command(flatten)]
    pub process: ProcessArgs,
    /// The command. A single argument is run by the shell; several are passed literally.
    #[arg(trailing_var_arg = true, required = true)]
    pub command: Vec<String>,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct SandboxOptions {
    /// The image to start from, such as python:3.12.
    #[arg(long, conflicts_with = "snapshot")]
    pub image: Option<String>,
    /// The snapshot to start from. Default: the cluster's default snapshot.
    #[arg(long)]
    pub snapshot: Option<String>,
    /// The region. Default: the organization's default region.
    #[arg(long, visible_alias = "target")]
    pub region: Option<String>,
    #[command(flatten)]
    pub environment: EnvArgs,
    /// Set a label. Repeatable.
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Mount a volume. Append `:ro` for a read-only mount. Repeatable.
    #[arg(long = "volume", value_name = "VOLUME:PATH")]
    pub volumes: Vec<String>,
    /// Put a secret's placeholder in an environment variable. Repeatable.
    #[arg(long = "secret", value_name = "VARIABLE=SECRET")]
    pub secrets: Vec<String>,
    #[command(flatten)]
    pub egress: super::EgressArgs,
    /// The number of CPUs.
    #[arg(long)]
    pub cpu: Option<u32>,
    /// Memory, such as 2 or 2G, rounded up to whole GiB.
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<Size>,
    /// Disk space, such as 10 or 10G, rounded up to whole GiB.
    #[arg(long, value_name = "SIZE")]
    pub disk: Option<Size>,
    /// Allow access to preview URLs without a credential.
    #[arg(long)]
    pub public: bool,
}

#[derive(Debug, Args)]
pub struct TopArgs {
    /// Sandbox names or IDs. Default: all running sandboxes.
    pub sandboxes: Vec<String>,
    /// The column to sort by. Usage is sorted in descending order.
    #[arg(long, value_enum, default_value = "cpu")]
    pub sort: TopSort,
    #[command(flatten)]
    pub show: ShowArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum TopSort {
    Cpu,
    Memory,
    Disk,
    Name,
}

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Create a snapshot from an image or a Dockerfile, and wait until it is ready.
    Create {
        /// The snapshot's name.
        name: String,
        /// The source image, such as python:3.12.
        #[arg(long, required_unless_present = "dockerfile")]
        image: Option<String>,
        #[command(flatten)]
        build: BuildArgs,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Add a built-in snapshot, and wait until it is ready.
    #[cfg(feature = "node")]
    Add {
        /// The snapshot to add. If this machine lacks its image, `atoll image make` builds it first.
        #[arg(value_parser = super::built_in_variants())]
        snapshot: String,
        /// The directory with the built images.
        #[arg(long, value_name = "DIR", env = "ATOLL_CACHE_DIR", default_value = atoll_common::config::CACHE_DIR)]
        cache_dir: PathBuf,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List snapshots.
    List(ShowArgs),
    /// Show a snapshot's details.
    Info {
        /// The snapshot's name or ID.
        name: String,
        /// Also show the regions that store a copy.
        #[arg(long)]
        locate: bool,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Show a snapshot's build log.
    Logs {
        /// The snapshot's name or ID.
        name: String,
        /// Stream the log until the build finishes.
        #[arg(short, long)]
        follow: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Fetch snapshots on every node of a region, and wait until they are there.
    Warm {
        /// The snapshots' names or IDs.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// The region. Default: the one in which sandboxes are created.
        #[arg(long)]
        region: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Delete snapshots.
    Delete {
        /// The snapshots' names or IDs.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}

// (Not a doc comment: clap would show it as a subcommand's help.)
#[derive(Debug, Args)]
pub struct BuildArgs {
    /// The Dockerfile to build.
    #[arg(long, value_name = "FILE", conflicts_with = "image")]
    pub dockerfile: Option<PathBuf>,
    /// The build context, filtered by .dockerignore. Default: the Dockerfile's directory.
    #[arg(long, value_name = "DIR", requires = "dockerfile")]
    pub context: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// Create a volume, or register an S3 bucket as one.
    Create {
        /// The volume's name.
        name: String,
        /// The size, such as 20 or 20G, rounded up to whole GiB. Default: 10.
        #[arg(long)]
        size: Option<Size>,
        #[command(flatten)]
        bucket: BucketArgs,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List volumes.
    List(ShowArgs),
    /// Show a volume's details.
    Info {
        /// The volume's name.
        name: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Delete volumes and their files. A bucket's objects are kept.
    Delete {
        /// The volumes' names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}

/// The options for a volume that is backed by an S3 bucket.
#[derive(Debug, clap::Args)]
pub struct BucketArgs {
    /// Use this S3 bucket. The secret access key is read from stdin.
    #[arg(long, requires = "access_key_id", conflicts_with = "size")]
    pub bucket: Option<String>,
    /// The bucket's access key ID.
    #[arg(long, requires = "bucket")]
    pub access_key_id: Option<String>,
    /// The service's URL. Default: Amazon S3.
    #[arg(long, requires = "bucket")]
    pub endpoint: Option<String>,
    /// The bucket's region.
    #[arg(long, requires = "bucket")]
    pub region: Option<String>,
    /// Expose only the keys under this prefix.
    #[arg(long, requires = "bucket")]
    pub prefix: Option<String>,
    /// Make every mount of the bucket read-only.
    #[arg(long, requires = "bucket")]
    pub read_only: bool,
}

#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Create or update a secret. The value is read from a prompt or stdin.
    Set {
        /// The secret's name.
        name: String,
        /// A host that may receive the value, or a scope such as "GET example.org/docs/**". Repeatable.
        /// Required for a new secret; "*" allows any host. Default: the current hosts.
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List secrets without their values.
    List(ShowArgs),
    /// Delete secrets.
    Delete {
        /// The secrets' names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}
