//! Waits until the disks of sandboxes and their volumes are saved, so that operations keep the durability rule.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::group::RegionGroup;
use atoll_consensus::state::region::{
    LiveNodes, PendingSave, RegionState, SandboxRecord, SaveNeed, SaveProgress,
};
use atoll_ops::OpError;
use atoll_ops::volume_names::volume_name;
use atoll_store::replicator::Replicator;
use futures_util::future::{BoxFuture, join_all};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::diff_marks::DiffMarks;
use super::restore_point_trigger::{Purpose, RequestError, RestorePointTrigger, Scheduled};
use crate::context::NodeContext;

/// When a restore point is first requested again. Most saves finish sooner. During a slower one, each request adds a
/// restore point that waits for the same transfer, so the delay doubles.
const REPEAT_DELAY: Duration = Duration::from_secs(3);
const REPEAT_DELAY_MAX: Duration = Duration::from_secs(30);

/// How long a request is repeated while it does not reach the owner, whose node process may be restarting.
const REACH_TIMEOUT: Duration = Duration::from_secs(15);
const REACH_DELAY: Duration = Duration::from_millis(250);

/// How long a saved disk's operation waits for the owner to end a suspension of failover.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// A disk that an operation must save.
pub struct Disk {
    id: SandboxId,
    /// Names the disk in messages.
    subject: String,
    save: PendingSave,
    purpose: Purpose,
}

impl Disk {
    pub fn new(id: SandboxId, record: &SandboxRecord) -> Disk {
        let subject = match record.is_volume() {
            true => format!("volume {}", volume_name(record)),
            false => "the sandbox's disk".to_owned(),
        };
        Disk { id, subject, save: PendingSave::new(record), purpose: Purpose::Save }
    }

    pub fn for_diff(id: SandboxId, record: &SandboxRecord) -> Disk {
        Disk { purpose: Purpose::Diff, ..Disk::new(id, record) }
    }

    pub(super) fn for_reply(id: SandboxId, record: &SandboxRecord) -> Disk {
        Disk { purpose: Purpose::Reply, ..Disk::new(id, record) }
    }

    /// Makes the save fail unless the virtual machines that write to the disk flush their dirty pages. A stop must not
    /// require that, because a guest could block it.
    pub fn requiring_flush(self) -> Disk {
        Disk { purpose: Purpose::FlushedSave, ..self }
    }
}

/// A disk that is not saved.
#[derive(Debug, thiserror::Error)]
#[error("{subject} {cause}")]
pub struct Unsaved {
    subject: String,
    pub cause: Cause,
}

#[derive(Debug, thiserror::Error)]
pub enum Cause {
    #[error("is still being saved")]
    InProgress,
    #[error("was not saved: {0}")]
    Failed(String),
    #[error("was not saved before its node was lost")]
    NodeLost,
}

impl From<Unsaved> for OpError {
    fn from(unsaved: Unsaved) -> OpError {
        match unsaved.cause {
            Cause::NodeLost => OpError::node_lost(&format!("before {} was saved", unsaved.subject)),
            Cause::InProgress => OpError::save_pending(unsaved.to_string()),
            Cause::Failed(_) => OpError::unavailable(unsaved.to_string(), 5),
        }
    }
}

pub struct DiskSaver {
    region: RegionGroup,
    replicator: Replicator,
    restore_point_trigger: Arc<RestorePointTrigger>,
    /// Ends all waits when the node shuts down.
    draining: CancellationToken,
}

impl DiskSaver {
    pub fn new(
        node: &NodeContext,
        replicator: Replicator,
        restore_point_trigger: Arc<RestorePointTrigger>,
        draining: CancellationToken,
    ) -> DiskSaver {
        DiskSaver { region: node.region.clone(), replicator, restore_point_trigger, draining }
    }

    pub fn diff_marks(&self) -> &Arc<DiffMarks> {
        &self.restore_point_trigger.diff_marks
    }

    /// Returns whether a saved disk survives the loss of its node. Otherwise only an explicit request waits for a
    /// restore point.
    pub fn can_replicate(&self) -> bool {
        self.live_nodes().can_replicate()
    }

    pub(super) fn live_nodes(&self) -> LiveNodes {
        self.replicator.live_nodes()
    }

    /// Returns the volumes to save together with a sandbox.
    pub fn volumes_to_save(&self, record: &SandboxRecord) -> Vec<Disk> {
        let volumes: Vec<Disk> = self
            .region
            .read(|state| state.volumes_to_save(record).map(|(id, volume)| Disk::new(id, volume)).collect());
        if volumes.is_empty() || self.can_replicate() { volumes } else { Vec::new() }
    }

    /// Saves every change made to the disks before this call. Tries all of them, and returns the first failure.
    pub fn save(&self, disks: Vec<Disk>, deadline: Instant) -> BoxFuture<'_, Result<(), Unsaved>> {
        let saves = disks.into_iter().map(move |Disk { id, subject, save, purpose }| async move {
            let saving = self.draining.run_until_cancelled(self.save_disk(id, &save, purpose));
            let saved = timeout_at(deadline, saving).await.ok().flatten().unwrap_or(Err(Cause::InProgress));
            saved.map_err(|cause| Unsaved { subject, cause })?;
            let _ = timeout_at(deadline.min(Instant::now() + CATCH_UP_TIMEOUT), self.caught_up(id)).await;
            Ok(())
        });
        Box::pin(async move { join_all(saves).await.into_iter().collect() })
    }

    async fn caught_up(&self, id: SandboxId) {
        let mut changes = self.region.changes();
        let is_ahead = || matches!(self.read_disk(id, |_, record| record.is_ahead()), Ok(true));
        while self.can_replicate() && is_ahead() && changes.changed().await.is_ok() {}
    }

    /// Like [`DiskSaver::save`], but a shutdown does not end the wait, and one copy is never enough.
    pub(super) async fn save_for_reply(&self, disk: &Disk, deadline: Instant) -> Result<(), Unsaved> {
        let saved = match self.can_replicate() {
            true => timeout_at(deadline, self.save_disk(disk.id, &disk.save, disk.purpose)).await,
            false => Ok(Err(Cause::Failed("no other node is up".into()))),
        };
        saved
            .unwrap_or(Err(Cause::InProgress))
            .map_err(|cause| Unsaved { subject: disk.subject.clone(), cause })
    }

    async fn save_disk(
        &self,
        id: SandboxId,
        first_request: &PendingSave,
        purpose: Purpose,
    ) -> Result<(), Cause> {
        let began = Instant::now();
        loop {
            let (record, need) =
                self.read_disk(id, |state, record| (record.clone(), state.save_need(record)))?;
            match need {
                _ if first_request.has_failed_over(&record) => return Err(Cause::NodeLost),
                // A sandbox replies before the region has recorded that it runs.
                SaveNeed::Nothing if purpose == Purpose::Reply && record.phase == Phase::Pending => {}
                SaveNeed::Nothing | SaveNeed::Unsupported => return Ok(()),
                SaveNeed::NodeLost => return Err(Cause::NodeLost),
                SaveNeed::Archiving => return Err(Cause::InProgress),
                SaveNeed::RestorePoint => {}
            }
            let saved_mark = record.saved_mark(&self.replicator.live_nodes());
            let scheduled = self.restore_point_trigger.request(id, &record, saved_mark, purpose).await;
            let due_ms = match (scheduled, &record.phase) {
                (Ok(Scheduled::DueAt(due_ms)), _) => due_ms,
                (Ok(Scheduled::NoDisk), Phase::Failed { reason }) => {
                    return Err(Cause::Failed(reason.clone()));
                }
                // The leader replaces the lost replica.
                (Ok(Scheduled::NoDisk), _)
                    if purpose != Purpose::Diff && self.is_unreplicated_in_store(&record) =>
                {
                    sleep(REACH_DELAY).await;
                    continue;
                }
                (Ok(Scheduled::Unchanged | Scheduled::NoDisk | Scheduled::Unsupported), _) => return Ok(()),
                (Err(RequestError::Unreached(_)), _) if began.elapsed() < REACH_TIMEOUT => {
                    sleep(REACH_DELAY).await;
                    continue;
                }
                (Err(error), _) => return Err(Cause::Failed(error.to_string())),
            };
            let progress = tokio::select! {
                progress = self.wait_for_restore_point(id, &record, due_ms) => progress?,
                never = self.repeat_request(id, &record, purpose) => match never {},
            };
            if progress == SaveProgress::Saved {
                return Ok(());
            }
        }
    }

    fn is_unreplicated_in_store(&self, record: &SandboxRecord) -> bool {
        record.is_evicted() && record.restore_point().is_some_and(|last| !self.live_nodes().is_saved(last))
    }

    /// Repeats a request for a restore point, because the owner forgets it if its node process restarts. The responses
    /// are ignored: any restore point after the first request completes the save.
    async fn repeat_request(&self, id: SandboxId, record: &SandboxRecord, purpose: Purpose) -> Infallible {
        let mut delay = REPEAT_DELAY;
        loop {
            sleep(delay).await;
            delay = REPEAT_DELAY_MAX.min(2 * delay);
            // Without a mark, the owner reports a restore point even if the disk has not changed.
            if let Err(reason) = self.restore_point_trigger.request(id, record, None, purpose).await {
                debug!(sandbox_id = %id, %reason, "cannot repeat the request for a restore point");
            }
        }
    }

    /// Waits until the disk is [`SaveProgress::Saved`] or [`SaveProgress::Replaced`].
    async fn wait_for_restore_point(
        &self,
        id: SandboxId,
        requested_for: &SandboxRecord,
        due_ms: u64,
    ) -> Result<SaveProgress, Cause> {
        let (save, mut changes) = (PendingSave::new(requested_for), self.region.changes());
        loop {
            changes.borrow_and_update();
            let live = self.replicator.live_nodes();
            match self.read_disk(id, |_, record| save.progress(record, &live, due_ms))? {
                done @ (SaveProgress::Saved | SaveProgress::Replaced) => return Ok(done),
                SaveProgress::Failed(reason) => return Err(Cause::Failed(reason)),
                SaveProgress::NodeLost => return Err(Cause::NodeLost),
                SaveProgress::Waiting => changes.changed().await.map_err(|_| Cause::InProgress)?,
            }
        }
    }

    fn read_disk<T>(
        &self,
        id: SandboxId,
        read: impl FnOnce(&RegionState, &SandboxRecord) -> T,
    ) -> Result<T, Cause> {
        self.region.read(|state| {
            let record = state.sandboxes.get(&id).filter(|record| record.desired != Desired::Deleted);
            record
                .map(|record| read(state, record))
                .ok_or_else(|| Cause::Failed("it was deleted meanwhile".into()))
        })
    }
}
