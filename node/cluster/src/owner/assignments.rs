//! Computes this node's assignments from the region state and sends them to the runner. Updates are
//! incremental, so creation latency does not grow with the number of sandboxes on the node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use atoll_api::durability::OnPartition;
use atoll_api::ids::{Generation, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::state::region::{Checkpoint, RegionState, SandboxRecord, Seen, Warm};
use atoll_reconciler::{Assignment, CaptureRequest, CheckpointPolicy, CheckpointTaken, Origin};
use atoll_runtime::Kept;
use atoll_store::names::image_name;
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::Owner;
use super::specs::Specs;

/// Interval between full resyncs, in case a change was missed.
const TICK: Duration = Duration::from_secs(2);

/// The assignments as of one version of the replica.
#[derive(Default)]
struct Followed {
    seen: Seen,
    assignments: BTreeMap<SandboxId, Arc<Assignment>>,
    /// Sandboxes whose assignment also depends on volumes, buckets or secrets.
    dependent: BTreeSet<SandboxId>,
}

impl Owner {
    pub fn follow_placements(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut changes = self.region.changes();
            let mut news_of_secrets = self.secrets.changes();
            let mut tick = tokio::time::interval(TICK);
            let mut followed = Followed::default();
            loop {
                tokio::select! {
                    _ = cancel.cancelled() => return,
                    _ = tick.tick() => followed = Followed::default(),
                    changed = changes.changed() => if changed.is_err() { return },
                    changed = news_of_secrets.changed(), if self.secrets.is_awaited() => if changed.is_err() { return },
                }
                news_of_secrets.borrow_and_update();
                changes.borrow_and_update();
                if self.catch_up(&mut followed) == Some(true) {
                    self.runner.set_wanted(followed.assignments.values().cloned().collect());
                }
            }
        })
    }

    /// Returns all assignments, or `None` until the replica is initialized. An empty list would make the
    /// runner remove every sandbox.
    pub(super) fn wanted(&self) -> Option<Vec<Arc<Assignment>>> {
        let mut followed = Followed::default();
        self.catch_up(&mut followed)?;
        Some(followed.assignments.into_values().collect())
    }

    /// Updates the cache and returns whether it changed. See [`Owner::desired_assignments`] for the meaning
    /// of `None`.
    fn catch_up(&self, followed: &mut Followed) -> Option<bool> {
        let mut specs = self.specs.lock().unwrap_or_else(PoisonError::into_inner);
        let (looked_at, is_whole) = self.region.read(|state| {
            state.ordinal?;
            // A node that the region does not know yet owns nothing, but must not remove its sandboxes for that reason.
            state.nodes.get(&self.me)?;
            let mut ids = std::mem::take(&mut followed.dependent);
            let is_whole = state.changed_since(&followed.seen).map(|changed| ids.extend(changed)).is_none();
            if is_whole {
                ids.extend(followed.assignments.keys());
                ids.extend(state.assignments(self.me).map(|(sandbox_id, _)| sandbox_id));
            }
            followed.seen = state.seen();
            let is_mine = |record: &&SandboxRecord| record.has_node() && record.placement.node_id == self.me;
            let look_at = |sandbox_id: SandboxId| {
                let record = state.sandboxes.get(&sandbox_id).filter(is_mine);
                followed.dependent.extend(record.filter(|record| is_dependent(record)).map(|_| sandbox_id));
                let record = record.filter(|record| is_ready(state, record));
                (sandbox_id, record.map(|record| self.assignment(&mut specs, state, sandbox_id, record)))
            };
            Some((ids.into_iter().map(look_at).collect::<Vec<_>>(), is_whole))
        })?;
        if is_whole {
            specs.forget_others();
        }
        // Credentials are added afterwards, to avoid reading the cluster state while holding the region's
        // lock.
        let (mut told, mut is_news) = (BTreeSet::new(), is_whole);
        for (sandbox_id, assignment) in looked_at {
            let assignment =
                assignment.and_then(|assignment| self.with_keys(assignment, &mut told)).map(Arc::new);
            is_news |= followed.assignments.get(&sandbox_id) != assignment.as_ref();
            match assignment {
                Some(assignment) => followed.assignments.insert(sandbox_id, assignment),
                None => followed.assignments.remove(&sandbox_id),
            };
        }
        self.secrets.forget_others(&told);
        Some(is_news)
    }

    /// Adds bucket credentials and secrets, and records sandboxes that use secrets in `with_secrets`. Returns
    /// `None` while the secrets are unavailable.
    fn with_keys(&self, mut assignment: Assignment, told: &mut BTreeSet<SandboxId>) -> Option<Assignment> {
        let Assignment { sandbox_id, generation, phase, desired, spec, .. } = &mut assignment;
        if !spec.buckets.is_empty() {
            self.buckets.tell(&mut Arc::make_mut(spec).buckets);
        }
        if spec.secrets.is_empty() {
            return Some(assignment);
        }
        told.insert(*sandbox_id);
        let is_new =
            *generation == Generation::FIRST && *phase == Phase::Pending && *desired != Desired::Deleted;
        self.secrets.tell(*sandbox_id, is_new, Arc::make_mut(spec)).then_some(assignment)
    }

    fn assignment(
        &self,
        specs: &mut Specs,
        state: &RegionState,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> Assignment {
        // If its volumes have failed over, the sandbox's mounts are stale. It stops here, and follows the
        // volumes on its next start.
        let wants_memory = matches!(record.desired, Desired::Running | Desired::Paused);
        let is_left_behind = wants_memory && state.is_left_behind(sandbox_id, record);
        Assignment {
            sandbox_id,
            generation: record.placement.generation,
            spec: specs.of(&self.home, sandbox_id, record),
            desired: if is_left_behind { Desired::Stopped } else { record.desired },
            desired_version: record.desired_version,
            phase: record.phase.clone(),
            made_by_version: record.storage.restored_version.max(1),
            capture: record.capture_wanted().map(|number| CaptureRequest {
                number,
                name: image_name(record.organization_id, sandbox_id),
                with_memory: record.is_memory_wanted(),
            }),
            checkpoint: self.wanted_checkpoint(sandbox_id, record),
            resizing: record.resize.previous.is_some(),
            memory: record.storage.memory.clone(),
            is_spared: is_spared(record),
            origin: match record.origin.warm {
                Some(Warm { claim_id: Some(_), .. }) => Origin::Claimed,
                Some(Warm { claim_id: None, .. }) | None => Origin::Asked,
            },
        }
    }

    /// Returns `None` for sandboxes that never fail over: warm pool members, linked sandboxes and those being
    /// deleted or archived.
    pub(super) fn wanted_checkpoint(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> Option<CheckpointPolicy> {
        let is_kept = record.member_of().is_none()
            && record.spec.link.is_none()
            && !matches!(record.desired, Desired::Deleted | Desired::Archived)
            && self.captures.are_checkpoints_known();
        let last = |checkpoint: &Checkpoint| CheckpointTaken {
            kept: Kept { reference: checkpoint.image.clone(), bytes: checkpoint.bytes },
            mark: checkpoint.mark,
        };
        let interval_s = record.durability().checkpoint_interval_s;
        is_kept.then(|| CheckpointPolicy {
            name: image_name(record.organization_id, sandbox_id),
            every: (interval_s > 0).then(|| Duration::from_secs(interval_s.into())),
            last: record.storage.checkpoint.as_ref().filter(|checkpoint| checkpoint.mark != 0).map(last),
            is_behind: record.storage.is_unsaved || record.storage.checkpoint_failure.is_some(),
        })
    }
}

fn is_dependent(record: &SandboxRecord) -> bool {
    let spec = &record.spec;
    !(spec.volumes.is_none() && spec.buckets.is_empty() && spec.secrets.is_empty())
}

/// Returns whether the sandbox can be assigned. A sandbox that waits for its disk (a fork or a pending build)
/// can only be deleted. A new sandbox also waits until its volumes are running.
fn is_ready(state: &RegionState, record: &SandboxRecord) -> bool {
    let runs =
        |volume: SandboxId| state.sandboxes.get(&volume).is_some_and(|volume| volume.phase == Phase::Running);
    let may_mount = record.phase != Phase::Pending
        || record.desired == Desired::Deleted
        || record.spec.volumes.mounted().iter().all(|mounted| runs(mounted.volume));
    may_mount && !record.is_disk_awaited()
}

/// Returns whether the sandbox keeps running during a partition. A sandbox that mounts a volume is always
/// fenced, because the volume may fail over and must not be written here.
pub(super) fn is_spared(record: &SandboxRecord) -> bool {
    record.durability().on_partition == OnPartition::KeepRunning && record.spec.volumes.mounted().is_empty()
}
