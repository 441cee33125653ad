//! The arguments of the commands that change or copy a sandbox.

use clap::Args;

use super::ApiArgs;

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
    #[command(flatten)]
    pub api: ApiArgs,
}
