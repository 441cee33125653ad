//! The backup schedule and the result of its last attempt.

use atoll_api::backups::{Attempt, BackupOutcome, BackupSettings, Schedule};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{ApplyResult, ClusterRejection, ClusterState};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupScheduleRecord {
    /// Changes with every command, so that a node cannot report on a replaced schedule or attempt.
    pub revision: Uuid,
    pub schedule: Schedule,
    pub sealed_secrets: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupCommand {
    /// Creates or replaces the schedule. Rejected unless the cluster secret has been rotated `rotations` times.
    Set {
        revision: Uuid,
        settings: BackupSettings,
        sealed_secrets: Vec<u8>,
        rotations: usize,
        now_ms: u64,
    },
    Remove,
    /// Records the start or the result of an attempt. Rejected unless the current revision is `before`.
    Report {
        before: Uuid,
        revision: Uuid,
        attempt: Attempt,
    },
}

impl ClusterState {
    pub fn backup_revision(&self) -> Option<Uuid> {
        self.backups.as_ref().map(|record| record.revision)
    }

    pub(super) fn apply_to_backups(&mut self, command: BackupCommand) -> ApplyResult {
        match command {
            BackupCommand::Set { revision, .. } | BackupCommand::Report { revision, .. }
                if self.backup_revision() == Some(revision) => {}
            BackupCommand::Set { revision, settings, sealed_secrets, rotations, now_ms } => {
                if rotations != self.new_secrets.len() {
                    return Err(ClusterRejection::StaleSetting);
                }
                let previous = self.backups.take().map(|record| record.schedule);
                let (created_at_ms, last_success_ms) = previous
                    .map_or((now_ms, None), |previous| (previous.created_at_ms, previous.last_success_ms));
                let schedule = Schedule {
                    settings,
                    created_at_ms,
                    is_paused: false,
                    last_attempt: None,
                    last_success_ms,
                };
                self.backups = Some(BackupScheduleRecord { revision, schedule, sealed_secrets });
            }
            BackupCommand::Remove => self.backups = None,
            BackupCommand::Report { before, revision, attempt } => {
                let record = self.backups.as_mut().filter(|record| record.revision == before);
                let record = record.ok_or(ClusterRejection::StaleSetting)?;
                if attempt.outcome == BackupOutcome::Complete {
                    record.schedule.last_success_ms = Some(attempt.started_at_ms);
                }
                record.revision = revision;
                record.schedule.last_attempt = Some(attempt);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(rotations: usize) -> BackupCommand {
        let (revision, settings) = (Uuid::from_u128(1), BackupSettings::default());
        BackupCommand::Set { revision, settings, sealed_secrets: vec![7], rotations, now_ms: 0 }
    }

    fn report(before: u128, revision: u128, outcome: BackupOutcome) -> BackupCommand {
        let at_ms = revision as u64;
        let attempt = Attempt {
            node_name: "n1".into(),
            started_at_ms: at_ms,
            updated_at_ms: at_ms,
            outcome,
            problem: None,
        };
        BackupCommand::Report {
            before: Uuid::from_u128(before),
            revision: Uuid::from_u128(revision),
            attempt,
        }
    }

    #[test]
    fn only_the_current_complete_attempt_counts_as_a_success() {
        let mut state = ClusterState::default();
        for (command, is_applied) in [
            (set(1), false),
            (set(0), true),
            (report(1, 2, BackupOutcome::Started), true),
            (report(1, 3, BackupOutcome::Started), false),
            (report(2, 4, BackupOutcome::Complete), true),
            (report(4, 5, BackupOutcome::Incomplete), true),
            (report(4, 6, BackupOutcome::Complete), false),
        ] {
            for _ in 0..2 {
                assert_eq!(state.apply_to_backups(command.clone()).is_ok(), is_applied, "{command:?}");
            }
        }

        assert_eq!(state.backups.unwrap().schedule.last_success_ms, Some(4));
    }
}
