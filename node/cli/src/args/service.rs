//! The arguments of `atoll service`.

use clap::{Args, Subcommand};

use super::{ApiArgs, ShowArgs};

#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Declare or replace a service, and wait until it is ready.
    Set(Box<SetServiceArgs>),
    /// List a sandbox's services.
    List {
        /// The sandbox's ID or name.
        sandbox: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Print a service's recent output.
    Logs {
        #[command(flatten)]
        service: ServiceArgs,
        /// Keep printing new output.
        #[arg(short, long)]
        follow: bool,
        /// Start each line with its time in UTC.
        #[arg(short, long)]
        timestamps: bool,
    },
    /// Restart a service, and wait until it is ready. Rereads its file, if it has one.
    Restart {
        #[command(flatten)]
        service: ServiceArgs,
        /// Seconds to wait for readiness. 0 returns immediately.
        #[arg(long, value_name = "SECONDS", default_value_t = 60)]
        wait: u32,
    },
    /// Stop a service and remove its declaration.
    Delete(ServiceArgs),
}

#[derive(Debug, Args)]
pub struct ServiceArgs {
    /// The sandbox's ID or name.
    pub sandbox: String,
    /// The service's name.
    pub name: String,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct SetServiceArgs {
    /// The TCP port that the service listens on. Preview requests wait for it.
    #[arg(long)]
    pub port: Option<u16>,
    /// The working directory.
    #[arg(long, value_name = "DIR")]
    pub cwd: Option<String>,
    /// Set an environment variable. Repeatable.
    #[arg(short, long, value_name = "KEY=VALUE")]
    pub env: Vec<String>,
    /// The account to run as, instead of the sandbox's user.
    #[arg(long)]
    pub user: Option<String>,
    /// A shell command that exits with 0 once the service is ready.
    #[arg(long, value_name = "COMMAND")]
    pub ready_command: Option<String>,
    /// When to restart the command after it exits.
    #[arg(long, value_name = "POLICY", default_value = "always", value_parser = ["always", "on-failure", "never"])]
    pub restart: String,
    /// Seconds to wait for readiness. 0 returns immediately.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    pub wait: u32,
    #[command(flatten)]
    pub service: ServiceArgs,
    /// A program with its arguments, or one shell command line.
    #[arg(required = true, help_heading = None)]
    pub command: Vec<String>,
}
