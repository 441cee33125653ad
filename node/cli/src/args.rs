//! The arguments of every command. Their doc comments are the `--help` text.

use std::path::PathBuf;

use atoll_api::ids::RegionName;
#[cfg(feature = "node")]
use atoll_api::isolation::Isolation;
#[cfg(feature = "node")]
use atoll_common::config::{BASE_SNAPSHOT, EXTRA_SNAPSHOTS, SYSTEM_CONFIG};
#[cfg(feature = "node")]
use atoll_process::runner::RunnerArgs;
#[cfg(feature = "node")]
use clap::builder::PossibleValuesParser;
use clap::{Args, Parser, Subcommand};

use crate::commands::login::Profile;

#[cfg(feature = "node")]
mod backup;
mod checkpoint;
mod cluster_config;
mod cluster_domain;
mod diagnostics;
mod egress;
#[cfg(feature = "node")]
mod helm_agent;
mod help;
#[cfg(test)]
mod mentions;
mod names;
mod open;
mod organization;
#[cfg(test)]
mod reference;
mod request;
mod sandbox_changes;
mod service;
mod ssh_token;
mod user;
mod values;

#[cfg(feature = "node")]
pub use backup::{BackupBucketArgs, BackupScheduleCommand, RestoreClusterArgs, SetBackupScheduleArgs};
pub use checkpoint::{CheckpointCommand, DiffArgs, RestoreArgs};
pub use cluster_config::ClusterConfigCommand;
pub use cluster_domain::{ClusterDomainCommand, DomainStatusArgs, EnableDomainArgs};
pub use diagnostics::{CheckArgs, SupportBundleArgs};
pub use egress::{EgressArgs, EgressLogArgs, EgressPolicyArgs, RuleSetCommand};
#[cfg(feature = "node")]
pub use helm_agent::{HelmAgentArgs, HelmAgentTask};
pub use help::{command, parse};
pub use names::is_blank_line;
pub use open::OpenArgs;
pub use organization::{DomainCommand, KeyCommand, OrganizationCommand, UserCommand};
pub use request::RequestArgs;
pub use sandbox_changes::{ForkArgs, LabelArgs, ResizeArgs, SandboxSnapshotArgs};
pub use service::{ServiceArgs, ServiceCommand, SetServiceArgs};
pub use ssh_token::SshTokenCommand;
pub use user::{
    BucketArgs, CreateArgs, EnvArgs, ExecArgs, ProcessArgs, RunArgs, SandboxArgs, SandboxCommand,
    SandboxFilter, SandboxOptions, SandboxesArgs, SecretCommand, SnapshotCommand, StdioArgs, TopArgs,
    TopSort, VolumeCommand,
};
pub use values::{PortMapping, Size};

const CONNECTION_OPTIONS: &str = "Connection options";

#[derive(Debug, Parser)]
#[command(
    name = "atoll",
    version,
    about = "Run sandboxes for untrusted code on a cluster of your own machines"
)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create, use and delete sandboxes.
    #[command(subcommand)]
    Sandbox(SandboxCommand),
    /// Run a command in a temporary sandbox and exit with its status.
    Run(Box<RunArgs>),
    /// Save, compare and restore the states of a sandbox.
    #[command(subcommand)]
    Checkpoint(CheckpointCommand),
    /// Manage snapshots, the images that sandboxes start from.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Manage volumes, which are directories that sandboxes share.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Manage secrets that sandboxes can use but cannot read.
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Manage named sets of egress rules, which sandboxes include.
    #[command(subcommand)]
    RuleSet(RuleSetCommand),
    /// Import, build, list and remove images.
    #[cfg(feature = "node")]
    #[command(subcommand)]
    Image(ImageCommand),
    /// Manage services, which keep running in a sandbox.
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Manage custom domains for sandbox ports.
    #[command(subcommand)]
    Domain(DomainCommand),
    /// Manage API keys.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Manage organizations.
    #[command(subcommand, visible_alias = "org")]
    Organization(OrganizationCommand),
    /// Invite, create, list and remove users.
    #[command(subcommand)]
    User(UserCommand),
    /// Show the CPU, memory and disk usage of running sandboxes.
    Top(TopArgs),
    /// Save an API URL and key for later commands.
    Login {
        /// The address of any node. Without --api-key, the key is read from a prompt or stdin.
        url: Option<String>,
        /// Trust the cluster's CA if it has this fingerprint, which `atoll cluster login-command` prints.
        #[arg(long, value_name = "sha256:HEX", value_parser = crate::commands::login::parse_fingerprint)]
        ca_fingerprint: Option<atoll_certs::ca::CaFingerprint>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Print the shell variables that connect the Daytona and E2B SDKs to the cluster.
    Env(ApiArgs),
    /// Show the cluster, organization and API key in use.
    Whoami(ShowArgs),
    /// Show the cluster's status and warnings.
    Status(ShowArgs),
    /// Delete a saved login.
    Logout {
        /// The profile to delete.
        #[arg(long, env = "ATOLL_PROFILE", value_name = "NAME")]
        profile: Option<Profile>,
    },
    /// List saved logins.
    Profiles {
        /// The output format.
        #[arg(short, long, value_enum)]
        output: Option<Output>,
    },
    /// Print the manual's URL and open it in a browser.
    Docs(ApiArgs),
    /// Send an authenticated request to the REST API and print the response.
    Api(Box<RequestArgs>),
    /// Run an MCP server for AI agents on stdio.
    Mcp(ApiArgs),
    /// Run a temporary cluster on this machine.
    #[cfg(feature = "node")]
    Dev(DevArgs),
    /// Check this machine and suggest fixes.
    #[cfg(feature = "node")]
    Doctor(DoctorArgs),
    /// Collect versions, configuration and logs into an archive, without secrets.
    #[cfg(feature = "node")]
    SupportBundle(Box<SupportBundleArgs>),
    /// Create, inspect, back up and upgrade a cluster.
    #[cfg(feature = "node")]
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Start, join, drain and remove nodes.
    #[cfg(feature = "node")]
    #[command(subcommand)]
    Node(NodeCommand),
    /// List and remove regions.
    #[command(subcommand)]
    Region(RegionCommand),
    /// Run the privileged process that manages this machine's sandboxes.
    #[cfg(feature = "node")]
    Runner(RunnerArgs),
    /// Print a shell completion script.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Print the version.
    Version,
    /// Internal: the single-threaded process that spawns each sandbox's init.
    #[cfg(feature = "node")]
    #[command(name = atoll_process::runtimes::ZYGOTE, hide = true)]
    Zygote { state_dir: PathBuf },
    /// Internal: the process that makes a sandbox wait for the files of its image.
    #[cfg(feature = "node")]
    #[command(name = atoll_process::runtimes::IMAGE_GATE, hide = true)]
    ImageGate,
    /// Internal: the process that mounts a bucket in sandboxes.
    #[cfg(feature = "node")]
    #[command(name = atoll_process::runtimes::BUCKET_CLIENT, hide = true)]
    BucketClient {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Internal: manages a node's membership for the Helm chart.
    #[cfg(feature = "node")]
    #[command(hide = true)]
    HelmAgent(Box<HelmAgentArgs>),
    /// Internal: the process that writes a scheduled backup.
    #[cfg(feature = "node")]
    #[command(name = atoll_common::backup_job::BACKUP_JOB, hide = true)]
    BackupJob,
    /// Internal: holds the cgroup of `atoll-sandboxes.service`.
    #[cfg(feature = "node")]
    #[command(hide = true)]
    ControlGroup,
}

#[cfg(feature = "node")]
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List the cluster's nodes.
    List(ShowArgs),
    /// Run a node that `cluster init` or `node join` has set up.
    Start(StartArgs),
    /// Join a cluster with a token, then run the node.
    Join(Box<JoinArgs>),
    /// Build and install the included gVisor, after an installation from source. Requires gcc, patch, and Go or python3-venv.
    InstallGvisor {
        /// The directory to install in. Default: /usr/local/lib/atoll/gvisor, where nodes find it.
        dir: Option<PathBuf>,
        /// The directory that keeps the build for later installations.
        #[arg(long, value_name = "DIR", env = "ATOLL_CACHE_DIR", default_value = atoll_common::config::CACHE_DIR)]
        cache_dir: PathBuf,
    },
    /// Erase this machine's node and its sandboxes, so that the machine can join a cluster again.
    Reset {
        /// The configuration file.
        #[arg(long, value_name = "FILE", default_value = SYSTEM_CONFIG)]
        config: PathBuf,
        /// Confirm the deletion.
        #[arg(long)]
        yes: bool,
    },
    /// Make this machine's node and runner move or save their sandboxes when they are next stopped.
    PrepareShutdown {
        /// The configuration file.
        #[arg(long, value_name = "FILE", default_value = SYSTEM_CONFIG)]
        config: PathBuf,
    },
    /// Stop placing new sandboxes on a node.
    Cordon(NodeArgs),
    /// Resume placing new sandboxes on a node.
    Uncordon(NodeArgs),
    /// Cordon a node and move its running and paused sandboxes to other nodes.
    Drain {
        #[command(flatten)]
        node: NodeArgs,
        /// Exit with status 1 if an active sandbox, a volume or the memory of a gVisor sandbox cannot move.
        #[arg(long)]
        strict: bool,
    },
    /// Drain a node, replicate its data, and remove it permanently.
    Leave {
        #[command(flatten)]
        node: NodeArgs,
        /// Remove the node even if that loses processes, or data without another replica.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum RegionCommand {
    /// List regions with their node and sandbox counts.
    List(ShowArgs),
    /// Remove a region that has no nodes, along with its warm pools.
    Remove {
        /// The region's name.
        name: RegionName,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Debug, Args)]
pub struct NodeArgs {
    /// The node's name or ID, as shown by `atoll cluster status`.
    pub node: String,
    /// Show what would happen without changing anything.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[cfg(feature = "node")]
#[derive(Debug, Args)]
pub struct StartArgs {
    /// The configuration file.
    #[arg(long, value_name = "FILE", default_value = SYSTEM_CONFIG)]
    pub config: PathBuf,
    #[command(flatten)]
    pub life: LifecycleArgs,
}

// The lifetime of the node's process. (Not a doc comment: clap would show it as a subcommand's help.)
#[derive(Debug, Args)]
pub struct LifecycleArgs {
    /// Also run `atoll runner` as a child process. For testing; requires root.
    #[arg(long)]
    pub with_runner: bool,
    /// Exit when this parent process exits.
    #[arg(long, value_name = "PID", hide = true)]
    pub parent: Option<i32>,
}

#[cfg(feature = "node")]
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// The host, URL or mesh address of any node. Default: the addresses in the token.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub peer: Option<String>,
    /// A token from `atoll cluster token create`.
    #[arg(long, env = "ATOLL_JOIN_TOKEN", hide_env_values = true)]
    pub token: String,
    #[command(flatten)]
    pub setup: SetupArgs,
    /// Join the cluster and exit without running the node.
    #[arg(long, conflicts_with = "enable")]
    pub no_start: bool,
    #[command(flatten)]
    pub life: LifecycleArgs,
}

#[cfg(feature = "node")]
#[derive(Debug, Args)]
pub struct InitArgs {
    /// The default and minimum isolation level of sandboxes. Use shared-kernel only for trusted code. Default: gvisor, or vm
    /// with that runtime.
    #[arg(long, value_name = "LEVEL", value_parser = values::isolation_level())]
    pub isolation: Option<Isolation>,
    #[command(flatten)]
    pub setup: SetupArgs,
}

// The options that `cluster init` and `node join` share. (Not a doc comment: clap would show it as a subcommand's help.)
#[cfg(feature = "node")]
#[derive(Debug, Args)]
pub struct SetupArgs {
    /// Complete /etc/atoll/node.toml, then enable and start the systemd services. Requires root.
    #[arg(long, conflicts_with_all = ["data_dir", "node_user"])]
    pub enable: bool,
    /// The node's region. A new name creates a region. Default: the configured region, then the token's, or `local` in a new cluster.
    #[arg(long)]
    pub region: Option<RegionName>,
    /// The configuration file. Default: generate one from the other options.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub generate: GenerateConfigArgs,
    /// Do not print how to start the node.
    #[arg(long, hide = true)]
    pub no_hint: bool,
}

// The options from which a configuration is generated. (Not a doc comment: clap would show it as a subcommand's help.)
#[cfg(feature = "node")]
#[derive(Debug, Args)]
pub struct GenerateConfigArgs {
    /// The node's name. Default: the host name.
    #[arg(long)]
    pub name: Option<String>,
    /// The node's data directory.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/atoll")]
    pub data_dir: PathBuf,
    /// The IP address at which other machines reach the node. Default: detected when joining or with --enable, otherwise
    /// 127.0.0.1.
    #[arg(long)]
    pub address: Option<std::net::IpAddr>,
    /// The node's IP address for clients and other regions, behind one-to-one NAT. Its own region keeps using --address.
    #[arg(long, value_name = "IP")]
    pub public_address: Option<std::net::IpAddr>,
    /// The first of four consecutive ports: HTTP, HTTPS, SSH and mesh (UDP).
    #[arg(long, default_value_t = crate::host::addresses::DEFAULT_BASE_PORT)]
    pub base_port: u16,
    /// The image of the default snapshot.
    #[arg(long, default_value_t = atoll_common::config::default_image())]
    pub image: String,
    /// The domain of preview URLs. A joining node inherits the cluster's domain by default.
    #[arg(long)]
    pub preview_domain: Option<String>,
    /// The directory that holds the built-in snapshots.
    #[arg(long, value_name = "DIR", env = "ATOLL_CACHE_DIR", default_value = atoll_common::config::CACHE_DIR)]
    pub cache_dir: PathBuf,
    /// The sandbox runtime.
    #[arg(long, value_enum, default_value_t)]
    pub runtime: atoll_common::config::RuntimeKind,
    /// The user name or numeric UID that the node runs as.
    #[arg(long, value_name = "USER")]
    pub node_user: Option<atoll_common::account::Account>,
}

#[cfg(feature = "node")]
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Create a cluster and print its first API key.
    Init(InitArgs),
    /// Manage join tokens.
    #[command(subcommand)]
    Token(TokenCommand),
    /// List and revoke the credentials that control the cluster.
    #[command(subcommand)]
    Credential(CredentialCommand),
    /// Print the command that logs in to this cluster from another machine.
    #[command(name = "login-command")]
    Login(ApiArgs),
    /// Show nodes, Raft groups and under-replicated objects.
    Status(ShowArgs),
    /// Test every node with a sandbox, and check replication, clocks, certificates and links.
    Check(CheckArgs),
    /// Serve the API, previews and SSH under one domain that survives the loss of a node.
    #[command(subcommand)]
    Domain(ClusterDomainCommand),
    /// Manage the settings that all nodes share, such as SSO and timeouts.
    #[command(subcommand)]
    Config(ClusterConfigCommand),
    /// Permanently remove a failed node.
    RemoveNode {
        #[command(flatten)]
        node: NodeArgs,
        /// Remove the node even if it is up, or if that loses data without another replica.
        #[arg(long)]
        force: bool,
    },
    /// Rotate the cluster's keys. Remove any compromised node first.
    Rotate {
        /// The key to rotate.
        #[arg(value_enum)]
        key: Rotate,
        /// Show what would stop working without changing anything.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Show or set the default quota per organization and region (0 is unlimited).
    Quota {
        #[command(flatten)]
        quota: QuotaArgs,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Show or set the isolation level of new sandboxes and builds.
    Isolation {
        /// The new default and minimum. Existing sandboxes keep their level.
        #[arg(value_parser = values::isolation_level())]
        level: Option<Isolation>,
        /// Let the label atoll/isolation select weaker levels, down to this one.
        #[arg(long, value_name = "LEVEL", requires = "level", value_parser = values::isolation_level())]
        minimum: Option<Isolation>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Show which nodes are upgraded and whether a rollback is possible.
    UpgradeStatus(ShowArgs),
    /// Keep new features disabled during an upgrade, to allow a rollback.
    UpgradeHold(ApiArgs),
    /// Enable new features. Nodes cannot be downgraded afterwards.
    UpgradeFinish(ApiArgs),
    /// Save the cluster's state and disks to an encrypted file.
    Backup {
        /// The file to write.
        file: PathBuf,
        /// A file that contains the passphrase.
        #[arg(long, value_name = "FILE")]
        passphrase_file: PathBuf,
        /// Include disks, checkpoints and snapshot images. This is the default.
        #[arg(long)]
        disks: bool,
        /// Omit disks, checkpoints and snapshot images. A restore then has no sandboxes.
        #[arg(long, conflicts_with = "disks")]
        no_disks: bool,
        /// Show what the backup would contain without writing it.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Back up the cluster regularly to an S3 bucket or a directory.
    #[command(subcommand)]
    BackupSchedule(BackupScheduleCommand),
    /// Restore a cluster from a backup on a new machine.
    Restore(Box<RestoreClusterArgs>),
    /// Recover from permanent quorum loss, using this machine's stopped node.
    Recover {
        /// The configuration file.
        #[arg(long, value_name = "FILE", default_value = SYSTEM_CONFIG)]
        config: PathBuf,
        /// The name or ID of a permanently lost node. Repeatable.
        #[arg(long = "lost", value_name = "NODE", required = true)]
        lost: Vec<String>,
        /// Apply the recovery. Without this option, only show what would be lost.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Rotate {
    /// The secret that encrypts stored credentials.
    Secret,
    /// The cluster's CA and all node certificates.
    Ca,
    /// The SSH host key.
    SshHostKey,
    /// All three.
    All,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Print a new join token, and the command that joins a machine with it.
    Create {
        /// The token's lifetime in seconds.
        #[arg(long, default_value_t = 900)]
        ttl_s: u64,
        /// The number of nodes that can join with the token.
        #[arg(long, default_value_t = 1)]
        uses: u32,
        /// The default region of nodes that join with the token. Default: the region of the node that you call.
        #[arg(long)]
        region: Option<RegionName>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List the join tokens that can still admit a node.
    List(ShowArgs),
    /// Revoke join tokens. Nodes that have joined stay members.
    Revoke {
        /// The tokens or their IDs.
        #[arg(required = true, value_name = "TOKEN")]
        names: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum CredentialCommand {
    /// List all nodes, administrator keys, join tokens and stored secrets.
    List(ShowArgs),
    /// Revoke administrator keys of any organization, or join tokens.
    Revoke {
        /// The IDs that `atoll cluster credential list` shows.
        #[arg(required = true, value_name = "ID")]
        names: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}

// The API connection. (Not a doc comment: clap would show it as each subcommand's help.)
#[derive(Debug, Clone, Args)]
pub struct ApiArgs {
    /// The API URL of any node. Default: the saved login, your latest `atoll dev`, or http://127.0.0.1:9100/api.
    #[arg(long, env = "DAYTONA_API_URL", value_name = "URL", help_heading = CONNECTION_OPTIONS)]
    pub api_url: Option<String>,
    /// The API key.
    #[arg(long, env = "DAYTONA_API_KEY", value_name = "KEY", hide_env_values = true, help_heading = CONNECTION_OPTIONS)]
    pub api_key: Option<String>,
    /// A CA certificate to trust instead of the system's CAs.
    #[arg(long, env = "ATOLL_CA_CERT", value_name = "FILE", help_heading = CONNECTION_OPTIONS)]
    pub ca_cert: Option<PathBuf>,
    /// A profile saved by `atoll login`. It overrides the other environment variables.
    #[arg(long, env = "ATOLL_PROFILE", value_name = "NAME", help_heading = CONNECTION_OPTIONS)]
    pub profile: Option<Profile>,
}

// The options of commands that list or show resources. (Not a doc comment: clap would show it as each subcommand's help.)
#[derive(Debug, Clone, Args)]
pub struct ShowArgs {
    /// The output format. Terminals default to `table`; `json` and `yaml` include all fields.
    #[arg(short, long, value_enum)]
    pub output: Option<Output>,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    Table,
    Json,
    Yaml,
}

#[cfg(feature = "node")]
#[derive(Debug, Args)]
pub struct DevArgs {
    /// The number of nodes.
    #[arg(long, default_value_t = 1)]
    pub nodes: usize,
    /// Comma-separated regions, assigned to the nodes round-robin.
    #[arg(long, value_delimiter = ',', default_value = "local")]
    pub regions: Vec<RegionName>,
    /// The sandbox runtime. With embedded and docker, sandboxes share the host's kernel. Default: sandboxes run on gVisor, as in
    /// a new installed cluster.
    #[arg(long, value_enum)]
    pub runtime: Option<atoll_common::config::RuntimeKind>,
    /// The cluster's isolation level, for tests that need a weaker one than the nodes enforce.
    #[arg(long, hide = true, value_parser = values::isolation_level())]
    pub isolation: Option<Isolation>,
    /// The first node's HTTP port, followed by HTTPS, SSH and mesh. Each further node adds 10.
    #[arg(long, default_value_t = 9100)]
    pub base_port: u16,
    /// The data directory. Default: a directory in TMPDIR or /var/tmp that is deleted on exit.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// A JSON file to write when all nodes are ready.
    #[arg(long, value_name = "FILE")]
    pub ready_file: Option<PathBuf>,
    /// The image of the default snapshot.
    #[arg(long, default_value_t = atoll_common::config::default_image())]
    pub image: String,
    /// The directory that holds the built-in snapshots. A missing default snapshot is built there.
    #[arg(long, value_name = "DIR", env = "ATOLL_CACHE_DIR", default_value = atoll_common::config::CACHE_DIR)]
    pub cache_dir: PathBuf,
    /// The address that all nodes listen on.
    #[arg(long, default_value = "127.0.0.1")]
    pub address: std::net::IpAddr,
    /// Give each node its own layer directory, as on separate machines.
    #[arg(long)]
    pub separate_layers: bool,
    /// Give each node capacity for this many default sandboxes, regardless of the machine's size.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub sandboxes_max: Option<u32>,
}

/// Zero means unlimited. Omitted values stay unchanged.
#[derive(Debug, Args)]
pub struct QuotaArgs {
    /// The total CPUs of all sandboxes.
    #[arg(long, value_name = "COUNT")]
    pub cpu: Option<u32>,
    /// The total memory of all sandboxes.
    #[arg(long, value_name = "GIB")]
    pub memory: Option<u32>,
    /// The total disk space of all sandboxes and volumes.
    #[arg(long, value_name = "GIB")]
    pub disk: Option<u32>,
    /// The maximum CPUs of one sandbox.
    #[arg(long, value_name = "COUNT")]
    pub cpu_per_sandbox: Option<u32>,
    /// The maximum memory of one sandbox.
    #[arg(long, value_name = "GIB")]
    pub memory_per_sandbox: Option<u32>,
    /// The maximum disk space of one sandbox.
    #[arg(long, value_name = "GIB")]
    pub disk_per_sandbox: Option<u32>,
}

#[cfg(feature = "node")]
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// The configuration file to check.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The runtime to check, if there is no configuration file.
    #[arg(long, value_enum, default_value_t)]
    pub runtime: atoll_common::config::RuntimeKind,
    /// The image of the default snapshot.
    #[arg(long, default_value_t = atoll_common::config::default_image())]
    pub image: String,
    /// The directory that holds the built-in snapshots, if there is no configuration file.
    #[arg(long, value_name = "DIR", env = "ATOLL_CACHE_DIR", default_value = atoll_common::config::CACHE_DIR)]
    pub cache_dir: PathBuf,
}

#[cfg(feature = "node")]
#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// Import an image from a file, so that nodes do not need its registry.
    Import {
        /// An OCI layout (directory or tar) or the output of `docker save`. A tar is unpacked in TMPDIR.
        file: PathBuf,
        /// The image's name, such as docker.io/library/python:3.12. Default: the name in the file.
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Give an imported or pushed image another name, without copying it.
    Tag {
        /// The image's current name.
        source: String,
        /// The additional name, such as docker.io/library/python:3.
        target: String,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Build a built-in snapshot for new clusters. Requires root, debootstrap and npm.
    Make {
        /// The snapshot to build.
        #[arg(default_value = "base", value_parser = built_in_variants())]
        snapshot: String,
        /// Rebuild an image that is over a day old, with Debian's current security updates.
        #[arg(long)]
        update: bool,
        /// The output directory, from which nodes read the image.
        #[arg(long, value_name = "DIR", env = "ATOLL_CACHE_DIR", default_value = atoll_common::config::CACHE_DIR)]
        cache_dir: PathBuf,
    },
    /// List the organization's tagged images and their digests.
    List(ShowArgs),
    /// Remove an image's tag. Existing snapshots and sandboxes keep working.
    Remove {
        /// The image's name.
        name: String,
        #[command(flatten)]
        api: ApiArgs,
    },
}

/// Returns the names of the built-in snapshots, without their common prefix.
#[cfg(feature = "node")]
fn built_in_variants() -> PossibleValuesParser {
    let names = std::iter::once(BASE_SNAPSHOT).chain(EXTRA_SNAPSHOTS);
    PossibleValuesParser::new(names.filter_map(|name| name.strip_prefix("atoll-")))
}
