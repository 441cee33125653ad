//! The arguments of `atoll sandbox ssh-token`.

use clap::Subcommand;

use super::{ApiArgs, ShowArgs};

#[derive(Debug, Subcommand)]
pub enum SshTokenCommand {
    /// Create a token and print its ssh command. Other tokens stay valid.
    Create {
        /// The sandbox's name or ID.
        sandbox: String,
        /// The token's lifetime in minutes.
        #[arg(long, value_name = "MINUTES", default_value_t = 60)]
        ttl_minutes: u32,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List a sandbox's valid tokens, newest first.
    List {
        /// The sandbox's name or ID.
        sandbox: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Revoke tokens and close their sessions.
    Revoke {
        /// The sandbox's name or ID.
        sandbox: String,
        /// The tokens' IDs, as listed.
        #[arg(value_name = "ID", required_unless_present = "all")]
        ids: Vec<String>,
        /// Revoke all of the sandbox's tokens.
        #[arg(long, conflicts_with = "ids")]
        all: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
}
