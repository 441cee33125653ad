//! The messages between a node and the child process that writes a scheduled backup.

use atoll_api::backups::{BackupOutcome, BackupSecrets, BackupSettings};
use serde::{Deserialize, Serialize};

use crate::local_access::LocalAccess;

/// The hidden subcommand that reads a [`BackupJob`] from stdin and prints a [`BackupReport`], both as JSON. It runs in
/// the node's data directory.
pub const BACKUP_JOB: &str = "backup-job";
/// The limit for a problem's description, which is stored in the Raft log.
const PROBLEM_CHARS_MAX: usize = 2000;

#[derive(Serialize, Deserialize)]
pub struct BackupJob {
    pub parent: i32,
    pub access: LocalAccess,
    pub settings: BackupSettings,
    pub secrets: BackupSecrets,
    /// The file's name if the backup is complete.
    pub name: String,
}

#[derive(Serialize, Deserialize)]
pub struct BackupReport {
    pub outcome: BackupOutcome,
    pub problem: Option<String>,
}

impl BackupReport {
    pub fn new(outcome: BackupOutcome, problem: Option<anyhow::Error>) -> BackupReport {
        let problem = problem.map(|error| format!("{error:#}").chars().take(PROBLEM_CHARS_MAX).collect());
        BackupReport { outcome, problem }
    }

    pub fn failed(error: anyhow::Error) -> BackupReport {
        BackupReport::new(BackupOutcome::Failed, Some(error))
    }
}
