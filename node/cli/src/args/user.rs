//! What a user of sandboxes can say.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{ApiArgs, ShowArgs};

#[derive(Debug, Subcommand)]
pub enum SandboxCommand {
    /// Make a sandbox and print its id.
    Create(Box<CreateArgs>),
    /// Every sandbox of the key's organization, newest first.
    List {
        /// The same as `--output json`.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// All that is known of a sandbox, as JSON.
    Info {
        /// Its name or id.
        sandbox: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Run a command and exit with its code. One word is shell text, several are passed on as they are.
    Exec {
        /// Pass on standard input, and output as it comes.
        #[arg(short, long)]
        interactive: bool,
        /// On a terminal, for programs that want one.
        #[arg(short, long)]
        tty: bool,
        sandbox: String,
        #[arg(trailing_var_arg = true, required = true)]
        command: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Open a shell by the system's ssh.
    Ssh(SandboxArgs),
    /// Copy files or folders by the system's scp. The sandbox's side is written SANDBOX:PATH.
    Cp {
        from: String,
        to: String,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// What the image's own program has printed.
    Logs(SandboxArgs),
    /// The ports that programs in a sandbox listen on, with their addresses. They open for those who may: see `url`.
    Ports {
        /// Its name or id.
        sandbox: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Print a link to a port that opens without any other credential.
    Url {
        sandbox: String,
        port: u16,
        /// Seconds until it expires.
        #[arg(long, default_value_t = 3600)]
        ttl_s: u32,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Start a sandbox that is stopped, paused or archived.
    Start(SandboxArgs),
    /// Stop a sandbox; its disk stays.
    Stop(SandboxArgs),
    /// Freeze a sandbox; its programs go on when it starts.
    Pause(SandboxArgs),
    /// Keep only the disk of a stopped sandbox.
    Archive(SandboxArgs),
    /// Make a sandbox with a copy of another one's files, and print its id.
    Fork {
        sandbox: String,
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
    /// Its name or id.
    pub sandbox: String,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    #[arg(long)]
    pub name: Option<String>,
    #[arg(long)]
    pub snapshot: Option<String>,
    /// The region.
    #[arg(long)]
    pub target: Option<String>,
    /// KEY=VALUE, repeatable.
    #[arg(long = "env", value_name = "KEY=VALUE")]
    pub env: Vec<String>,
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// VOLUME:/PATH, or VOLUME:/PATH:ro to read only; repeatable.
    #[arg(long = "volume", value_name = "VOLUME:PATH")]
    pub volumes: Vec<String>,
    /// VARIABLE=SECRET, repeatable.
    #[arg(long = "secret", value_name = "VARIABLE=SECRET")]
    pub secrets: Vec<String>,
    #[arg(long)]
    pub cpu: Option<u32>,
    /// GiB.
    #[arg(long)]
    pub memory: Option<u32>,
    /// GiB.
    #[arg(long)]
    pub disk: Option<u32>,
    /// Minutes without use until it stops; 0: never.
    #[arg(long, value_name = "MINUTES")]
    pub auto_stop: Option<u32>,
    /// Let anybody open its ports.
    #[arg(long)]
    pub public: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct TopArgs {
    /// Names or ids. Default: all that run.
    pub sandboxes: Vec<String>,
    /// The highest first, but names as in the alphabet.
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
    /// Make a snapshot of an image or a Dockerfile, and wait until sandboxes can be made of it.
    Create {
        name: String,
        /// For example python:3.12.
        #[arg(long, required_unless_present = "dockerfile")]
        image: Option<String>,
        #[command(flatten)]
        build: BuildArgs,
        #[command(flatten)]
        api: ApiArgs,
    },
    List(ShowArgs),
    /// All that is known of a snapshot, as JSON.
    Info {
        /// Its name or id.
        name: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// What its build has printed.
    Logs {
        /// Its name or id.
        name: String,
        /// To the end of the build.
        #[arg(short, long)]
        follow: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    Delete {
        name: String,
        #[command(flatten)]
        api: ApiArgs,
    },
}

// (Not a doc comment: clap would show it as a subcommand's help.)
#[derive(Debug, Args)]
pub struct BuildArgs {
    #[arg(long, value_name = "FILE", conflicts_with = "image")]
    pub dockerfile: Option<PathBuf>,
    /// The folder that COPY and ADD take files from, without what its .dockerignore names. Default: the Dockerfile's own, if it needs one.
    #[arg(long, value_name = "DIR", requires = "dockerfile")]
    pub context: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    Create {
        name: String,
        /// GiB. Default: 10.
        #[arg(long)]
        size: Option<u32>,
        #[command(flatten)]
        bucket: BucketArgs,
        #[command(flatten)]
        api: ApiArgs,
    },
    List(ShowArgs),
    /// All that is known of a volume, as JSON.
    Info {
        name: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Delete a volume and its files; a bucket keeps them.
    Delete {
        name: String,
        #[command(flatten)]
        api: ApiArgs,
    },
}

/// A bucket of an S3-compatible service instead of a folder of a node. Its secret key is read from standard input.
#[derive(Debug, clap::Args)]
pub struct BucketArgs {
    /// Mount this bucket. Its secret key is read from standard input.
    #[arg(long, requires = "access_key_id", conflicts_with = "size")]
    pub bucket: Option<String>,
    #[arg(long, requires = "bucket")]
    pub access_key_id: Option<String>,
    /// https://HOST[:PORT]. Default: Amazon's.
    #[arg(long, requires = "bucket")]
    pub endpoint: Option<String>,
    #[arg(long, requires = "bucket")]
    pub region: Option<String>,
    /// Only what is below it.
    #[arg(long, requires = "bucket")]
    pub prefix: Option<String>,
    #[arg(long, requires = "bucket")]
    pub read_only: bool,
}

#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Make a secret, or replace its value, which is read from standard input.
    Set {
        name: String,
        /// Who may get the value, e.g. api.example.org; repeatable. Default: any host, or those that it has.
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    List(ShowArgs),
    Delete {
        name: String,
        #[command(flatten)]
        api: ApiArgs,
    },
}
