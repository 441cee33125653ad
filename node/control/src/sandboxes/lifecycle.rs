//! Starts, stops, pauses and deletes: proposes the desired state, then waits for the owner's report.

use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::SandboxId;
use atoll_api::sandbox::{Desired, Phase};
use atoll_cluster::owner::disk_saver::{Cause, Disk, Unsaved};
use atoll_common::clock::now_ms;
use atoll_consensus::plan;
use atoll_consensus::state::region::{RegionCommand, RestorePointFailure, RestorePointState, SandboxRecord};
use atoll_ops::*;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use crate::plane::not_found;
use crate::region::{RegionHandler, SETTLE_TIMEOUT};

/// Includes the grace period that the sandbox's processes get, and the replication of its final restore point.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a delete waits for the volumes of its sandbox.
const DELETE_SAVE_TIMEOUT: Duration = Duration::from_secs(10);
const START_ATTEMPTS_MAX: u32 = 4;

const MEMORY_LOST: &str =
    "the sandbox was restarted from its files, because its memory was lost while it was paused";

impl RegionHandler {
    pub(crate) async fn start(
        &self,
        caller: &Caller,
        sandbox: SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let mut view = self.find_after_departure(caller, &sandbox).await?;
        let has_lost_memory = view.record.desired == Desired::Paused && view.record.has_lost_memory();
        // If the node returns before the failover, the sandbox resumes after all.
        let resumable_at = (view.record.phase == Phase::Lost).then_some(view.record.placement);
        loop {
            view = self.start_and_wait(&sandbox, self.follow_volumes(caller, view).await?).await?;
            // The sandbox's node may recover before the failover happens.
            if view.record.phase != Phase::Stopped || !self.is_separated_from_volumes(&view) {
                if has_lost_memory && resumable_at != Some(view.record.placement) {
                    view.record.stop_reason.get_or_insert_with(|| MEMORY_LOST.to_owned());
                }
                return Ok(view);
            }
        }
    }

    async fn start_and_wait(
        &self,
        sandbox: &SandboxReference,
        view: SandboxView,
    ) -> Result<SandboxView, OpError> {
        let was_lost = view.record.phase == Phase::Lost;
        if was_lost && !self.group.read(|state| state.may_restart(&view.record)) {
            return Err(OpError::node_lost("and cannot be reached; it can be started when the node is back"));
        }
        if view.record.desired == Desired::Archived {
            self.restore(&view).await?;
        } else if !(view.record.phase == Phase::Running && view.record.desired == Desired::Running) {
            let mut attempts = 1;
            loop {
                match self.propose_start(&view).await {
                    // Concurrent starts have taken the capacity of the chosen node.
                    Err(OpError::NoCapacity(_))
                        if view.record.is_suspended() && attempts < START_ATTEMPTS_MAX => {}
                    proposed => break proposed?,
                }
                attempts += 1;
            }
        }
        let settled = self
            .wait_for(view.sandbox_id, SETTLE_TIMEOUT, |record| {
                // `Stopped` means that the owner or another client has stopped it again.
                matches!(record.phase, Phase::Running | Phase::Stopped | Phase::Failed { .. })
                    || record.phase == Phase::Lost && !was_lost
            })
            .await?;
        settled.ok_or_else(|| not_found(sandbox))
    }

    /// Starts the sandbox on its node, or a paused one on another node if its own is full or unhealthy.
    async fn propose_start(&self, view: &SandboxView) -> Result<(), OpError> {
        let (sandbox_id, loads) = (view.sandbox_id, self.peers.loads());
        let target = self.group.read(|state| {
            let record = state.sandboxes.get(&sandbox_id)?;
            let must_move = record.is_suspended() && !plan::can_resume_in_place(state, &loads, record);
            must_move.then(|| plan::resume_target(state, &loads, sandbox_id, record))?
        });
        if let Some(placement) = target {
            match self.propose(RegionCommand::ResumeOn { sandbox_id, placement, now_ms: now_ms() }).await {
                Err(OpError::NoCapacity(message)) => return Err(OpError::NoCapacity(message)),
                Err(error) => debug!(%sandbox_id, %error, "cannot resume a sandbox on another node"),
                Ok(()) => return Ok(()),
            }
        }
        match self.set_desired(sandbox_id, Desired::Running).await {
            Err(OpError::NoCapacity(_)) if self.evict_warm_for(view).await => {
                self.set_desired(sandbox_id, Desired::Running).await
            }
            proposed => proposed,
        }
    }

    pub(crate) async fn stop(
        &self,
        caller: &Caller,
        sandbox: SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        let view = self.find_for_update(caller, &sandbox).await?;
        self.set_desired(view.sandbox_id, Desired::Stopped).await?;
        let mut disks = self.disks.volumes_to_save(&view.record);
        let settled = self
            .wait_for(view.sandbox_id, STOP_TIMEOUT, |record| {
                let is_saving = record.storage.is_unsaved && record.storage.restore_point_failure.is_none();
                // It may have been started again already.
                record.desired == Desired::Running
                    || record.phase == Phase::Stopped && !is_saving
                    || matches!(record.phase, Phase::Failed { .. } | Phase::Lost)
            })
            .await?;
        if settled.as_ref().is_some_and(|current| self.is_stop_interrupted(&current.record)) {
            let detail = "before its disk was saved; start the sandbox after the node returns to keep its \
                          latest changes";
            return Err(OpError::node_lost(detail));
        }
        let unsaved = settled.as_ref().filter(|current| self.stop_needs_restore_point(&current.record));
        disks.extend(unsaved.map(|current| Disk::new(current.sandbox_id, &current.record)));
        let has_saved = !disks.is_empty();
        let uploads = async {
            match &settled {
                Some(current) => self.pending_uploads(&current.record, deadline).await,
                None => self.pending_uploads_after_deletion(view.sandbox_id, &view.record, deadline).await,
            }
        };
        let (saved, pending_uploads) = tokio::join!(self.disks.save(disks, deadline), uploads);
        let mut view = match settled {
            Some(current) if has_saved => self.find(caller, &current.sandbox_id.into()).unwrap_or(current),
            Some(current) => current,
            // An ephemeral sandbox is deleted when it stops. Return its last record, marked as deleted.
            None => {
                let mut view = self.deleted(caller, view);
                (view.record.storage.restore_point_failure, view.record.storage.is_unsaved) = (None, false);
                view
            }
        };
        // The sandbox has stopped in any case, so the response's backup state reports what is not saved.
        match saved {
            Ok(()) => {
                view.record.storage.is_unsaved |=
                    view.record.phase == Phase::Stopping && view.record.desired == Desired::Stopped
            }
            Err(Unsaved { cause: Cause::InProgress, .. }) => view.record.storage.is_unsaved = true,
            Err(lost @ Unsaved { cause: Cause::NodeLost, .. }) if view.record.desired != Desired::Deleted => {
                return Err(lost.into());
            }
            Err(unsaved) => {
                let failure = RestorePointFailure { reason: unsaved.to_string(), at_ms: now_ms() };
                view.record.storage.restore_point_failure = Some(failure);
            }
        }
        Ok(with_pending_uploads(view, pending_uploads))
    }

    /// Returns whether a stop cannot rely on its final restore point: a start has cancelled that, or the sandbox had
    /// already stopped and has lost a replica since.
    fn stop_needs_restore_point(&self, record: &SandboxRecord) -> bool {
        let live = self.replicator.live_nodes();
        let lacks_replica = record.phase == Phase::Stopped
            && record.restore_point_state() == RestorePointState::Completed
            && record.restore_point().is_some_and(|last| !live.is_saved(last));
        (record.desired == Desired::Running || lacks_replica) && self.disks.can_replicate()
    }

    /// Returns whether a stop needs a lost node that may still return. This depends only on the replicated state, so
    /// that a retry gets the same response.
    fn is_stop_interrupted(&self, record: &SandboxRecord) -> bool {
        record.desired == Desired::Stopped && self.group.read(|state| state.awaits_owner(record))
    }

    pub(crate) async fn pause(
        &self,
        caller: &Caller,
        sandbox: SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        let mut view = self.find_for_update(caller, &sandbox).await?;
        if view.record.phase == Phase::Lost {
            // This replica may not have the failover yet.
            self.group.catch_up().await;
            view = self.find(caller, &sandbox)?;
        }
        let view = reject_if_lost(view)?;
        self.set_desired(view.sandbox_id, Desired::Paused).await?;
        let mut disks = self.disks.volumes_to_save(&view.record);
        let settled = self
            .wait_for(view.sandbox_id, STOP_TIMEOUT, |record| {
                // It may have been resumed already.
                record.desired != Desired::Paused
                    || matches!(record.phase, Phase::Paused | Phase::Failed { .. } | Phase::Lost)
            })
            .await?;
        let view = reject_if_lost(settled.ok_or_else(|| not_found(&sandbox))?)?;
        if matches!(view.record.phase, Phase::Failed { .. }) {
            return Ok(view);
        }
        let can_replicate = self.disks.can_replicate();
        if can_replicate {
            disks.push(Disk::new(view.sandbox_id, &view.record));
            self.disks.save(disks, deadline).await?;
        }
        if let Some(pending) = self.pending_uploads(&view.record, deadline).await {
            return Err(OpError::unavailable(format!("the sandbox is paused, but not saved: {pending}"), 5));
        }
        self.wait_for_suspension(view.sandbox_id, deadline).await?;
        self.find(caller, &view.sandbox_id.into())
    }

    /// Waits until a paused sandbox has released its reservation, and its memory is replicated if that is possible.
    pub(crate) async fn wait_for_suspension(
        &self,
        sandbox_id: SandboxId,
        deadline: Instant,
    ) -> Result<(), OpError> {
        if !self.cluster.is_upgraded() {
            return Ok(());
        }
        let timeout = deadline.saturating_duration_since(Instant::now());
        let settled = self.wait_for(sandbox_id, timeout, |record| !record.is_suspension_due(false)).await?;
        let Some(SandboxView { record, .. }) = settled else { return Ok(()) };
        if record.phase == Phase::Lost && record.desired == Desired::Paused && record.has_lost_memory() {
            Err(OpError::node_lost("before its memory was saved"))
        } else if !record.is_suspension_due(self.disks.can_replicate()) {
            Ok(())
        } else if record.is_suspended() {
            let message = "the sandbox is paused, but its memory has no replica yet; check the free disk space of \
                           the region's nodes, and repeat the request";
            Err(OpError::unavailable(message, 10))
        } else {
            Err(OpError::save_pending(
                "the sandbox is paused, but its memory is still being saved".to_owned(),
            ))
        }
    }

    pub(crate) async fn delete(
        &self,
        caller: &Caller,
        sandbox: SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let view = self.find_without_forks(caller, &sandbox).await?;
        self.set_desired(view.sandbox_id, Desired::Deleted).await?;
        info!(sandbox_id = %view.sandbox_id, "deleted");
        // Volumes outlive the sandbox. The deletion cannot be undone, so it succeeds even if they are not saved.
        let volumes = self.disks.volumes_to_save(&view.record);
        let deadline = Instant::now() + DELETE_SAVE_TIMEOUT;
        let (saved, pending_uploads) = tokio::join!(
            self.disks.save(volumes, deadline),
            self.pending_uploads_after_deletion(view.sandbox_id, &view.record, deadline)
        );
        if let Err(unsaved) = saved {
            warn!(sandbox_id = %view.sandbox_id, %unsaved, "a deleted sandbox's changes to a volume are not saved yet");
        }
        Ok(with_pending_uploads(self.deleted(caller, view), pending_uploads))
    }

    pub(crate) async fn set_desired(&self, sandbox_id: SandboxId, desired: Desired) -> Result<(), OpError> {
        self.propose(RegionCommand::SetDesired { sandbox_id, desired, now_ms: now_ms(), reason: None }).await
    }
}

/// Makes the response's backup state and a warning report the files that have not reached their buckets.
fn with_pending_uploads(mut view: SandboxView, pending_uploads: Option<String>) -> SandboxView {
    if let Some(reason) = pending_uploads.clone() {
        view.record
            .storage
            .restore_point_failure
            .get_or_insert(RestorePointFailure { reason, at_ms: now_ms() });
    }
    SandboxView { pending_uploads, ..view }
}

fn reject_if_lost(view: SandboxView) -> Result<SandboxView, OpError> {
    match view.record.phase_for_users() {
        Phase::Lost => Err(OpError::node_lost("and cannot be reached; try again when the node is back")),
        _ => Ok(view),
    }
}
