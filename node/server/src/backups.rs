//! Starts scheduled backups while this node leads the cluster.
//!
//! A child process writes each backup through the API, as the CLI does. A destination that hangs, or a state that needs
//! much memory, then cannot stop the node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use atoll_api::backups::names::BackupName;
use atoll_api::backups::{Attempt, BackupOutcome, SEAL_PURPOSE};
use atoll_api_rest::Timestamp;
use atoll_cluster::routing::local_keys::LocalKeys;
use atoll_common::backup_job::{BACKUP_JOB, BackupJob, BackupReport};
use atoll_common::clock::now_ms;
use atoll_common::local_access::LocalAccess;
use atoll_common::secrets::Secrets;
use atoll_consensus::ClusterGroup;
use atoll_consensus::state::cluster::{BackupCommand, ClusterCommand, ClusterOutcome};
use atoll_control::DirectoryFault;
use atoll_control::plane::ControlPlane;
use atoll_ops::callers::local_admin;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::sleep;
use tracing::{info, warn};
use uuid::Uuid;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const BACKUP_TIMEOUT: Duration = Duration::from_secs(12 * 60 * 60);
const MAX_REPORT_ATTEMPTS: usize = 30;
/// Unlike the program's path, this is still the running release after a package upgrade.
const OWN_PROGRAM: &str = "/proc/self/exe";

pub struct BackupScheduler {
    pub node_name: String,
    pub data_dir: PathBuf,
    pub http: SocketAddr,
    pub cluster: ClusterGroup,
    pub control: Arc<ControlPlane>,
    pub secrets: Arc<Secrets>,
    pub keys: LocalKeys,
}

impl BackupScheduler {
    pub async fn run(self) {
        loop {
            sleep(POLL_INTERVAL).await;
            let due = self.cluster.read(|state| {
                let record = state.backups.as_ref()?;
                record.schedule.is_due(now_ms()).then_some(record.revision)
            });
            if let Some(revision) = due.filter(|_| self.cluster.is_leader()) {
                self.attempt(revision).await;
            }
        }
    }

    async fn attempt(&self, before: Uuid) {
        let started_at_ms = now_ms();
        let start = BackupReport::new(BackupOutcome::Started, None);
        let Some(revision) = self.report(before, started_at_ms, start).await else { return };
        let result = tokio::select! {
            result = self.back_up(started_at_ms) => result,
            () = sleep(BACKUP_TIMEOUT) => Err(anyhow!("the backup did not finish within {BACKUP_TIMEOUT:?}")),
            () = self.superseded([before, revision]) => {
                info!("cancelled a backup, because the schedule has changed or another node has taken over");
                return;
            }
        };
        let report = result.unwrap_or_else(BackupReport::failed);
        match report.problem.as_deref() {
            Some(problem) => warn!(outcome = ?report.outcome, problem, "a scheduled backup had a problem"),
            None => info!("a scheduled backup is complete"),
        }
        self.report(revision, started_at_ms, report).await;
    }

    async fn superseded(&self, own: [Uuid; 2]) {
        while self.cluster.read(|state| state.backup_revision().is_some_and(|current| own.contains(&current)))
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the new revision if the report is recorded.
    async fn report(&self, before: Uuid, started_at_ms: u64, report: BackupReport) -> Option<Uuid> {
        let (BackupReport { outcome, problem }, revision) = (report, Uuid::new_v4());
        let attempt = Attempt {
            node_name: self.node_name.clone(),
            started_at_ms,
            updated_at_ms: now_ms(),
            outcome,
            problem,
        };
        let command = ClusterCommand::Backup(Box::new(BackupCommand::Report { before, revision, attempt }));
        for _ in 0..MAX_REPORT_ATTEMPTS {
            if let Ok(result) = self.cluster.propose(command.clone()).await {
                return (result == ClusterOutcome::Applied).then_some(revision);
            }
            sleep(POLL_INTERVAL).await;
        }
        warn!(?outcome, "cannot record a scheduled backup, because the cluster is unavailable");
        None
    }

    async fn back_up(&self, started_at_ms: u64) -> Result<BackupReport> {
        let found = self.cluster.read(|state| {
            let caller = local_admin(state, "the backup schedule")?;
            Some((state.backups.clone()?, state.identity.as_ref()?.cluster_id, caller))
        });
        let (record, cluster_id, caller) = found.context("the schedule was removed")?;
        // A node may have joined, or lost its mount, since the schedule was set.
        let destination = &record.schedule.settings.destination;
        let directory_problem = match destination.bucket() {
            Some(_) => None,
            None => match self.control.check_backup_directory(&destination.url).await {
                Ok(()) => None,
                Err(DirectoryFault::PartlyShared(problem)) => Some(problem),
                Err(DirectoryFault::Unusable(problem)) => bail!(problem),
            },
        };
        let secrets = self.secrets.current().unseal(SEAL_PURPOSE, &record.sealed_secrets);
        let secrets = secrets.map_err(|error| anyhow!("decrypt the passphrase: {error}"))?;
        let key = self.keys.issue(caller);
        let job = serde_json::to_vec(&BackupJob {
            parent: std::process::id().cast_signed(),
            access: LocalAccess { http: self.http, api_key: key.reveal() },
            settings: record.schedule.settings,
            secrets: serde_json::from_slice(&secrets)?,
            name: BackupName::new(&Timestamp(started_at_ms).to_string(), cluster_id).to_string(),
        })?;
        let mut child = Command::new(OWN_PROGRAM)
            .arg0("atoll")
            .arg(BACKUP_JOB)
            .current_dir(&self.data_dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("start the backup process")?;
        child.stdin.take().expect("stdin is piped").write_all(&job).await.context("send the backup job")?;
        let output = child.wait_with_output().await?;
        ensure!(output.status.success(), "the backup process failed ({}); see the node's log", output.status);
        let BackupReport { outcome, problem } =
            serde_json::from_slice(&output.stdout).context("read the backup's result")?;
        Ok(BackupReport::new(outcome, problem.or(directory_problem).map(anyhow::Error::msg)))
    }
}
