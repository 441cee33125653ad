//! Saves a sandbox's disk as an image. Captures and checkpoints extend the same chain of layers, so each reads
//! only the changes since the previous one.

use std::time::Duration;

use atoll_images::store::BlobWriter;
use atoll_runtime::{
    Changes, CommittedImage, Flush, Image, Incarnation, Layer, LayerFormat, LayerTar, RuntimeError,
    Unsupported,
};

use super::Operations;
use super::rendezvous::Participant;
use crate::assignment::{CaptureRequest, Captured, CheckpointPolicy, CheckpointTaken};
use crate::memory_image;
use crate::reconcile::{OperationError, Quiesce};

/// Bounds pre-copy rounds, because a program may write faster than its disk can be read.
const MAX_PRECOPY_ROUNDS: usize = 3;
/// A small round can follow an even smaller one that spent a long time hashing.
const CHEAP_ROUND_BYTES: u64 = 16 << 20;
/// How long a frozen sandbox waits for the rest of its joint checkpoint. This exceeds the runtime's own wait for a volume.
const JOINT_FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// The base for the next checkpoint layer.
struct CheckpointBase {
    /// The sandbox's image, compacted.
    base: Image,
    /// The last checkpoint's layers on top of the image.
    layers: Vec<Layer>,
    /// The last checkpoint's mark. If `None`, the next checkpoint contains the whole disk.
    mark: Option<u64>,
}

struct DiskDiff {
    layer: BlobWriter,
    /// See [`Changes`].
    mark: u64,
    replaces: Option<u32>,
}

impl Operations {
    /// Saves the disk as an image on this node and, if requested, the memory from the same point in time. The
    /// sandbox is frozen only during the read.
    pub(crate) async fn capture(
        &self,
        incarnation: Incarnation,
        request: &CaptureRequest,
        mode: Quiesce,
    ) -> Result<Captured, OperationError> {
        let name = &request.name;
        let (last, restore_point_ms) = (request.last.clone(), request.restore_point_ms);
        let policy = CheckpointPolicy {
            name: name.clone(),
            interval: None,
            last,
            restore_point_ms,
            is_stale: false,
            is_joint: false,
            format: request.format,
        };
        let taken_at_ms = self.chains.advance_time(incarnation, restore_point_ms);
        let memory = match request.with_memory {
            false => None,
            true => self.copy_memory(incarnation).await?,
        };
        let (disk, mark) = match memory {
            None => self.capture_disk(incarnation, &policy, mode).await?,
            // The memory copy has paused the sandbox, which must resume even if its disk is unchanged.
            Some(_) => {
                let capture = async { Ok(self.capture_disk(incarnation, &policy, Quiesce::Already).await) };
                self.while_quiesced(incarnation, mode, capture).await??
            }
        };
        let memory = match memory {
            Some(Ok(layer)) => {
                let (images, mounts) = (&*self.images, &self.mounts);
                let image = memory_image::save_for_fork(layer, images, mounts, incarnation, name).await;
                Some(image.map_err(|error| error.to_string()))
            }
            Some(Err(reason)) => Some(Err(reason)),
            None => None,
        };
        if let Some(Err(reason)) = &memory {
            tracing::warn!(reason, "cannot copy the sandbox's memory");
        }
        Ok(Captured { disk, mark, taken_at_ms, memory })
    }

    /// Returns `None` on the shared kernel. The inner error is a message for the user.
    async fn copy_memory(
        &self,
        incarnation: Incarnation,
    ) -> Result<Option<Result<LayerTar, String>>, OperationError> {
        let Some(memory_images) = self.runtime.memory_images() else { return Ok(None) };
        match memory_images.copy_memory(incarnation).await {
            Ok(copied) => Ok(copied.map(Ok)),
            // The core retries after resuming the sandbox.
            Err(error @ (RuntimeError::Unleased | RuntimeError::TimedOut(_))) => Err(error.into()),
            Err(error) => Ok(Some(Err(error.to_string()))),
        }
    }

    /// Returns an image of the disk, and its mark if the runtime has checkpoints.
    async fn capture_disk(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
        mode: Quiesce,
    ) -> Result<(CommittedImage, Option<u64>), OperationError> {
        let policy = self.at_head(incarnation, policy);
        let extended = self.extend_chain(incarnation, &policy, mode, Flush::Required).await?;
        let taken = match (extended, &policy.last) {
            (Some(taken), _) => taken,
            (None, Some(last)) if self.is_intact(incarnation, &policy).await? => last.clone(),
            (None, Some(_)) => self.checkpoint_quiesced(incarnation, &policy, mode).await?,
            (None, None) => {
                let commit = self.commit(incarnation, &policy.name);
                return Ok((self.while_quiesced(incarnation, mode, commit).await?, None));
            }
        };
        Ok((taken.image, Some(taken.mark)))
    }

    /// Returns an image of the disk, or `None` if the checkpoint in `policy` is still current.
    pub(crate) async fn checkpoint(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
        mode: Quiesce,
    ) -> Result<Option<CheckpointTaken>, OperationError> {
        self.checkpoint_with(incarnation, policy, mode, None).await
    }

    /// Like [`Operations::checkpoint`], as a part of a joint checkpoint if there is a `participant`.
    pub(crate) async fn checkpoint_with(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
        mode: Quiesce,
        participant: Option<Participant>,
    ) -> Result<Option<CheckpointTaken>, OperationError> {
        let head = self.at_head(incarnation, policy);
        let taken = match participant {
            Some(participant) => self.extend_chain_jointly(incarnation, &head, mode, participant).await?,
            None => self.extend_chain(incarnation, &head, mode, Flush::BestEffort).await?,
        };
        let is_recorded = head.last == policy.last;
        // A stale checkpoint is replicated again, which is impossible if one of its layers is gone.
        if taken.is_some() || head.last.is_none() || is_recorded && !policy.is_stale {
            return Ok(taken);
        }
        match self.is_intact(incarnation, &head).await? {
            true => Ok(head.last.filter(|_| !is_recorded)),
            false => self.checkpoint_quiesced(incarnation, &head, mode).await.map(Some),
        }
    }

    /// Replaces the recorded checkpoint with the newest image of the disk.
    fn at_head(&self, incarnation: Incarnation, policy: &CheckpointPolicy) -> CheckpointPolicy {
        let last = self.chains.head(incarnation).or_else(|| policy.last.clone());
        CheckpointPolicy { last, ..policy.clone() }
    }

    /// Returns whether the layers of `policy.last` can be reused.
    async fn is_intact(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
    ) -> Result<bool, OperationError> {
        Ok(self.checkpoint_base(incarnation, policy).await?.mark.is_some())
    }

    /// Returns whether a checkpoint after `since` would have changes. Always false if the runtime has no checkpoints.
    pub(crate) async fn has_changed(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        flush: Flush,
    ) -> Result<bool, RuntimeError> {
        match self.runtime.checkpoints() {
            Some(checkpoints) => checkpoints.has_changed(incarnation, since, flush).await,
            None => Ok(false),
        }
    }

    /// Saves the disk changes since `policy.last`. Returns `None` if there are none.
    async fn extend_chain(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
        mode: Quiesce,
        flush: Flush,
    ) -> Result<Option<CheckpointTaken>, OperationError> {
        let Some(precopied) = self.prepare_read(incarnation, policy, mode, flush).await? else {
            return Ok(None);
        };
        if precopied.last != policy.last && self.is_current(incarnation, &precopied).await {
            return Ok(precopied.last);
        }
        self.checkpoint_quiesced(incarnation, &precopied, mode).await.map(Some)
    }

    /// Like [`Operations::extend_chain`], but reads the disk as it is at a moment when all participants are frozen.
    async fn extend_chain_jointly(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
        mode: Quiesce,
        participant: Participant,
    ) -> Result<Option<CheckpointTaken>, OperationError> {
        let precopied = self.prepare_read(incarnation, policy, mode, Flush::BestEffort).await?;
        let has_unread_changes = precopied.as_ref().is_some_and(|precopied| precopied.last == policy.last);
        let latest = precopied.as_ref().unwrap_or(policy);
        let parent = self.checkpoint_base(incarnation, latest).await?;
        let Some(frozen) = participant.prepared(precopied.is_some()).await else { return Ok(None) };
        let read = async {
            tokio::time::timeout(JOINT_FREEZE_TIMEOUT, frozen.wait()).await.map_err(|_| {
                RuntimeError::TimedOut("a volume or another sandbox that mounts it did not freeze".into())
            })?;
            if !has_unread_changes && self.is_current(incarnation, latest).await {
                return Ok(None);
            }
            self.read_changes(incarnation, parent.mark, policy.format).await.map(Some)
        };
        match self.while_quiesced(incarnation, mode, read).await? {
            Some(read) => self.stack(incarnation, &parent, read, &policy.name).await.map(Some),
            None => Ok(precopied.and_then(|precopied| precopied.last)),
        }
    }

    /// Pre-copies large changes, and returns the policy to continue with. Returns `None` if the disk has not changed.
    async fn prepare_read(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
        mode: Quiesce,
        flush: Flush,
    ) -> Result<Option<CheckpointPolicy>, OperationError> {
        let since = policy.last.as_ref().map(|last| last.mark);
        if !self.has_changed(incarnation, since, flush).await.map_err(unreadable)? {
            return Ok(None);
        }
        self.ensure_space(incarnation, since).await.map_err(unreadable)?;
        Ok(Some(match mode {
            Quiesce::Already => policy.clone(),
            Quiesce::ByFreezing => self.precopy(incarnation, policy).await,
        }))
    }

    /// Returns whether the disk is known to be unchanged since `policy.last`.
    async fn is_current(&self, incarnation: Incarnation, policy: &CheckpointPolicy) -> bool {
        let since = policy.last.as_ref().map(|last| last.mark);
        matches!(self.has_changed(incarnation, since, Flush::BestEffort).await, Ok(false))
    }

    /// Fails if the changes cannot fit in the store, before the sandbox is frozen or anything is written.
    async fn ensure_space(&self, incarnation: Incarnation, since: Option<u64>) -> Result<(), RuntimeError> {
        let Some(space) = self.images.disk_space() else { return Ok(()) };
        let Some(checkpoints) = self.runtime.checkpoints() else { return Ok(()) };
        match checkpoints.oversized_changes(incarnation, since, space.writable_bytes()).await {
            Ok(Some(bytes)) => space.ensure(bytes).map_err(|error| RuntimeError::disk_full(&error)),
            // Without an estimate, the store still stops the write at the reserve.
            Ok(None) | Err(_) => Ok(()),
        }
    }

    /// Saves the bulk of a large change set while the sandbox keeps running. The next checkpoint builds on
    /// `last` in the returned policy. Call [`Operations::has_changed`] immediately before this.
    pub(crate) async fn precopy(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
    ) -> CheckpointPolicy {
        let mut policy = self.at_head(incarnation, policy);
        let mut round_bytes = Vec::new();
        while is_converging(&round_bytes) {
            match self.precopy_round(incarnation, &policy).await {
                Ok(Some((checkpoint, bytes))) => {
                    policy.last = Some(checkpoint);
                    round_bytes.push(bytes);
                }
                Ok(None) => break,
                Err(error) => {
                    tracing::debug!(?error, "pre-copy failed");
                    break;
                }
            }
            let mark = policy.last.as_ref().map(|last| last.mark);
            if !matches!(self.has_changed(incarnation, mark, Flush::BestEffort).await, Ok(true)) {
                break;
            }
        }
        policy
    }

    /// Returns the checkpoint and the size of its new layer.
    async fn precopy_round(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
    ) -> Result<Option<(CheckpointTaken, u64)>, OperationError> {
        let Some(checkpoints) = self.runtime.checkpoints() else { return Ok(None) };
        let parent = self.checkpoint_base(incarnation, policy).await?;
        let changes = match checkpoints.read_ahead(incarnation, parent.mark, policy.format).await? {
            None => return Ok(None),
            Some(changes) => self.read(changes).await,
        };
        let read = match changes {
            Ok(read) => read,
            // Fall back to a full read, as in `read_changes`.
            Err(error) if parent.mark.is_some() && !matches!(error, RuntimeError::DiskFull(_)) => {
                tracing::debug!(%error, "falling back to a full pre-copy");
                match checkpoints.read_ahead(incarnation, None, policy.format).await? {
                    None => return Ok(None),
                    Some(changes) => self.read(changes).await?,
                }
            }
            Err(error) => return Err(error.into()),
        };
        let bytes = read.layer.written();
        Ok(Some((self.stack(incarnation, &parent, read, &policy.name).await?, bytes)))
    }

    /// Saves the changes since the last checkpoint while the sandbox is quiesced.
    async fn checkpoint_quiesced(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
        mode: Quiesce,
    ) -> Result<CheckpointTaken, OperationError> {
        let parent = self.checkpoint_base(incarnation, policy).await?;
        let read = self
            .while_quiesced(incarnation, mode, self.read_changes(incarnation, parent.mark, policy.format))
            .await?;
        self.stack(incarnation, &parent, read, &policy.name).await
    }

    async fn checkpoint_base(
        &self,
        incarnation: Incarnation,
        policy: &CheckpointPolicy,
    ) -> Result<CheckpointBase, OperationError> {
        let base = self.compacted_base(incarnation).await?;
        let Some(last) = &policy.last else {
            return Ok(CheckpointBase { base, layers: Vec::new(), mark: None });
        };
        let image = self.images.resolve(&last.image.reference).await.ok();
        let layers = image.as_ref().and_then(|image| image.layers.strip_prefix(base.layers.as_slice()));
        Ok(match layers {
            Some(layers) if self.has_blobs(layers).await => {
                CheckpointBase { layers: layers.to_vec(), base, mark: Some(last.mark) }
            }
            _ => CheckpointBase { base, layers: Vec::new(), mark: None },
        })
    }

    /// Returns the sandbox's image, with some layers merged if it has too many.
    async fn compacted_base(&self, incarnation: Incarnation) -> Result<Image, RuntimeError> {
        let base = self.runtime.base(incarnation).await?;
        let merged = |layers: &[Layer]| -> Vec<Layer> {
            layers.iter().filter(|layer| !base.layers.contains(layer)).copied().collect()
        };
        let layers = match self.chains.compacted(incarnation, &base.layers) {
            Some(layers) if self.has_blobs(&merged(&layers)).await => layers,
            _ => self.images.compact(&base.layers).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot merge the layers of the sandbox's image");
                self.chains.set_compaction_failed(incarnation);
                base.layers.clone()
            }),
        };
        self.chains.set_compacted(incarnation, base.layers.clone(), layers.clone());
        Ok(Image { layers, ..base })
    }

    /// A layer without a replica is gone for good once the store has found it corrupt.
    async fn has_blobs(&self, layers: &[Layer]) -> bool {
        for layer in layers {
            if self.images.open(&layer.blob).await.is_err() {
                return false;
            }
        }
        true
    }

    async fn stack(
        &self,
        incarnation: Incarnation,
        parent: &CheckpointBase,
        read: DiskDiff,
        name: &str,
    ) -> Result<CheckpointTaken, OperationError> {
        let DiskDiff { layer, mark, replaces } = read;
        let layers = &parent.layers;
        let retained = replaces.map_or(Some(0), |replaced| layers.len().checked_sub(replaced as usize));
        let retained =
            retained.ok_or_else(|| OperationError::Transient("the base checkpoint has changed".into()))?;
        let image = self.images.stack(&parent.base, &layers[..retained], layer, name).await?;
        let (guard, taken) = (self.images.retain(&image), CheckpointTaken { image, mark });
        self.chains.set_head(incarnation, taken.clone(), guard);
        Ok(taken)
    }

    /// Reads a disk while its sandbox cannot change it.
    async fn while_quiesced<T>(
        &self,
        incarnation: Incarnation,
        mode: Quiesce,
        read: impl Future<Output = Result<T, RuntimeError>>,
    ) -> Result<T, OperationError> {
        if mode == Quiesce::Already {
            return Ok(read.await?);
        }
        self.runtime.pause(incarnation).await?;
        let read = read.await;
        // Resume even if the read failed. If this also fails, the core assumes that the sandbox may be
        // frozen.
        self.runtime.resume(incarnation).await?;
        read.map_err(unreadable)
    }

    async fn read_changes(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        format: LayerFormat,
    ) -> Result<DiskDiff, RuntimeError> {
        match self.read_since(incarnation, since, format).await {
            Err(error) if since.is_some() && !matches!(error, RuntimeError::DiskFull(_)) => {
                tracing::debug!(%error, "falling back to a full disk read");
                self.read_since(incarnation, None, format).await
            }
            read => read,
        }
    }

    async fn read_since(
        &self,
        incarnation: Incarnation,
        since: Option<u64>,
        format: LayerFormat,
    ) -> Result<DiskDiff, RuntimeError> {
        let checkpoints = self.runtime.checkpoints().ok_or(Unsupported::Checkpoints)?;
        self.read(checkpoints.changes(incarnation, since, format).await?).await
    }

    async fn read(&self, changes: Changes) -> Result<DiskDiff, RuntimeError> {
        let Changes { layer, mark, replaces, is_repair } = changes;
        if is_repair {
            self.metrics.save_repairs.inc();
        }
        Ok(DiskDiff { layer: self.images.read_layer(layer).await?, mark, replaces })
    }

    /// Saves the whole disk, for runtimes without incremental checkpoints.
    async fn commit(&self, incarnation: Incarnation, name: &str) -> Result<CommittedImage, RuntimeError> {
        if let Some(engine) = self.runtime.engine_commits()
            && let Some(image) = engine.commit_image(incarnation, name).await?
        {
            return Ok(image);
        }
        let base = self.runtime.base(incarnation).await?;
        let layer = self.images.read_layer(self.runtime.commit(incarnation).await?).await?;
        self.images.stack(&base, &[], layer, name).await
    }
}

/// Returns whether another pre-copy round is likely to shorten the freeze, given the size of each round so far. Every
/// round is stored and replicated.
fn is_converging(round_bytes: &[u64]) -> bool {
    match round_bytes {
        [] | [_] => true,
        [.., previous, last] => {
            round_bytes.len() < MAX_PRECOPY_ROUNDS && *last <= CHEAP_ROUND_BYTES.max(previous / 2)
        }
    }
}

/// Converts an error that has not left the sandbox frozen.
fn unreadable(error: RuntimeError) -> OperationError {
    match error.into() {
        OperationError::Transient(reason) => OperationError::Unreadable(reason),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn precopy_continues_only_while_its_rounds_shrink_or_are_cheap() {
        const MIB: u64 = 1 << 20;
        assert!(is_converging(&[]) && is_converging(&[200 * MIB]));
        assert!(is_converging(&[200 * MIB, 100 * MIB]) && is_converging(&[MIB, 10 * MIB]));
        assert!(!is_converging(&[200 * MIB, 150 * MIB]));
        assert!(!is_converging(&[MIB; MAX_PRECOPY_ROUNDS]));
    }
}
