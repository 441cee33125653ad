//! Compares a checkpoint with another checkpoint, or with the live disk.

use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{CheckpointId, ImageRef};
use atoll_cluster::owner::disk_saver::Disk;
use atoll_consensus::state::region::{HistoryEntry, SandboxRecord};
use atoll_images::history::{DiffOptions, diff};
use atoll_ops::{OpError, SandboxReference, regional as ops};
use tokio::time::Instant;

use super::disk_source::DiskSource;
use super::history::find_checkpoint;
use crate::region::RegionHandler;

/// Time limit for saving the live disk, which leaves time for the comparison.
const SAVE_TIMEOUT: Duration = Duration::from_secs(20);

impl RegionHandler {
    pub(crate) async fn diff_checkpoints(
        &self,
        caller: &Caller,
        ops::DiffCheckpoints { sandbox, from, to, path, limit, with_patches }: ops::DiffCheckpoints,
    ) -> Result<ops::CheckpointDiff, OpError> {
        let view = self.find_latest(caller, &sandbox).await?;
        let record = &view.record;
        let to = to.map(|to| find_checkpoint(record, &to)).transpose()?;
        let from = match (from, to) {
            (Some(from), _) => find_checkpoint(record, &from)?,
            (None, Some(to)) => previous_checkpoint(record, to.id)?,
            (None, None) => record.storage.history.baseline().ok_or_else(|| {
                OpError::BadRequest(format!(
                    "the sandbox has no checkpoint to compare with; create one with `atoll checkpoint create {}`",
                    record.name
                ))
            })?,
        };
        let new_image = match to {
            Some(to) => to.disk.image.clone(),
            None => self.live_image(caller, &view.sandbox_id.into()).await?,
        };
        let old = self.store.resolve_files(&from.disk.image).await.map_err(diff_failed)?;
        let new = self.store.resolve_files(&new_image).await.map_err(diff_failed)?;
        let options = DiffOptions { scope: path, limit: limit as usize, with_patches };
        let diff = diff(&self.store, record.organization_id, &old.layers, &new.layers, options).await;
        Ok(ops::CheckpointDiff { from: from.id, to: to.map(|to| to.id), diff: diff.map_err(diff_failed)? })
    }

    /// Returns an image with every change made before this call. It is the sandbox's restore point, which is not part
    /// of the history and therefore counts toward none of its limits.
    async fn live_image(&self, caller: &Caller, sandbox: &SandboxReference) -> Result<ImageRef, OpError> {
        let (view, source) = self.find_disk(caller, sandbox).await?;
        if let DiskSource::Image(disk) = source {
            return Ok(disk.image);
        }
        if !view.record.takes_restore_points() {
            return Err(OpError::BadRequest("a linked sandbox can compare only its checkpoints".into()));
        }
        let disk = Disk::for_diff(view.sandbox_id, &view.record);
        self.disks.save(vec![disk], Instant::now() + SAVE_TIMEOUT).await?;
        let record = self.find(caller, sandbox)?.record;
        let saved = record.restore_point().ok_or_else(|| diff_failed("the disk is not ready; try again"))?;
        Ok(saved.image.clone())
    }
}

fn previous_checkpoint(record: &SandboxRecord, id: CheckpointId) -> Result<&HistoryEntry, OpError> {
    let previous = record.storage.history.entries.iter().take_while(|entry| entry.id != id).last();
    previous.ok_or_else(|| {
        OpError::BadRequest("this is the oldest checkpoint; choose another to compare it with".into())
    })
}

fn diff_failed(error: impl std::fmt::Display) -> OpError {
    OpError::unavailable(format!("cannot compare the files: {error}"), 5)
}
