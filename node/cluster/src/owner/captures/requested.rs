//! Completes the captures that snapshots, checkpoints, forks and archives have requested, by the steps of their
//! [`CapturePlan`]. After a failure, every step is retried when the runner repeats its report.

use atoll_api::ids::SandboxId;
use atoll_common::clock::now_ms;
use atoll_consensus::capture::CapturePlan;
use atoll_consensus::group::GroupError;
use atoll_consensus::state::cluster::SnapshotMemory;
use atoll_consensus::state::region::{
    HistoryCommand, MemoryOutcome, MemoryPolicy, RegionCommand, RegionOutcome, RetainedLayer, SandboxRecord,
    SavedDisk,
};
use atoll_images::history::has_patches;
use atoll_reconciler::Captured;
use atoll_runtime::{CommittedImage, Incarnation};
use atoll_store::replicator::retire_image;
use tracing::{debug, info, warn};

use super::{Captures, LOW_DISK, flatten_disk, register_snapshot};
use crate::owner::checkpoint_size::{HistoryMeter, retained};

impl Captures {
    pub(in crate::owner) async fn complete(
        &self,
        incarnation: Incarnation,
        number: u64,
        result: Result<Captured, String>,
    ) {
        let key = (incarnation.sandbox_id, number);
        if !self.in_progress.lock().insert(key) {
            return;
        }
        if let Err(error) = self.execute(incarnation, number, result).await {
            warn!(sandbox_id = %incarnation.sandbox_id, number, %error, "cannot complete a capture yet; will retry");
        }
        self.in_progress.lock().remove(&key);
    }

    async fn execute(
        &self,
        incarnation: Incarnation,
        number: u64,
        result: Result<Captured, String>,
    ) -> Result<(), GroupError> {
        let sandbox_id = incarnation.sandbox_id;
        let Some(record) = self.record(incarnation) else { return Ok(()) };
        let Some(mut plan) = CapturePlan::new(sandbox_id, &record, number) else { return Ok(()) };
        let Captured { disk, mark, taken_at_ms, memory } = match result {
            Ok(captured) => captured,
            Err(reason) => {
                return self.propose(sandbox_id, plan.report(Err(reason), None, now_ms())).await.map(drop);
            }
        };
        let original = self.local_saved_disk(disk, mark, taken_at_ms);
        let memory_image = memory.as_ref().and_then(|memory| memory.as_ref().ok());
        for (id, _, policy) in plan.snapshots() {
            if policy == MemoryPolicy::Required && memory_image.is_none() {
                let failure = memory.as_ref().and_then(|memory| memory.as_ref().err());
                let reason = failure.map_or("the sandbox is not running", String::as_str);
                plan.refuse(id.0, format!("its memory was not copied: {reason}"));
            }
        }

        let meter = self.meter(sandbox_id, &record);
        let mut disk = original.clone();
        let flattened = match plan.snapshots().is_empty() {
            true => Ok(None),
            false => flatten_disk(&self.store, &mut disk).await,
        };
        if let Err(reason) = &flattened {
            plan.snapshots().into_iter().for_each(|(id, ..)| plan.refuse(id.0, reason.clone()));
        }
        let pruned = match plan.checkpoints().is_empty() || self.is_low_on_disk() {
            true => None,
            false => meter.prune_to_fit(&disk, memory_image.map(retained_memory)).await,
        };
        if let Some(pruned) = &pruned {
            disk.image.clone_from(&pruned.reference);
        }
        self.admit_checkpoints(&meter, &mut plan, &disk, memory_image).await?;
        self.replicate_capture(&mut plan, &mut disk, memory_image).await;
        let mut has_advanced = false;
        if plan.advances_restore_point() && mark.is_some() {
            // Later saves build on the layers of the original image.
            has_advanced = self.advance_restore_point(incarnation, original).await?;
            let Some(current) = self.record(incarnation) else { return Ok(()) };
            plan.check_restore_point(&current, &disk, &self.replicator.live_nodes());
        }
        self.register_snapshots(sandbox_id, &record, &mut plan, &disk, memory_image).await?;

        // The memory image is large, and forks need it only until they have started.
        let temporary = memory_image.filter(|_| plan.memory_replicas().is_none());
        let outcome = memory.as_ref().map(|memory| match memory {
            Ok(image) => MemoryOutcome::Taken { image: image.reference.clone() },
            Err(reason) => MemoryOutcome::Failed { reason: reason.clone() },
        });
        if self.propose(sandbox_id, plan.report(Ok(disk), outcome, now_ms())).await?
            && let Some(image) = temporary
        {
            retire_image(&self.store, &image.reference).await;
        }
        if has_advanced {
            self.keep_in_history(incarnation).await;
        }
        Ok(())
    }

    /// Checks the manual checkpoints against the size limit before they take space on other nodes.
    async fn admit_checkpoints(
        &self,
        meter: &HistoryMeter<'_>,
        plan: &mut CapturePlan<'_>,
        disk: &SavedDisk,
        memory: Option<&CommittedImage>,
    ) -> Result<(), GroupError> {
        for (id, policy) in plan.checkpoints() {
            if self.is_low_on_disk() {
                plan.refuse(id.0, LOW_DISK.to_owned());
                continue;
            }
            let mut layers = meter.layers(disk).await;
            layers.extend(memory.filter(|_| !policy.is_nothing()).map(retained_memory));
            let command = HistoryCommand::Admit { id, layers };
            let admit = RegionCommand::History { sandbox_id: meter.sandbox_id, command, now_ms: now_ms() };
            if let RegionOutcome::Rejected(rejection) = self.region.propose(admit).await? {
                plan.refuse(id.0, rejection.to_string());
            }
        }
        Ok(())
    }

    /// Replicates the images and records the disk's holders.
    async fn replicate_capture(
        &self,
        plan: &mut CapturePlan<'_>,
        disk: &mut SavedDisk,
        memory: Option<&CommittedImage>,
    ) {
        if let Some(memory) = memory {
            let holders = self.replicate(&memory.reference, plan.memory_replicas()).await;
            plan.check_memory(&holders, &self.replicator.live_nodes());
        }
        // A rollback should not have to wait for the unpacking, unless that costs each checkpoint a copy of a large file.
        let unpack = async {
            if !plan.checkpoints().is_empty()
                && !Box::pin(has_patches(&self.store, &disk.image)).await.unwrap_or(false)
                && let Err(error) = self.replicator.prepare(self.me, &disk.image).await
            {
                warn!(image = %disk.image, error, "cannot unpack a checkpoint; a rollback will retry");
            }
        };
        let (holders, ()) = tokio::join!(self.replicate(&disk.image, plan.disk_replicas()), unpack);
        // A runtime without checkpoints keeps the image in its own engine, which cannot replicate it.
        if disk.mark.is_some() {
            plan.check_disk(&holders, &self.replicator.live_nodes());
        }
        disk.holders = holders;
    }

    async fn register_snapshots(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        plan: &mut CapturePlan<'_>,
        disk: &SavedDisk,
        memory: Option<&CommittedImage>,
    ) -> Result<(), GroupError> {
        for (id, name, policy) in plan.snapshots() {
            let memory = memory.filter(|_| !policy.is_nothing()).map(|memory| SnapshotMemory {
                image: memory.reference.clone(),
                bytes: memory.bytes,
                resumes_by_default: policy == MemoryPolicy::Required,
            });
            match register_snapshot(&self.cluster, &self.region, sandbox_id, record, id, name, disk, memory)
                .await?
            {
                Ok(()) => info!(%sandbox_id, name, "snapshot created"),
                Err(reason) => plan.refuse(id.0, reason),
            }
        }
        Ok(())
    }

    /// Returns whether the report was applied.
    async fn propose(&self, sandbox_id: SandboxId, report: RegionCommand) -> Result<bool, GroupError> {
        let RegionOutcome::Rejected(rejection) = self.region.propose(report).await? else { return Ok(true) };
        debug!(%sandbox_id, %rejection, "capture report rejected");
        Ok(false)
    }
}

fn retained_memory(memory: &CommittedImage) -> RetainedLayer {
    retained(&memory.reference, memory.bytes)
}
