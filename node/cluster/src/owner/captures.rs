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
    CaptureOutcome, CapturePurpose, Checkpoint, MemoryOutcome, RegionCommand, RegionOutcome, SandboxRecord,
};
use atoll_images::store::{Origin, Reference, Store};
use atoll_reconciler::{Captured, CheckpointTaken};
use atoll_runtime::Kept;
use atoll_store::bucket::Bucket;
use atoll_store::copies::{Copies, forget, supersede};
use tracing::{debug, info, warn};

/// A failure reason can quote a path in the sandbox, and every replica stores it.
const REASON_CHARS_MAX: usize = 500;
const NO_REPLICA: &str = "no other node accepted a replica; check their logs and free disk space";

pub struct Captures {
    me: NodeId,
    cluster: ClusterGroup,
    region: RegionGroup,
    copies: Copies,
    store: Store,
    /// Whether a bucket receives each checkpoint that is recorded.
    has_bucket: bool,
    /// Captures being completed. Used to deduplicate the runner's repeated reports.
    under_way: Mutex<BTreeSet<(SandboxId, u64)>>,
}

impl Captures {
    pub fn new(cluster: ClusterGroup, copies: Copies, store: Store, bucket: Option<&Bucket>) -> Captures {
        let (me, region) = (copies.me, copies.region.clone());
        Captures {
            me,
            cluster,
            region,
            copies,
            store,
            has_bucket: bucket.is_some(),
            under_way: Mutex::default(),
        }
    }

    pub async fn settle(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        number: u64,
        result: Result<Captured, String>,
    ) {
        let key = (sandbox_id, number);
        if !self.under_way.lock().unwrap_or_else(PoisonError::into_inner).insert(key) {
            return;
        }
        self.settle_alone(sandbox_id, generation, number, result).await;
        self.under_way.lock().unwrap_or_else(PoisonError::into_inner).remove(&key);
    }

    /// Returns whether all nodes run a release that supports checkpoints.
    pub fn are_checkpoints_known(&self) -> bool {
        self.cluster.supports(Feature::Checkpoints)
    }

    /// Replicates a checkpoint and records it. If this fails, the next checkpoint includes the same changes.
    pub async fn keep_checkpoint(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        taken: CheckpointTaken,
    ) {
        let CheckpointTaken { kept: Kept { reference, bytes }, mark } = taken;
        // Prefer the holders of the last checkpoint, which need only the changes since then.
        let known = self.region.read(|state| {
            let record = state.sandboxes.get(&sandbox_id)?;
            Some((record.restore_point().cloned(), record.durability().copies))
        });
        let Some((last, copies)) = known else { return };
        // The clock of an earlier owner may be ahead of this one's.
        let taken_at_ms = last.as_ref().map_or(0, |last| last.taken_at_ms + 1).max(now_ms());
        let near = last.as_ref().map(|last| last.holders.clone()).unwrap_or_default();
        let old = last.as_ref().map(|last| last.image.clone());
        let mut holders = self.copies.copy_unnamed(&reference, &near, copies, old.as_deref()).await;
        // Replacing a replicated checkpoint with a local one would leave nothing to fail over to.
        if holders.is_empty() && !self.has_bucket && self.is_replicated(last.as_ref()) {
            warn!(%sandbox_id, reason = NO_REPLICA, "checkpoint failed");
            return self.report_failure(sandbox_id, generation, NO_REPLICA.to_owned()).await;
        }
        holders.insert(self.me);
        supersede(&self.store, old.as_deref());
        // The region state tracks which checkpoint is in the bucket.
        let checkpoint = Checkpoint { image: reference, bytes, taken_at_ms, holders, mark, in_bucket: None };
        self.report_checkpoint(sandbox_id, generation, checkpoint).await;
    }

    fn is_replicated(&self, checkpoint: Option<&Checkpoint>) -> bool {
        checkpoint
            .is_some_and(|checkpoint| self.region.read(|state| state.is_held_beside(self.me, checkpoint)))
    }

    /// Records the checkpoint of a stopped sandbox. Returns whether the sandbox can and must now be marked as saved.
    pub(super) async fn keep_final_checkpoint(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        taken: Option<CheckpointTaken>,
    ) -> bool {
        let image = taken.as_ref().map(|taken| taken.kept.reference.clone());
        if let Some(taken) = taken {
            self.keep_checkpoint(sandbox_id, generation, taken).await;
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
                    && !state.is_held_beside(self.me, last)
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
            let reason = reason.chars().take(REASON_CHARS_MAX).collect();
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
            number: 0,
            outcome,
            refused: BTreeMap::new(),
            now_ms: now_ms(),
            memory: None,
        };
        match self.region.propose(report).await {
            Ok(RegionOutcome::Applied) => {}
            Ok(RegionOutcome::Rejected(rejection)) => debug!(%sandbox_id, %rejection, "checkpoint report rejected"),
            Err(error) => debug!(%sandbox_id, %error, "checkpoint report not delivered; the next checkpoint supersedes it"),
        }
    }

    /// Tags the image so that it survives until its snapshot is registered, even if the sandbox is deleted
    /// first.
    fn name_here(&self, image: &str) {
        let named = image.parse::<Reference>().and_then(|name| {
            name.digest().map(|digest| self.store.set_name(&name, digest, Origin::Given)).transpose()
        });
        if let Err(error) = named {
            warn!(image, %error, "cannot tag a snapshot's memory image");
        }
    }

    async fn settle_alone(
        &self,
        sandbox_id: SandboxId,
        generation: Generation,
        number: u64,
        result: Result<Captured, String>,
    ) {
        let Some(record) = self.region.read(|state| state.sandboxes.get(&sandbox_id).cloned()) else {
            return;
        };
        let asked: Vec<&CapturePurpose> =
            record.storage.captures.range(..=number).map(|(_, purpose)| purpose).collect();
        if asked.is_empty() {
            return;
        }
        let (mut refused, mut memory, mut is_memory_kept) = (BTreeMap::new(), None, false);
        let outcome = match result {
            Err(reason) => CaptureOutcome::Failed { reason },
            Ok(Captured { disk: Kept { reference, bytes }, memory: copied }) => {
                let of_snapshot = copied.as_ref().and_then(|copied| {
                    let Kept { reference, bytes } = copied.as_ref().ok()?.clone();
                    Some(SnapshotMemory { image: reference, bytes })
                });
                memory = copied.map(|copied| match copied {
                    Ok(kept) => MemoryOutcome::Taken { image: kept.reference },
                    Err(reason) => MemoryOutcome::Failed { reason },
                });
                let is_in_snapshot = |purpose: &&CapturePurpose| matches!(purpose, CapturePurpose::Snapshot { memory, .. } if !memory.is_nothing());
                is_memory_kept = asked.iter().any(is_in_snapshot);
                if let Some(SnapshotMemory { image, .. }) = &of_snapshot
                    && is_memory_kept
                {
                    self.name_here(image);
                    self.copies.copy(image, record.durability().copies).await;
                }
                // Replicate captures that must outlive this node. Forks do not need this, because they soon
                // have their own disk.
                let is_to_last = asked.iter().any(|purpose| !matches!(purpose, CapturePurpose::Fork { .. }));
                let mut holders = BTreeSet::from([self.me]);
                if is_to_last {
                    holders.extend(self.copies.copy(&reference, record.durability().copies).await);
                }
                // An archive replaces the last checkpoint.
                let loses_replica = holders.len() == 1
                    && asked.contains(&&CapturePurpose::Archive)
                    && self.is_replicated(record.storage.checkpoint.as_ref());
                let taken_at_ms = now_ms();
                let checkpoint =
                    Checkpoint { image: reference, bytes, taken_at_ms, holders, mark: 0, in_bucket: None };
                for purpose in asked {
                    let CapturePurpose::Snapshot { id, name, memory } = purpose else { continue };
                    let memory = of_snapshot.clone().filter(|_| !memory.is_nothing());
                    let entered =
                        enter_snapshot(&self.cluster, sandbox_id, &record, *id, name, &checkpoint, memory);
                    match entered.await {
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
            number,
            outcome,
            refused,
            now_ms: now_ms(),
            memory: memory.clone(),
        };
        match self.region.propose(report).await {
            Ok(RegionOutcome::Applied) => {
                // The memory image is large, and is needed only by forks that have not started yet.
                if let Some(MemoryOutcome::Taken { image }) = memory.filter(|_| !is_memory_kept) {
                    forget(&self.store, &image).await;
                }
            }
            Ok(RegionOutcome::Rejected(rejection)) => {
                debug!(%sandbox_id, number, %rejection, "capture report rejected")
            }
            Err(error) => warn!(%sandbox_id, number, %error, "capture not delivered, it will be sent again"),
        }
    }
}

/// Looks up a snapshot by name in the sandbox's organization.
pub fn snapshot_named(state: &ClusterState, record: &SandboxRecord, name: &str) -> Option<SnapshotRecord> {
    state.snapshot_named(record.organization_id, name).cloned()
}

/// Registers a disk as a snapshot in the catalogue. Idempotent. The inner error is a message for the user.
pub async fn enter_snapshot(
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
    let made = SnapshotRecord::given(id, checkpoint.image.clone(), record.spec.resources, now_ms());
    let snapshot = SnapshotRecord {
        entrypoint: record.spec.entrypoint.clone(),
        default_user: record.spec.user.clone(),
        allow_sudo: record.spec.allow_sudo,
        source: SnapshotSource::Sandbox { sandbox_id },
        organization_id: Some(record.organization_id),
        size_bytes: Some(checkpoint.bytes),
        memory,
        ..made
    };
    debug!(%sandbox_id, name, image = snapshot.image, "registering a snapshot");
    let command = ClusterCommand::CreateSnapshot { name: name.to_owned(), snapshot: Box::new(snapshot) };
    Ok(match cluster.propose(command).await? {
        ClusterOutcome::Applied => Ok(()),
        ClusterOutcome::Rejected(rejection) => Err(rejection.to_string()),
    })
}
