//! The arguments of `atoll cluster config`.

use clap::Subcommand;

use super::{ApiArgs, ShowArgs};

#[derive(Debug, Subcommand)]
pub enum ClusterConfigCommand {
    /// List the settings, or print the value of one.
    Get {
        /// A setting such as login.issuer, or a table such as login.
        #[arg(value_name = "KEY")]
        setting: Option<String>,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Store settings for all nodes, in one atomic change.
    Set {
        /// A setting and its value. For a secret, give only the key, and enter the value at the prompt or on stdin.
        #[arg(value_name = "KEY=VALUE", required = true)]
        settings: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Remove stored settings, so that each node's own configuration applies again.
    Unset {
        /// A setting or a table.
        #[arg(value_name = "KEY", required = true)]
        settings: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}
