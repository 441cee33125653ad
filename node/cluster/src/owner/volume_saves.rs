//! Saves a sandbox's volumes when the sandbox ceases to write to them. The owner does this because timers and failures
//! have no request that could.

use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Phase;
use atoll_consensus::state::region::{CaptureOutcome, SandboxRecord};
use atoll_reconciler::ReportKind;
use atoll_runtime::Incarnation;
use tokio::time::Instant;
use tracing::warn;

use super::Owner;
use super::disk_saver::{Cause, Disk, Unsaved};

/// How long the handling of one report waits. A restore point that takes longer still completes.
const SAVE_TIMEOUT: Duration = Duration::from_secs(15);

impl Owner {
    /// Returns whether the volumes of a stopped sandbox are saved. Until they are, the stop stays unsaved, and the
    /// runner repeats the report of its final restore point.
    pub(super) async fn save_volumes_of_stopped(
        &self,
        incarnation: Incarnation,
        desired_version: u64,
    ) -> bool {
        let record = || {
            self.record_with_volumes(incarnation.sandbox_id)
                .filter(|record| record.desired_version == desired_version)
        };
        let volumes = record().map(|record| self.disks.volumes_to_save(&record)).unwrap_or_default();
        match self.disks.save(volumes, Instant::now() + SAVE_TIMEOUT).await {
            Ok(()) => return true,
            Err(Unsaved { cause: Cause::InProgress, .. }) => {}
            // The sandbox has been started again.
            Err(_) if record().is_none() => {}
            Err(unsaved) => {
                let failure = CaptureOutcome::Failed { reason: unsaved.to_string() };
                self.captures.report_outcome(incarnation, failure).await;
            }
        }
        false
    }

    /// Returns the volumes to save once this report is recorded, if no final restore point will follow it.
    pub(super) fn volumes_after(&self, sandbox_id: SandboxId, report: &ReportKind) -> Vec<Disk> {
        let is_due = matches!(
            report,
            ReportKind::Phase(Phase::Paused | Phase::Failed { .. })
                | ReportKind::OnlyFrozen { .. }
                | ReportKind::Deleted
        );
        is_due
            .then(|| self.record_with_volumes(sandbox_id))
            .flatten()
            .map(|record| self.disks.volumes_to_save(&record))
            .unwrap_or_default()
    }

    pub(super) async fn save_volumes(&self, sandbox_id: SandboxId, volumes: Vec<Disk>) {
        if !volumes.is_empty()
            && let Err(unsaved) = self.disks.save(volumes, Instant::now() + SAVE_TIMEOUT).await
        {
            warn!(%sandbox_id, %unsaved, "a sandbox's last changes to a volume are not saved yet");
        }
    }

    fn record_with_volumes(&self, sandbox_id: SandboxId) -> Option<SandboxRecord> {
        let has_volumes = |record: &&SandboxRecord| !record.spec.kind.mounts().is_empty();
        self.region.read(|state| state.sandboxes.get(&sandbox_id).filter(has_volumes).cloned())
    }
}
