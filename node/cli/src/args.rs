//! The arguments of every command. Their doc comments are the `--help` text.

use std::net::SocketAddr;
use std::path::PathBuf;

use atoll_api::ids::RegionName;
use atoll_process::runner::RunnerArgs;
use clap::{Args, Parser, Subcommand};

use crate::commands::login::Profile;

mod organization;
mod user;

pub use organization::{DomainCommand, KeyCommand, OrganizationCommand, UserCommand};
pub use user::{
    BucketArgs, CreateArgs, SandboxArgs, SandboxCommand, SecretCommand, SnapshotCommand, TopArgs, TopSort,
    VolumeCommand,
};

#[derive(Debug, Parser)]
#[command(
    name = "atoll",
    version,
    about = "Sandboxes for code that can't be trusted, on a mesh of equal nodes"
)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create, list, use and delete sandboxes.
    #[command(subcommand)]
    Sandbox(SandboxCommand),
    /// What sandboxes are made of.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Folders that outlive sandboxes and that many can mount.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Values that sandboxes use without seeing them.
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Bring images into the cluster from files, list and remove them.
    #[command(subcommand)]
    Image(ImageCommand),
    /// Names of your own for ports of sandboxes.
    #[command(subcommand)]
    Domain(DomainCommand),
    /// API keys of the organization.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Organizations: each has sandboxes, keys, images and everything else of its own, and sees nothing of another's.
    #[command(subcommand)]
    Organization(OrganizationCommand),
    /// People, in a cluster without a provider of logins.
    #[command(subcommand)]
    User(UserCommand),
    /// What running sandboxes use of their CPUs, memory and disk: live on a terminal, else once.
    Top(TopArgs),
    /// Keep the address and key for commands that name none. With `--profile NAME`, beside those of other clusters.
    Login(ApiArgs),
    /// Forget them.
    Logout {
        /// Those of this name.
        #[arg(long, env = "ATOLL_PROFILE", value_name = "NAME")]
        profile: Option<Profile>,
    },
    /// List what `atoll login` has kept, without the keys.
    Profiles {
        #[arg(short, long, value_enum)]
        output: Option<Output>,
    },
    /// Print the address of the manual, which every node serves, and open it where there is a browser.
    Docs(ApiArgs),
    /// Give an agent tools for sandboxes, by the Model Context Protocol: for the settings of programs such as Claude Code or Cursor, which start this.
    Mcp(ApiArgs),
    /// Start a throwaway cluster on this machine and keep it running until it is told to stop.
    Dev(DevArgs),
    /// Check this machine: what is missing, and what to do about it.
    Doctor(DoctorArgs),
    /// Found a cluster, invite nodes, look at it.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Run this machine's node, or join it to a cluster.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Own this machine's sandboxes, as root, on behalf of its node.
    Runner(RunnerArgs),
    /// Print what lets a shell complete these commands.
    Completion { shell: clap_complete::Shell },
    /// The runner starts this by itself: a process with one thread that makes sandboxes' first processes.
    #[command(name = atoll_process::runtimes::ZYGOTE, hide = true)]
    Zygote { state_dir: PathBuf },
    /// The runner starts this by itself: what mounts a bucket in sandboxes.
    #[command(name = atoll_process::runtimes::BUCKET_CLIENT, hide = true)]
    BucketClient {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<String>,
    },
    /// `atoll-sandboxes.service` starts this: its control group becomes the place of this machine's sandboxes.
    #[command(hide = true)]
    ControlGroup {
        /// A group that sandboxes of earlier releases run below: they are moved.
        #[arg(long, value_name = "GROUP", default_value = "/system.slice/atoll-runner.service")]
        earlier: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Run the node that `cluster init` or `node join` made.
    Start(StartArgs),
    /// Join a cluster with a token, then run the node.
    Join(Box<JoinArgs>),
    /// Let a node take no new sandboxes, before work on its machine. Those that it has stay.
    Cordon(NodeArgs),
    /// Let a node take new sandboxes again.
    Uncordon(NodeArgs),
    /// Cordon a node and move its running sandboxes to others, one after the other, with their files.
    Drain(NodeArgs),
    /// Take a node out of the cluster for good: drain it, wait until others have copies of all its disks, and remove it.
    Leave {
        #[command(flatten)]
        node: NodeArgs,
        /// Also if some sandboxes have no copy elsewhere: those are lost.
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub struct NodeArgs {
    /// Its name or id, as `atoll cluster status` shows it.
    pub node: String,
    /// Only say what would happen.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct StartArgs {
    #[arg(long, value_name = "FILE", default_value = "/etc/atoll/node.toml")]
    pub config: PathBuf,
    #[command(flatten)]
    pub life: LifeArgs,
}

// How a node's process is tied to others. (Not a doc comment: clap would show it as a subcommand's help.)
#[derive(Debug, Args)]
pub struct LifeArgs {
    /// Start this node's `atoll runner` too, which ends with the node; for tries, as root.
    #[arg(long)]
    pub with_runner: bool,
    /// End when this process, which must be the parent, has ended.
    #[arg(long, value_name = "PID", hide = true)]
    pub parent: Option<i32>,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Mesh address of any node of the cluster.
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: String,
    /// From `atoll cluster token create` on any node.
    #[arg(long, env = "ATOLL_JOIN_TOKEN", hide_env_values = true)]
    pub token: String,
    /// The region this node is to serve; created when it is new.
    #[arg(long)]
    pub region: RegionName,
    /// Full configuration; without it, the options below make one.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    #[command(flatten)]
    pub make: MakeConfigArgs,
    /// Join, write identity and configuration, and don't run.
    #[arg(long)]
    pub no_start: bool,
    #[command(flatten)]
    pub life: LifeArgs,
}

// A configuration from a few options, for a first try. (Not a doc comment: clap would show it as a subcommand's help.)
#[derive(Debug, Args)]
pub struct MakeConfigArgs {
    /// Default: this machine's host name.
    #[arg(long)]
    pub name: Option<String>,
    #[arg(long, value_name = "DIR", default_value = "/var/lib/atoll")]
    pub data_dir: PathBuf,
    /// Address to listen on and to be reached at.
    #[arg(long, default_value = "127.0.0.1")]
    pub address: std::net::IpAddr,
    /// Ports are this (http), +1 (https), +2 (ssh), +3 (mesh, UDP).
    #[arg(long, default_value_t = 9100)]
    pub base_port: u16,
    #[arg(long, default_value_t = atoll_common::config::default_image())]
    pub image: String,
    #[arg(long, default_value_t = atoll_common::config::default_preview_domain())]
    pub preview_domain: String,
    /// Where `atoll image make` has left the base snapshot.
    #[arg(long, value_name = "DIR", env = "ATOLL_CACHE_DIR", default_value = atoll_common::config::CACHE_DIR)]
    pub cache_dir: PathBuf,
    /// What runs the sandboxes.
    #[arg(long, value_enum, default_value_t)]
    pub runtime: atoll_common::config::RuntimeKind,
    /// The user that the node is to run as: a name, or a number that needs no entry anywhere.
    #[arg(long, value_name = "USER")]
    pub node_user: Option<atoll_common::account::Account>,
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Make a new cluster: its CA, its first node's identity, its first API key. Prints the key once.
    Init {
        #[arg(long)]
        region: RegionName,
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        #[command(flatten)]
        make: MakeConfigArgs,
    },
    /// Invite nodes.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Nodes, and each group's leader, term, voters and learners.
    Status(ShowArgs),
    /// Remove a node for good: its certificate is not accepted any more. For nodes that will not come back.
    RemoveNode {
        #[command(flatten)]
        node: NodeArgs,
        /// Also if it is up, or has sandboxes: those without a copy on another node are lost.
        #[arg(long)]
        force: bool,
    },
    /// Replace what the nodes know each other by, while they run. After a machine was stolen, remove its node first.
    Rotate {
        #[arg(value_enum)]
        what: Rotate,
        /// Only say what would stop working.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Show or set what organizations may use in each region where they have no quota of their own, such as those of people who log in for the first time.
    Quota {
        #[command(flatten)]
        quota: QuotaArgs,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Show which nodes have been upgraded, and whether the cluster can still go back.
    UpgradeStatus(ShowArgs),
    /// Before an upgrade: let nodes go back to the release that they have now, until `upgrade-finish`. New features wait.
    UpgradeHold(ApiArgs),
    /// Use all that the nodes know. They cannot go back afterwards.
    UpgradeFinish(ApiArgs),
    /// Save what the cluster knows into a file that is sealed with a passphrase.
    Backup {
        file: PathBuf,
        /// Holds the passphrase.
        #[arg(long, value_name = "FILE")]
        passphrase_file: PathBuf,
        /// Also the disks of sandboxes, as of their last checkpoints, and the images of snapshots that were made here. Without them, a restore
        /// has no sandboxes.
        #[arg(long)]
        disks: bool,
        /// Only say what it would hold.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Begin a cluster anew from a backup, on a machine that has no node.
    Restore {
        file: PathBuf,
        /// Holds the passphrase.
        #[arg(long, value_name = "FILE")]
        passphrase_file: PathBuf,
        /// The region to restore on this machine.
        #[arg(long)]
        region: RegionName,
        /// Restore a further region: the mesh address of a node that was restored from the same backup.
        #[arg(long, value_name = "HOST:PORT", requires = "token")]
        peer: Option<String>,
        /// A join token of the restored cluster, from `atoll cluster token create`.
        #[arg(long, requires = "peer")]
        token: Option<String>,
        /// Only read the whole backup, and say what would come back.
        #[arg(long)]
        dry_run: bool,
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        #[command(flatten)]
        make: MakeConfigArgs,
    },
    /// Go on when most nodes are lost for good, from what this machine's node has. The node must be stopped.
    Recover {
        #[arg(long, value_name = "FILE", default_value = "/etc/atoll/node.toml")]
        config: PathBuf,
        /// Name or id of a node that will never come back; repeatable.
        #[arg(long = "lost", value_name = "NODE", required = true)]
        lost: Vec<String>,
        /// Do it. Without this, the command only says what would be lost.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Rotate {
    /// What everything that the cluster keeps secret is sealed with.
    Secret,
    /// The cluster's certificate authority, and with it the certificates of all nodes.
    Ca,
    /// The key by which SSH clients know the cluster.
    SshHostKey,
    /// All of them.
    All,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Make a join token. It pins the cluster's CA and is shown once.
    Create {
        /// Seconds until it expires.
        #[arg(long, default_value_t = 900)]
        ttl_s: u64,
        /// How many nodes may join with it.
        #[arg(long, default_value_t = 1)]
        uses: u32,
        #[command(flatten)]
        api: ApiArgs,
    },
}

// Which node to ask, and as whom. (Not a doc comment: clap would show it as each subcommand's help.)
#[derive(Debug, Clone, Args)]
pub struct ApiArgs {
    /// Any node's API; also from DAYTONA_API_URL. Default: as `atoll login` was told, or this user's newest `atoll dev`, or http://127.0.0.1:9100/api.
    #[arg(long, env = "DAYTONA_API_URL")]
    pub api_url: Option<String>,
    /// Also from DAYTONA_API_KEY.
    #[arg(long, env = "DAYTONA_API_KEY", hide_env_values = true)]
    pub api_key: Option<String>,
    /// A CA to trust for https, beside nothing else.
    #[arg(long, env = "ATOLL_CA_CERT", value_name = "FILE")]
    pub ca_cert: Option<PathBuf>,
    /// A cluster that `atoll login --profile NAME` has kept. It comes before the other variables named here.
    #[arg(long, env = "ATOLL_PROFILE", value_name = "NAME")]
    pub profile: Option<Profile>,
}

// For whatever lists or shows. (Not a doc comment: clap would show it as each subcommand's help.)
#[derive(Debug, Clone, Args)]
pub struct ShowArgs {
    /// `table` has headings; `json` and `yaml` have all that is known. Without it, what scripts are used to.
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

#[derive(Debug, Args)]
pub struct DevArgs {
    #[arg(long, default_value_t = 1)]
    pub nodes: usize,
    /// Nodes are dealt to these in turn.
    #[arg(long, value_delimiter = ',', default_value = "local")]
    pub regions: Vec<RegionName>,
    /// What runs the sandboxes.
    #[arg(long, value_enum, default_value_t)]
    pub runtime: atoll_common::config::RuntimeKind,
    /// Node i takes base + 10 × i: http, +1 https, +2 ssh, +3 mesh.
    #[arg(long, default_value_t = 9100)]
    pub base_port: u16,
    /// Default: a temporary folder that goes with the cluster.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Written when every node serves.
    #[arg(long, value_name = "FILE")]
    pub ready_file: Option<PathBuf>,
    #[arg(long, default_value_t = atoll_common::config::default_image())]
    pub image: String,
    /// Where the base snapshot is. It is made there if it is missing.
    #[arg(long, value_name = "DIR", env = "ATOLL_CACHE_DIR", default_value = atoll_common::config::CACHE_DIR)]
    pub cache_dir: PathBuf,
    /// Address all nodes listen on.
    #[arg(long, default_value = "127.0.0.1")]
    pub address: std::net::IpAddr,
    /// Each node promises what so many sandboxes of the default snapshot need, whatever this machine has: for many that
    /// are idle. Default: as any node, by the machine's CPUs, memory and disk.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub sandboxes_max: Option<u32>,
}

/// 0 is no limit. What is left out stays as it is.
#[derive(Debug, Args)]
pub struct QuotaArgs {
    /// Of all sandboxes together.
    #[arg(long, value_name = "COUNT")]
    pub cpu: Option<u32>,
    #[arg(long, value_name = "GIB")]
    pub memory: Option<u32>,
    #[arg(long, value_name = "GIB")]
    pub disk: Option<u32>,
    /// Of one sandbox.
    #[arg(long, value_name = "COUNT")]
    pub cpu_per_sandbox: Option<u32>,
    #[arg(long, value_name = "GIB")]
    pub memory_per_sandbox: Option<u32>,
    #[arg(long, value_name = "GIB")]
    pub disk_per_sandbox: Option<u32>,
}

#[derive(Debug, Args)]
pub struct DoctorArgs {
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Without a configuration: which runtime to check for.
    #[arg(long, value_enum, default_value_t)]
    pub runtime: atoll_common::config::RuntimeKind,
    #[arg(long, default_value_t = atoll_common::config::default_image())]
    pub image: String,
    /// Without a configuration: where `atoll image make` has left the base snapshot.
    #[arg(long, value_name = "DIR", env = "ATOLL_CACHE_DIR", default_value = atoll_common::config::CACHE_DIR)]
    pub cache_dir: PathBuf,
}

#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// Take in an image for every node: an OCI layout (a folder or a tar) or what `docker save` has written. A create then finds it
    /// by its name, and asks no registry. Needs as much room in TMPDIR as the file has.
    Import {
        file: PathBuf,
        /// What it is to be called, e.g. docker.io/library/python:3.12. Default: what the file says.
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Make the image of a snapshot that comes with Atoll, on this machine, from Debian's packages. Takes some minutes, as root, with
    /// debootstrap and npm. A cluster that is founded afterwards has the snapshot.
    Make {
        #[arg(default_value = "base", value_parser = ["base", "desktop", "docker"])]
        which: String,
        /// Where nodes look for it.
        #[arg(long, value_name = "DIR", env = "ATOLL_CACHE_DIR", default_value = atoll_common::config::CACHE_DIR)]
        cache_dir: PathBuf,
    },
    /// The organization's images that have a tag, with their digests.
    List(ShowArgs),
    /// Forget an image's name. What was made of it stays.
    Remove {
        name: String,
        #[command(flatten)]
        api: ApiArgs,
    },
}

impl MakeConfigArgs {
    pub fn socket(&self, offset: u16) -> SocketAddr {
        SocketAddr::new(self.address, self.base_port.saturating_add(offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Also those that no test can run as they stand, because they need another machine or end the cluster.
    #[test]
    fn every_command_of_the_manual_is_understood() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let pages = std::fs::read_dir(root.join("docs")).unwrap().map(|file| file.unwrap().path());
        let mut understood = 0;
        for page in
            pages.chain([root.join("README.md")]).filter(|page| page.extension() == Some("md".as_ref()))
        {
            let text = std::fs::read_to_string(&page).unwrap().replace("$(date +%F)", "DATE");
            let code = text.split("```").skip(1).step_by(2);
            for line in code.flat_map(str::lines).filter(|line| line.starts_with("atoll ")) {
                let words = shlex::split(line).unwrap_or_else(|| panic!("{line}"));
                let own = words.iter().take_while(|word| !word.starts_with(['|', '>', '<', '&']));
                if let Err(error) = Cli::try_parse_from(own) {
                    panic!("{}: {line}\n{error}", page.display());
                }
                understood += 1;
            }
        }
        assert!(understood > 30, "{understood}");
    }
}
