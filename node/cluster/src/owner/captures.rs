//! Completes the runner's disk and memory captures: replicates the image, registers any snapshots in the
//! catalogue, then reports to the region. After a failure, every step is retried when the runner repeats its
//! report.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use atoll_api::ids::{Generation, NodeId, SandboxId};
use atoll_api::sandbox::{Phase, Placement};
use atoll_common::clock::now_ms;
use atoll_consensus::Feature;
use atoll_consensus::group::{ClusterGroup, GroupError, RegionGroup};
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterOutcome, ClusterState, SnapshotMemory, SnapshotRecord, SnapshotSource,
};
use atoll_consensus::state::region::{
    CaptureKind, CaptureOutcome, CapturePurpose, Checkpoint, Footprint, HistoryCommand, MemoryOutcome,
    RegionCommand, RegionOutcome, SandboxRecord,
};
use atoll_images::store::{Origin, Reference, Store};
use atoll_reconciler::{Captured, CheckpointTaken};
use atoll_runtime::CommittedImage;
use atoll_store::bucket::Bucket;
use atoll_store::replicator::{Replicator, retire_image, supersede};
use atoll_store::retention::fetch_base;
use tracing::{debug, info, warn};

use super::checkpoint_size::{disk_layers, retained};

/// A failure reason can quote a path in the sandbox, and every replica stores it.
const MAX_REASON_CHARS: usize = 500;
const NO_REPLICA: &str = "no other node accepted a replica; check their logs and free disk space";
/// Histories are never evicted, so they stop growing before the runner has to freeze sandboxes that write.
const HISTORY_FREE_BYTES_MIN: u64 = 2 << 30;
const LOW_DISK: &str = "the node's disk is nearly full; delete checkpoints or sandboxes, or add disk space";

pub struct Captures {
    me: NodeId,
    cluster: ClusterGroup,
    region: RegionGroup,
    replicator: Replicator,
    store: Store,
    /// Whether a bucket receives each checkpoint that is recorded.
    has_bucket: bool,
    /// Captures being completed. Used to deduplicate the runner's repeated reports.
    in_progress: Mutex<BTreeSet<(SandboxId, u64)>>,
}

impl Captures {
    pub fn new(
        cluster: ClusterGroup,
        replicator: Replicator,
        store: Store,
        bucket: Option<&Bucket>,
    ) -> Captures {
        let (me, region) = (replicator.me, replicator.region.clone());
        Captures {
            me,
            cluster,
            region,
            replicator,
            store,
            has_bucket: bucket.is_some(),
            in_progress: Mutex::default(),
        }
    }

    pub async fn complete(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        number: u64,
        result: Result<Captured, String>,
    ) {
        let key = (sandbox_id, number);
        if !self.in_progress.lock().unwrap_or_else(PoisonError::into_inner).insert(key) {
            return;
        }
        self.complete_inner(sandbox_id, generation, number, result).await;
        self.in_progress.lock().unwrap_or_else(PoisonError::into_inner).remove(&key);
    }

    /// Returns whether all nodes can checkpoint renamed image directories, and none may be rolled back.
    pub fn supports_dir_redirects(&self) -> bool {
        self.cluster.supports(Feature::DirRedirects)
    }

    /// Returns whether all nodes run a release that supports checkpoints.
    pub fn supports_checkpoints(&self) -> bool {
        self.cluster.supports(Feature::Checkpoints)
    }

    /// Replicates a checkpoint and records it. If this fails, the next checkpoint includes the same changes.
    pub async fn commit_checkpoint(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        taken: CheckpointTaken,
    ) {
        let CheckpointTaken { image: CommittedImage { reference, bytes }, mark } = taken;
        // Prefer the holders of the last checkpoint, which need only the changes since then.
        let current = self.region.read(|state| {
            let record = state.sandboxes.get(&sandbox_id)?;
            Some((record.restore_point().cloned(), record.durability().copies))
        });
        let Some((last, replicas)) = current else { return };
        // The clock of an earlier owner may be ahead of this one's.
        let taken_at_ms = last.as_ref().map_or(0, |last| last.taken_at_ms + 1).max(now_ms());
        let preferred = last.as_ref().map(|last| last.holders.clone()).unwrap_or_default();
        let old = last.as_ref().map(|last| last.image.clone());
        fetch_base(&self.store, &reference).await;
        let mut holders =
            self.replicator.copy_unnamed(&reference, &preferred, replicas, old.as_deref()).await;
        // Replacing a replicated checkpoint with a local one would leave nothing to fail over to.
        if holders.is_empty() && !self.has_bucket && self.is_replicated(last.as_ref()) {
            warn!(%sandbox_id, reason = NO_REPLICA, "checkpoint failed");
            return self.report_failure(sandbox_id, generation, NO_REPLICA.to_owned()).await;
        }
        holders.insert(self.me);
        supersede(&self.store, old.as_deref());
        // The region state tracks which checkpoint is in the bucket.
        let checkpoint =
            Checkpoint { image: reference, bytes, taken_at_ms, holders, mark: Some(mark), in_bucket: None };
        self.report_checkpoint(sandbox_id, generation, checkpoint).await;
        self.keep_in_history(sandbox_id).await;
    }

    /// Retains the recorded checkpoint if the sandbox has an automatic history.
    async fn keep_in_history(&self, sandbox_id: SandboxId) {
        let wanted = self.region.read(|state| {
            let record = state.sandboxes.get(&sandbox_id).filter(|record| record.history_length() > 0)?;
            Some((record.spec.image.clone(), record.storage.checkpoint.clone()?))
        });
        let Some((snapshot, last)) = wanted.filter(|_| self.cluster.supports(Feature::CheckpointHistory))
        else {
            return;
        };
        if self.is_low_on_disk() {
            warn!(%sandbox_id, reason = LOW_DISK, "checkpoint not added to the history");
            return;
        }
        let layers = disk_layers(&self.store, &snapshot, &last.image, last.bytes).await;
        let command = HistoryCommand::Keep { id: uuid::Uuid::new_v4(), image: last.image, layers };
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

    /// Checks a capture's manual checkpoints against the size limit. Returns the refused ones, with the reasons.
    async fn admit_checkpoints(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        purposes: &[&CapturePurpose],
        result: &Result<Captured, String>,
    ) -> Result<BTreeMap<uuid::Uuid, String>, GroupError> {
        let mut refused = BTreeMap::new();
        let Ok(Captured { disk, memory }) = result else { return Ok(refused) };
        for purpose in purposes {
            let CapturePurpose::Checkpoint { id, memory: policy, .. } = purpose else { continue };
            if self.is_low_on_disk() {
                refused.insert(*id, LOW_DISK.to_owned());
                continue;
            }
            let mut layers = disk_layers(&self.store, &record.spec.image, &disk.reference, disk.bytes).await;
            if let Some(Ok(memory)) = memory
                && !policy.is_nothing()
            {
                layers.push(retained(&memory.reference, memory.bytes));
            }
            let command = HistoryCommand::Admit { id: *id, layers };
            let admit = RegionCommand::History { sandbox_id, command, now_ms: now_ms() };
            if let RegionOutcome::Rejected(rejection) = self.region.propose(admit).await? {
                refused.insert(*id, rejection.to_string());
            }
        }
        Ok(refused)
    }

    fn is_low_on_disk(&self) -> bool {
        self.store.free_bytes().is_ok_and(|free| free < HISTORY_FREE_BYTES_MIN)
    }

    fn is_replicated(&self, checkpoint: Option<&Checkpoint>) -> bool {
        checkpoint
            .is_some_and(|checkpoint| self.region.read(|state| state.has_other_replica(self.me, checkpoint)))
    }

    /// Records the checkpoint of a stopped sandbox. Returns whether the sandbox can and must now be marked as saved.
    pub(super) async fn commit_final_checkpoint(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        taken: Option<CheckpointTaken>,
    ) -> bool {
        let image = taken.as_ref().map(|taken| taken.image.reference.clone());
        if let Some(taken) = taken {
            self.commit_checkpoint(sandbox_id, generation, taken).await;
        }
        self.region.read(|state| {
            let Some(SandboxRecord { phase, storage, .. }) = state.sandboxes.get(&sandbox_id) else {
                return false;
            };
            let is_recorded =
                image.is_none_or(|image| storage.checkpoint.as_ref().is_some_and(|last| last.image == image));
            // The report of the stop itself may still be in flight.
            let is_unmarked = storage.is_unsaved
                || storage.checkpoint_failure.is_some()
                || matches!(phase, Phase::Stopping | Phase::Lost);
            // If the peers have refused the replica, a failover would use the bucket's older copy until the upload is done.
            let awaits_upload = |last: &Checkpoint| {
                state.nodes.len() > 2
                    && last.in_bucket.is_some()
                    && !last.is_in_bucket()
                    && !state.has_other_replica(self.me, last)
            };
            is_recorded && is_unmarked && !storage.checkpoint.as_ref().is_some_and(awaits_upload)
        })
    }

    pub(super) async fn report_checkpoint(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        checkpoint: Checkpoint,
    ) {
        self.report_outcome(sandbox_id, generation, CaptureOutcome::Taken(checkpoint)).await;
    }

    pub(super) async fn report_failure(&self, sandbox_id: SandboxId, generation: Generation, reason: String) {
        if self.cluster.supports(Feature::CheckpointStatus) {
            let reason = reason.chars().take(MAX_REASON_CHARS).collect();
            self.report_outcome(sandbox_id, generation, CaptureOutcome::Failed { reason }).await;
        }
    }

    /// Clears a recorded failure after the runner has found that the last checkpoint has all changes.
    pub(super) async fn report_unchanged(&self, sandbox_id: SandboxId, generation: Generation) {
        let last = self.region.read(|state| state.sandboxes.get(&sandbox_id)?.storage.checkpoint.clone());
        if let Some(last) = last {
            // The smallest step, so that this report cannot replace a newer checkpoint.
            let confirmed = Checkpoint { taken_at_ms: last.taken_at_ms + 1, ..last };
            self.report_checkpoint(sandbox_id, generation, confirmed).await;
        }
    }

    async fn report_outcome(&self, sandbox_id: SandboxId, generation: Generation, outcome: CaptureOutcome) {
        let placement = Placement { node_id: self.me, generation };
        let report = RegionCommand::ReportCapture {
            sandbox_id,
            placement,
            kind: CaptureKind::RestorePoint,
            outcome,
            refused: BTreeMap::new(),
            now_ms: now_ms(),
            memory: None,
        };
        match self.region.propose(report).await {
            Ok(RegionOutcome::Applied) => {}
            Ok(RegionOutcome::Rejected(rejection)) => {
                debug!(%sandbox_id, %rejection, "checkpoint report rejected")
            }
            Err(error) => {
                debug!(%sandbox_id, %error, "checkpoint report not delivered; the next checkpoint supersedes it")
            }
        }
    }

    /// Tags the image so that it survives until its snapshot is registered, even if the sandbox is deleted
    /// first.
    fn tag_locally(&self, image: &str) {
        // Docker Engine stores its own images.
        let Some(name) = image.parse().ok().filter(Reference::is_local) else { return };
        let tagged =
            name.digest().map(|digest| self.store.set_name(&name, digest, Origin::Given)).transpose();
        if let Err(error) = tagged {
            warn!(image, %error, "cannot tag a captured image");
        }
    }

    /// Replicates an image if one of its purposes must outlive this node, and returns the other nodes that have
    /// it. Forks need no replica, because they soon have their own checkpoints.
    async fn replicate(
        &self,
        record: &SandboxRecord,
        image: &str,
        purposes: &[&CapturePurpose],
    ) -> BTreeSet<NodeId> {
        // These nodes already have the earlier layers.
        let earlier =
            record.restore_point().or(record.storage.history.entries.last().map(|entry| &entry.disk));
        let preferred = earlier.map(|earlier| earlier.holders.clone()).unwrap_or_default();
        let copies = record.durability().copies;
        if purposes
            .iter()
            .any(|purpose| matches!(purpose, CapturePurpose::Snapshot { .. } | CapturePurpose::Archive))
        {
            self.tag_locally(image);
            fetch_base(&self.store, image).await;
            self.replicator.copy_preferring(image, &preferred, copies).await
        } else if purposes.iter().any(|purpose| is_checkpoint(purpose)) {
            fetch_base(&self.store, image).await;
            self.replicator.copy_unnamed(image, &preferred, copies, None).await
        } else {
            BTreeSet::new()
        }
    }

    /// Unpacks a manual checkpoint in advance, so that a rollback does not wait for that.
    async fn unpack_for_rollback(&self, image: &str, purposes: &[&CapturePurpose]) {
        if purposes.iter().any(|purpose| is_checkpoint(purpose))
            && let Err(error) = self.replicator.prepare(self.me, image).await
        {
            warn!(image, error, "cannot unpack a checkpoint; a rollback will retry");
        }
    }

    async fn complete_inner(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        number: u64,
        result: Result<Captured, String>,
    ) {
        let Some(record) = self.region.read(|state| state.sandboxes.get(&sandbox_id).cloned()) else {
            return;
        };
        let mut purposes: Vec<&CapturePurpose> =
            record.storage.captures.range(..=number).map(|(_, purpose)| purpose).collect();
        if purposes.is_empty() {
            return;
        }
        let mut refused = match self.admit_checkpoints(sandbox_id, &record, &purposes, &result).await {
            Ok(refused) => refused,
            Err(error) => {
                warn!(%sandbox_id, number, %error, "cannot admit a checkpoint yet");
                return;
            }
        };
        // A refused checkpoint is neither replicated nor unpacked.
        purposes.retain(
            |purpose| !matches!(purpose, CapturePurpose::Checkpoint { id, .. } if refused.contains_key(id)),
        );
        let (mut memory, mut retains_memory) = (None, false);
        let outcome = match result {
            Err(reason) => CaptureOutcome::Failed { reason },
            Ok(Captured { disk: CommittedImage { reference, bytes }, memory: copied }) => {
                let snapshot_memory = copied.as_ref().and_then(|copied| {
                    let CommittedImage { reference, bytes } = copied.as_ref().ok()?.clone();
                    Some(SnapshotMemory { image: reference, bytes })
                });
                memory = copied.map(|copied| match copied {
                    Ok(stored) => MemoryOutcome::Taken { image: stored.reference },
                    Err(reason) => MemoryOutcome::Failed { reason },
                });
                let taken_at_ms = now_ms();
                let with_memory: Vec<_> =
                    purposes.iter().copied().filter(|it| !it.memory().is_nothing()).collect();
                retains_memory = with_memory.iter().any(|purpose| purpose.forks().is_empty());
                if let Some(SnapshotMemory { image, .. }) = &snapshot_memory {
                    self.replicate(&record, image, &with_memory).await;
                }
                let (mut holders, ()) = tokio::join!(
                    self.replicate(&record, &reference, &purposes),
                    self.unpack_for_rollback(&reference, &purposes),
                );
                // An archive replaces the last checkpoint, and so does a rollback.
                let lacks_replica =
                    holders.is_empty() && self.is_replicated(record.storage.checkpoint.as_ref());
                let loses_replica = lacks_replica && purposes.contains(&&CapturePurpose::Archive);
                if lacks_replica {
                    for (id, _) in record.pending_checkpoints() {
                        refused.entry(id).or_insert_with(|| NO_REPLICA.to_owned());
                    }
                }
                holders.insert(self.me);
                let checkpoint =
                    Checkpoint { image: reference, bytes, taken_at_ms, holders, mark: None, in_bucket: None };
                for purpose in purposes {
                    let CapturePurpose::Snapshot { id, name, memory } = purpose else { continue };
                    let memory = snapshot_memory.clone().filter(|_| !memory.is_nothing());
                    let registration =
                        register_snapshot(&self.cluster, sandbox_id, &record, *id, name, &checkpoint, memory);
                    match registration.await {
                        Ok(Ok(())) => info!(%sandbox_id, name, "snapshot created"),
                        Ok(Err(reason)) => {
                            refused.insert(*id, reason);
                        }
                        Err(error) => {
                            warn!(%sandbox_id, name, %error, "cannot register the snapshot yet");
                            return;
                        }
                    }
                }
                if loses_replica {
                    CaptureOutcome::Failed { reason: NO_REPLICA.to_owned() }
                } else {
                    CaptureOutcome::Taken(checkpoint)
                }
            }
        };
        let placement = Placement { node_id: self.me, generation };
        let report = RegionCommand::ReportCapture {
            sandbox_id,
            placement,
            kind: CaptureKind::Requested(number),
            outcome,
            refused,
            now_ms: now_ms(),
            memory: memory.clone(),
        };
        match self.region.propose(report).await {
            Ok(RegionOutcome::Applied) => {
                // The memory image is large, and is needed only by forks that have not started yet.
                if let Some(MemoryOutcome::Taken { image }) = memory.filter(|_| !retains_memory) {
                    retire_image(&self.store, &image).await;
                }
            }
            Ok(RegionOutcome::Rejected(rejection)) => {
                debug!(%sandbox_id, number, %rejection, "capture report rejected")
            }
            Err(error) => warn!(%sandbox_id, number, %error, "capture not delivered, it will be sent again"),
        }
    }
}

fn is_checkpoint(purpose: &CapturePurpose) -> bool {
    matches!(purpose, CapturePurpose::Checkpoint { .. })
}

/// Looks up a snapshot by name in the sandbox's organization.
pub fn snapshot_named(state: &ClusterState, record: &SandboxRecord, name: &str) -> Option<SnapshotRecord> {
    state.snapshot_named(record.organization_id, name).cloned()
}

/// Registers a disk as a snapshot in the catalogue. Idempotent. The inner error is a message for the user.
pub async fn register_snapshot(
    cluster: &ClusterGroup,
    sandbox_id: SandboxId,
    record: &SandboxRecord,
    id: uuid::Uuid,
    name: &str,
    checkpoint: &Checkpoint,
    memory: Option<SnapshotMemory>,
) -> Result<Result<(), String>, GroupError> {
    cluster.linearize().await?;
    match cluster.read(|state| snapshot_named(state, record, name)) {
        Some(snapshot) if snapshot.id == id => return Ok(Ok(())),
        Some(_) => return Ok(Err(format!("a snapshot named {name} already exists"))),
        None => {}
    }
    let base = SnapshotRecord::preloaded(id, checkpoint.image.clone(), record.spec.resources, now_ms());
    let snapshot = SnapshotRecord {
        entrypoint: record.spec.entrypoint.clone(),
        default_user: record.spec.user.clone(),
        allow_sudo: record.spec.allow_sudo,
        source: SnapshotSource::Sandbox { sandbox_id },
        organization_id: Some(record.organization_id),
        size_bytes: Some(checkpoint.bytes),
        memory,
        ..base
    };
    debug!(%sandbox_id, name, image = snapshot.image, "registering a snapshot");
    let command = ClusterCommand::CreateSnapshot { name: name.to_owned(), snapshot: Box::new(snapshot) };
    Ok(match cluster.propose(command).await? {
        ClusterOutcome::Applied => Ok(()),
        ClusterOutcome::Rejected(rejection) => Err(rejection.to_string()),
    })
}
