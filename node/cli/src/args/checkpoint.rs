//! The arguments of the checkpoint commands.

use clap::{Args, Subcommand};

use super::{ApiArgs, ShowArgs};

#[derive(Debug, Subcommand)]
pub enum CheckpointCommand {
    /// Save a sandbox's files, and on gVisor its memory, and print the checkpoint's ID.
    Create {
        /// The sandbox's name or ID.
        sandbox: String,
        /// The checkpoint's name.
        name: Option<String>,
        /// Save only the files.
        #[arg(long)]
        no_memory: bool,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List a sandbox's checkpoints, oldest first.
    List {
        /// The sandbox's name or ID.
        sandbox: String,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Roll a sandbox back to a checkpoint. On a terminal, offers to save the current state first.
    Restore(RestoreArgs),
    /// Show the files that changed since a checkpoint, or between two checkpoints.
    Diff(DiffArgs),
    /// Delete checkpoints.
    Delete {
        /// The sandbox's name or ID.
        sandbox: String,
        /// The checkpoints' names or IDs.
        #[arg(required = true, value_name = "CHECKPOINT")]
        checkpoints: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The sandbox's name or ID.
    pub sandbox: String,
    /// The checkpoint's name or ID.
    pub checkpoint: String,
    /// Restore only the files, and restart the sandbox's processes.
    #[arg(long)]
    pub no_memory: bool,
    /// Resume the checkpoint's processes or fail, even if the sandbox can write to a volume.
    #[arg(long, conflicts_with = "no_memory")]
    pub memory: bool,
    /// Save the current state as a checkpoint first, and print that checkpoint's name.
    #[arg(long, conflicts_with = "no_save")]
    pub save: bool,
    /// Discard the current state without asking. This is the default outside a terminal.
    #[arg(long)]
    pub no_save: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct DiffArgs {
    /// The sandbox's name or ID.
    pub sandbox: String,
    /// The checkpoint with the new files. Default: the live disk.
    pub checkpoint: Option<String>,
    /// The checkpoint with the old files. Default: the one before CHECKPOINT, or for the live disk the last one
    /// that you created or restored.
    #[arg(long, value_name = "CHECKPOINT")]
    pub from: Option<String>,
    /// List only changes at or below this absolute path.
    #[arg(long)]
    pub path: Option<String>,
    /// Show the changed lines of text files, as a unified diff.
    #[arg(short, long)]
    pub patch: bool,
    #[command(flatten)]
    pub show: ShowArgs,
}
