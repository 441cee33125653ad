//! The arguments of the sandbox, snapshot, volume and secret commands.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{ApiArgs, ShowArgs};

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
        show: ShowArgs,
    },
    /// Show a sandbox's details.
    Info {
        /// The sandbox's name or ID.
        sandbox: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Run a command and exit with its status.
    Exec {
        /// Forward stdin and stream the output.
        #[arg(short, long)]
        interactive: bool,
        /// Allocate a terminal.
        #[arg(short, long)]
        tty: bool,
        /// The sandbox's name or ID.
        sandbox: String,
        /// The command. A single argument is run by the shell; several are passed literally.
        #[arg(trailing_var_arg = true, required = true)]
        command: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Open a shell with ssh.
    Ssh(SandboxArgs),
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
    /// List listening ports and their preview URLs.
    Ports {
        /// The sandbox's name or ID.
        sandbox: String,
        #[command(flatten)]
        show: ShowArgs,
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
    /// Start a sandbox that is stopped, paused or archived.
    Start(SandboxArgs),
    /// Stop a sandbox and keep its disk.
    Stop(SandboxArgs),
    /// Freeze a sandbox's processes until it is started again.
    Pause(SandboxArgs),
    /// Store a stopped sandbox's disk as an image and release its capacity.
    Archive(SandboxArgs),
    /// Copy a sandbox's files into a new sandbox and print its ID.
    Fork {
        /// The sandbox's name or ID.
        sandbox: String,
        /// The new sandbox's name.
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Delete a sandbox and its disk.
    Delete(SandboxArgs),
}

#[derive(Debug, Args)]
pub struct SandboxArgs {
    /// The sandbox's name or ID.
    pub sandbox: String,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The sandbox's name.
    #[arg(long)]
    pub name: Option<String>,
    /// The snapshot to start from. Default: the cluster's default snapshot.
    #[arg(long)]
    pub snapshot: Option<String>,
    /// The region.
    #[arg(long)]
    pub target: Option<String>,
    /// Set an environment variable. Repeatable.
    #[arg(long = "env", value_name = "KEY=VALUE")]
    pub env: Vec<String>,
    /// Set a label. Repeatable.
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Mount a volume. Append `:ro` for a read-only mount. Repeatable.
    #[arg(long = "volume", value_name = "VOLUME:PATH")]
    pub volumes: Vec<String>,
    /// Put a secret's placeholder in an environment variable. Repeatable.
    #[arg(long = "secret", value_name = "VARIABLE=SECRET")]
    pub secrets: Vec<String>,
    /// The number of CPUs.
    #[arg(long)]
    pub cpu: Option<u32>,
    /// Memory in GiB.
    #[arg(long)]
    pub memory: Option<u32>,
    /// Disk space in GiB.
    #[arg(long)]
    pub disk: Option<u32>,
    /// Stop the sandbox after this many idle minutes. 0 disables auto-stop.
    #[arg(long, value_name = "MINUTES")]
    pub auto_stop: Option<u32>,
    /// Allow access to preview URLs without a credential.
    #[arg(long)]
    pub public: bool,
    #[command(flatten)]
    pub api: ApiArgs,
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
    /// List snapshots.
    List(ShowArgs),
    /// Show a snapshot's details.
    Info {
        /// The snapshot's name or ID.
        name: String,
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
    /// Delete a snapshot.
    Delete {
        /// The snapshot's name or ID.
        name: String,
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
        /// The size in GiB. Default: 10.
        #[arg(long)]
        size: Option<u32>,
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
    /// Delete a volume and its files. A bucket's objects are kept.
    Delete {
        /// The volume's name.
        name: String,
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
    /// Create or update a secret. The value is read from stdin.
    Set {
        /// The secret's name.
        name: String,
        /// A host that may receive the value. Repeatable. Default: the current hosts, or any host for a new secret.
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List secrets without their values.
    List(ShowArgs),
    /// Delete a secret.
    Delete {
        /// The secret's name.
        name: String,
        #[command(flatten)]
        api: ApiArgs,
    },
}
