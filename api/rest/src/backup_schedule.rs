//! Scheduled backups, an Atoll extension.

use atoll_api::backups::{BackupOutcome, BackupSecrets, BackupSettings, Schedule};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SetBackupSchedule {
    pub settings: BackupSettings,
    pub secrets: BackupSecrets,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupSchedule {
    pub settings: BackupSettings,
    pub health: BackupHealth,
    pub last_attempt: Option<BackupAttempt>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupHealth {
    /// When the last complete backup started.
    pub last_success_at: Option<Timestamp>,
    /// Whether there was no complete backup for two intervals.
    pub overdue: bool,
    /// Whether the last attempt reported a problem.
    pub failing: bool,
    /// Whether a restore has paused the schedule. Setting the schedule resumes it.
    pub paused: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupAttempt {
    /// The name of the node that writes the backup.
    pub node: String,
    pub started_at: Timestamp,
    pub outcome: BackupOutcome,
    pub problem: Option<String>,
}

impl BackupSchedule {
    pub fn new(schedule: &Schedule, now_ms: u64) -> BackupSchedule {
        let last_attempt = schedule.last_attempt.clone().map(|attempt| BackupAttempt {
            node: attempt.node_name,
            started_at: Timestamp(attempt.started_at_ms),
            outcome: attempt.outcome,
            problem: attempt.problem,
        });
        let health = BackupHealth {
            last_success_at: schedule.last_success_ms.map(Timestamp),
            overdue: schedule.is_overdue(now_ms),
            failing: last_attempt.as_ref().is_some_and(|attempt| attempt.problem.is_some()),
            paused: schedule.is_paused,
        };
        BackupSchedule { settings: schedule.settings.clone(), health, last_attempt }
    }
}
