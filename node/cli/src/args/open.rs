//! The arguments of `atoll sandbox open`.

use clap::Args;

use super::ApiArgs;

#[derive(Debug, Args)]
pub struct OpenArgs {
    /// The sandbox's name or ID.
    pub sandbox: String,
    /// The port in the sandbox. Default: its only listening port.
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Forward a local port even if preview URLs work.
    #[arg(long)]
    pub forward: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}
