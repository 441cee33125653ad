//! The arguments of the commands that change or copy a sandbox.

use clap::{ArgGroup, Args};

use super::{ApiArgs, Size};

#[derive(Debug, Args)]
pub struct ForkArgs {
    /// The sandbox's name or ID.
    pub sandbox: String,
    /// The new sandbox's name. With --count, the forks are named NAME-1, NAME-2 and so on.
    #[arg(long)]
    pub name: Option<String>,
    /// Create this many forks from one capture, up to 100, and print one ID per line.
    #[arg(long)]
    pub count: Option<u32>,
    /// Set a label in addition to the parent's. Repeatable.
    #[arg(long = "label", value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Also copy running processes, which requires gVisor.
    #[arg(long)]
    pub memory: bool,
    /// Create one fork in this region, with the parent's files only.
    #[arg(long, conflicts_with_all = ["count", "labels", "memory"])]
    pub region: Option<String>,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("size").args(["cpu", "memory", "disk"]).required(true).multiple(true))]
pub struct ResizeArgs {
    /// The sandbox's name or ID.
    pub sandbox: String,
    /// The number of CPUs. Lowering it requires a stopped sandbox.
    #[arg(long)]
    pub cpu: Option<u32>,
    /// Memory, such as 2 or 2G, rounded up to whole GiB. Lowering it requires a stopped sandbox.
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<Size>,
    /// Disk space, such as 10 or 10G, rounded up to whole GiB. A disk can only grow, and only while stopped.
    #[arg(long, value_name = "SIZE")]
    pub disk: Option<Size>,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct LabelArgs {
    /// The sandbox's name or ID.
    pub sandbox: String,
    /// The labels to set. Other labels are kept.
    #[arg(value_name = "KEY=VALUE")]
    pub labels: Vec<String>,
    /// Remove a label. Repeatable.
    #[arg(long, value_name = "KEY")]
    pub remove: Vec<String>,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct SandboxSnapshotArgs {
    /// The sandbox's name or ID.
    pub sandbox: String,
    /// The snapshot's name.
    pub name: String,
    #[command(flatten)]
    pub api: ApiArgs,
}
