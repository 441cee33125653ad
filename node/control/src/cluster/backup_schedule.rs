//! Reads and changes the backup schedule.

use atoll_api::backups::SEAL_PURPOSE;
use atoll_api_rest::{BackupSchedule, ClusterWarning, SetBackupSchedule, Severity};
use atoll_common::clock::now_ms;
use atoll_common::config::BucketConfig;
use atoll_consensus::state::cluster::{BackupCommand, ClusterCommand};
use atoll_ops::OpError;

use super::ClusterHandler;
use super::backup_directory::DirectoryFault;

impl ClusterHandler {
    pub(super) fn backup_schedule(&self) -> Option<BackupSchedule> {
        self.cluster.read(|state| Some(BackupSchedule::new(&state.backups.as_ref()?.schedule, now_ms())))
    }

    pub(super) fn missing_schedule_warning(&self) -> Option<ClusterWarning> {
        let is_missing = self.cluster.read(|state| state.backups.is_none());
        (is_missing && !self.settings.current().config.backups_optional).then(|| ClusterWarning {
            severity: Severity::Warning,
            title: "No backups are scheduled".to_owned(),
            advice: "Run `atoll cluster backup-schedule set`, or dismiss this warning with `atoll cluster config set \
                     backups_optional=true`."
                .to_owned(),
            page: "backup".to_owned(),
        })
    }

    pub(super) fn require_backup_schedule(&self) -> Result<BackupSchedule, OpError> {
        let message = "no backups are scheduled; run `atoll cluster backup-schedule set`";
        self.backup_schedule().ok_or_else(|| OpError::NotFound(message.into()))
    }

    pub(super) async fn schedule_backups(
        &self,
        request: Option<Box<SetBackupSchedule>>,
    ) -> Result<(), OpError> {
        let command = match request {
            Some(request) => {
                let destination = request.settings.destination.clone();
                let command = self.seal_schedule(*request)?;
                if destination.bucket().is_none()
                    && let Err(DirectoryFault::Unusable(message) | DirectoryFault::PartlyShared(message)) =
                        self.check_backup_directory(&destination.url).await
                {
                    return Err(OpError::BadRequest(message));
                }
                command
            }
            None => BackupCommand::Remove,
        };
        self.propose(ClusterCommand::Backup(Box::new(command))).await
    }

    fn seal_schedule(&self, request: SetBackupSchedule) -> Result<BackupCommand, OpError> {
        let SetBackupSchedule { settings, secrets } = request;
        settings.check(&secrets).map_err(|message| OpError::BadRequest(message.into()))?;
        BucketConfig::for_backups(&settings.destination)
            .map_err(|error| OpError::BadRequest(format!("{error:#}")))?;
        let plaintext = serde_json::to_vec(&secrets).map_err(|error| OpError::Internal(error.to_string()))?;
        // Count the rotations before reading the secret, so that a concurrent rotation causes a rejection.
        let rotations = self.cluster.read(|state| state.new_secrets.len());
        let sealed_secrets = self.secrets.current().seal(SEAL_PURPOSE, &plaintext);
        Ok(BackupCommand::Set {
            revision: uuid::Uuid::new_v4(),
            settings,
            sealed_secrets,
            rotations,
            now_ms: now_ms(),
        })
    }
}
