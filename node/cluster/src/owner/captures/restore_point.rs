//! Advances a sandbox's restore point. After a failure, the next one includes the same changes.

use atoll_api::ids::{CheckpointId, SandboxId};
use atoll_common::clock::now_ms;
use atoll_consensus::capture::{Replicas, is_stop_saved, report_restore_point, restore_point_outcome};
use atoll_consensus::group::GroupError;
use atoll_consensus::state::region::{
    CaptureOutcome, Footprint, HistoryCommand, RegionCommand, RegionOutcome, SandboxRecord, SavedDisk,
};
use atoll_reconciler::{CheckpointTaken, Report, ReportKind};
use atoll_runtime::Incarnation;
use atoll_store::replicator::supersede;
use futures_util::future::{join_all, try_join_all};
use tracing::{debug, info, warn};

use super::{Captures, LOW_DISK};

/// A failure reason can quote a path in the sandbox, and every replica stores it.
const MAX_REASON_CHARS: usize = 500;

/// A saved disk whose replication has ended.
struct Replicated {
    incarnation: Incarnation,
    outcome: CaptureOutcome,
    /// Whether the outcome has another image than the restore point.
    is_new: bool,
}

/// Why a restore point was taken, which decides whether it enters the automatic history.
#[derive(Clone, Copy)]
enum Occasion {
    Reply,
    Other { is_for_diff: bool, was_withheld: bool },
}

impl Captures {
    /// Replicates saved disks, and records them together. If an image is already recorded, this confirms its replicas.
    pub(in crate::owner) async fn commit_restore_points(
        &self,
        disks: Vec<(Incarnation, CheckpointTaken, u64)>,
    ) {
        let replicate = |(incarnation, CheckpointTaken { image, mark }, taken_at_ms)| async move {
            let occasion = self.take_occasion(incarnation).await;
            let saved = self.local_saved_disk(image, Some(mark), taken_at_ms);
            Some((self.replicate_restore_point(incarnation, saved).await?, occasion))
        };
        let replicated: Vec<_> =
            join_all(disks.into_iter().map(replicate)).await.into_iter().flatten().collect();
        let outcomes = replicated.iter().map(|(disk, _)| (disk.incarnation, disk.outcome.clone()));
        let reported = self.report_together(outcomes.collect()).await;
        for (disk, occasion) in replicated {
            match &reported {
                Ok(()) => self.update_history(&disk, occasion).await,
                Err(error) => log_undelivered(disk.incarnation.sandbox_id, error),
            }
        }
    }

    /// Commits the reports of a joint checkpoint. Only its initiator was due, so the other histories keep their spacing.
    pub(in crate::owner) async fn commit_joint_restore_points(
        &self,
        initiator: SandboxId,
        reports: Vec<Report>,
    ) {
        let others =
            reports.iter().map(|report| report.sandbox_id).filter(|sandbox_id| *sandbox_id != initiator);
        self.diff_marks.for_reply.lock().extend(others);
        let disks = reports.into_iter().filter_map(|Report { sandbox_id, generation, kind, .. }| {
            let ReportKind::Checkpointed { checkpoint, taken_at_ms } = kind else { return None };
            Some((Incarnation { sandbox_id, generation }, checkpoint, taken_at_ms))
        });
        self.commit_restore_points(disks.collect()).await;
    }

    async fn take_occasion(&self, incarnation: Incarnation) -> Occasion {
        let sandbox_id = incarnation.sandbox_id;
        let is_for_diff = self.diff_marks.take_request(sandbox_id);
        if self.diff_marks.for_reply.lock().remove(&sandbox_id) {
            return Occasion::Reply;
        }
        let was_withheld = self.diff_marks.take_withheld(sandbox_id);
        // Without the diff, a periodic restore point would have added these files to the history by now.
        if was_withheld && self.is_history_due(incarnation) {
            self.keep_in_history(incarnation).await;
        }
        Occasion::Other { is_for_diff, was_withheld }
    }

    async fn update_history(&self, &Replicated { incarnation, is_new, .. }: &Replicated, occasion: Occasion) {
        let sandbox_id = incarnation.sandbox_id;
        match occasion {
            Occasion::Reply => {
                if is_new && self.record(incarnation).is_some_and(|record| record.history_length() > 0) {
                    self.diff_marks.withhold(sandbox_id);
                    self.diff_marks.deferred.lock().insert(sandbox_id);
                }
            }
            Occasion::Other { is_for_diff: true, .. } if !self.is_history_due(incarnation) => {
                self.diff_marks.withhold(sandbox_id)
            }
            Occasion::Other { is_for_diff, was_withheld } => {
                if is_new || was_withheld || is_for_diff {
                    self.keep_in_history(incarnation).await;
                }
            }
        }
    }

    fn is_history_due(&self, incarnation: Incarnation) -> bool {
        self.record(incarnation).is_some_and(|record| record.is_history_due(now_ms()))
    }

    /// Records the restore point of a stopped sandbox. Returns whether the sandbox must now be marked as saved.
    pub(in crate::owner) async fn commit_final_restore_point(
        &self,
        incarnation: Incarnation,
        desired_version: u64,
        saved: Option<CheckpointTaken>,
        taken_at_ms: u64,
    ) -> bool {
        let final_ms = saved.as_ref().map(|_| taken_at_ms);
        if let Some(saved) = saved {
            // The disk has not changed while the sandbox was stopped. A time after the report of the stop spares the
            // restore point a separate confirmation.
            let is_still_stopped =
                self.record(incarnation).is_some_and(|record| record.desired_version == desired_version);
            let current_ms = if is_still_stopped { taken_at_ms.max(now_ms()) } else { taken_at_ms };
            self.commit_restore_points(vec![(incarnation, saved, current_ms)]).await;
        } else if self.diff_marks.take_withheld(incarnation.sandbox_id) {
            self.keep_in_history(incarnation).await;
        }
        let live = self.replicator.live_nodes();
        self.record(incarnation).is_some_and(|record| is_stop_saved(&record, &live, final_ms))
    }

    /// Replicates a saved disk, and records either it or the failure. Returns whether a new image was recorded.
    pub(super) async fn advance_restore_point(
        &self,
        incarnation: Incarnation,
        saved: SavedDisk,
    ) -> Result<bool, GroupError> {
        let Some(replicated) = self.replicate_restore_point(incarnation, saved).await else {
            return Ok(false);
        };
        self.report(incarnation, replicated.outcome).await.map(|()| replicated.is_new)
    }

    /// Returns `None` if the incarnation has been replaced.
    async fn replicate_restore_point(
        &self,
        incarnation: Incarnation,
        saved: SavedDisk,
    ) -> Option<Replicated> {
        let before = self.record(incarnation)?;
        let replicas = Replicas::of_restore_point(&before, &saved.image);
        let holders = self.replicate(&saved.image, Some(replicas)).await;
        let record = self.record(incarnation)?;
        let old = record.restore_point().map(|last| &last.image);
        let is_new = old != Some(&saved.image);
        let live = self.replicator.live_nodes();
        let outcome = restore_point_outcome(&record, SavedDisk { holders, ..saved }, &live, self.has_bucket);
        let is_recorded = match &outcome {
            CaptureOutcome::Taken(_) => true,
            CaptureOutcome::Failed { reason } => {
                warn!(sandbox_id = %incarnation.sandbox_id, reason, "cannot replicate a restore point");
                false
            }
        };
        supersede(&self.store, old.filter(|_| is_recorded && is_new));
        Some(Replicated { incarnation, outcome, is_new: is_recorded && is_new })
    }

    pub(in crate::owner) async fn keep_deferred(&self) {
        let deferred = std::mem::take(&mut *self.diff_marks.deferred.lock());
        for sandbox_id in deferred {
            let read =
                |record: &SandboxRecord| (record.placement.generation, record.is_history_spaced(now_ms()));
            match self.region.read(|state| state.sandboxes.get(&sandbox_id).map(read)) {
                Some((generation, true)) if self.diff_marks.take_withheld(sandbox_id) => {
                    self.keep_in_history(Incarnation { sandbox_id, generation }).await;
                }
                Some((_, false)) => drop(self.diff_marks.deferred.lock().insert(sandbox_id)),
                _ => {}
            }
        }
    }

    /// Retains the restore point as a checkpoint if the sandbox has an automatic history.
    pub(super) async fn keep_in_history(&self, incarnation: Incarnation) {
        let sandbox_id = incarnation.sandbox_id;
        let Some(record) = self.record(incarnation).filter(|record| record.history_length() > 0) else {
            return;
        };
        let Some(last) = record.storage.last_restore_point.as_ref() else { return };
        if self.is_low_on_disk() {
            warn!(%sandbox_id, reason = LOW_DISK, "checkpoint not added to the history");
            return;
        }
        let meter = self.meter(sandbox_id, &record);
        let smaller = meter.prune_to_fit(last, None).await;
        let mut pruned = smaller
            .as_ref()
            .map(|smaller| Box::new(SavedDisk { image: smaller.reference.clone(), ..last.clone() }));
        let layers = meter.layers(pruned.as_deref().unwrap_or(last)).await;
        if let Some(pruned) = &mut pruned
            && self.region.read(|state| state.fits_in_history(sandbox_id, &layers))
        {
            pruned.holders = self.replicate(&pruned.image, Some(Replicas::of_history_entry(&record))).await;
        }
        let command = HistoryCommand::Keep {
            id: CheckpointId(uuid::Uuid::new_v4()),
            image: last.image.clone(),
            layers,
            pruned,
        };
        let keep = RegionCommand::History { sandbox_id, command, now_ms: now_ms() };
        if self.region.read(|state| state.exceeds_footprint(&keep, Footprint::LIMIT)) {
            return;
        }
        match self.region.propose(keep).await {
            Ok(RegionOutcome::Applied) => {}
            Ok(RegionOutcome::Rejected(rejection)) => {
                info!(%sandbox_id, %rejection, "checkpoint not added to the history")
            }
            Err(error) => warn!(%sandbox_id, %error, "cannot add a checkpoint to the history"),
        }
    }

    /// Records the outcome of a restore point without replicating anything.
    pub(in crate::owner) async fn report_outcome(&self, incarnation: Incarnation, outcome: CaptureOutcome) {
        if matches!(outcome, CaptureOutcome::Failed { .. }) {
            // The next restore point is not for a diff that has failed.
            self.diff_marks.take_request(incarnation.sandbox_id);
        }
        if let Err(error) = self.report(incarnation, outcome).await {
            log_undelivered(incarnation.sandbox_id, &error);
        }
    }

    async fn report_together(&self, outcomes: Vec<(Incarnation, CaptureOutcome)>) -> Result<(), GroupError> {
        if outcomes.len() < 2 || !self.cluster.is_upgraded() {
            let reports =
                outcomes.into_iter().map(|(incarnation, outcome)| self.report(incarnation, outcome));
            return try_join_all(reports).await.map(drop);
        }
        let disks =
            outcomes.into_iter().map(|(disk, outcome)| (disk.sandbox_id, self.placement(disk), outcome));
        let report = RegionCommand::ReportRestorePoints { disks: disks.collect(), now_ms: now_ms() };
        self.region.propose(report).await.map(drop)
    }

    async fn report(&self, incarnation: Incarnation, outcome: CaptureOutcome) -> Result<(), GroupError> {
        let outcome = match outcome {
            CaptureOutcome::Failed { reason } => {
                CaptureOutcome::Failed { reason: reason.chars().take(MAX_REASON_CHARS).collect() }
            }
            taken @ CaptureOutcome::Taken(_) => taken,
        };
        let sandbox_id = incarnation.sandbox_id;
        let report = report_restore_point(sandbox_id, self.placement(incarnation), outcome, now_ms());
        if let RegionOutcome::Rejected(rejection) = self.region.propose(report).await? {
            debug!(%sandbox_id, %rejection, "restore point report rejected");
        }
        Ok(())
    }
}

fn log_undelivered(sandbox_id: SandboxId, error: &GroupError) {
    debug!(%sandbox_id, %error, "restore point report not delivered; the next one supersedes it");
}
