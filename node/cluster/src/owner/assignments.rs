//! Computes this node's assignments from the region state and sends them to the runner. Updates are
//! incremental, so creation latency does not grow with the number of sandboxes on the node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::durability::OnPartition;
use atoll_api::egress::EgressPolicy;
use atoll_api::ids::{Generation, OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::state::change_log::ChangeCursor;
use atoll_consensus::state::cluster::UnknownOrganization;
use atoll_consensus::state::region::{RegionState, SandboxRecord, SavedDisk, Warm};
use atoll_reconciler::{Assignment, Assignments, CaptureRequest, CheckpointPolicy, CheckpointTaken, Origin};
use atoll_runtime::{CommittedImage, Incarnation, LayerFormat};
use atoll_store::names::image_name;
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::Owner;
use super::egress_policies::{ClusterInputs, intercept_http, with_organization_policy};
use super::specs::SpecCache;
use crate::ticker::ticker;

/// Interval between full resyncs, in case a change was missed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(2);
/// The interval while neither replica changes.
const IDLE_RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// A node with many sandboxes waits at least this long for each, and meanwhile resyncs only the active ones.
const INTERVAL_PER_SANDBOX: Duration = Duration::from_millis(50);

/// The assignments as of one version of the replica.
#[derive(Default)]
struct AssignmentCache {
    seen: ChangeCursor,
    assignments: BTreeMap<SandboxId, Arc<Assignment>>,
    /// Sandboxes whose assignment also depends on volumes, buckets or secrets.
    dependent: BTreeSet<SandboxId>,
    /// See [`Assignments::superseded`].
    superseded: BTreeMap<SandboxId, Generation>,
}

impl AssignmentCache {
    fn all(&self) -> Assignments {
        let superseded =
            self.superseded.iter().map(|(&sandbox_id, &generation)| Incarnation { sandbox_id, generation });
        Assignments { placed: self.assignments.values().cloned().collect(), superseded: superseded.collect() }
    }
}

impl Owner {
    pub fn sync_assignments(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut changes = self.region.changes();
            let mut cluster_changes = self.cluster.changes();
            let mut inputs = ClusterInputs::default();
            self.cluster.read(|state| inputs.update(state));
            let mut tick = ticker(RESYNC_INTERVAL);
            let mut cache = AssignmentCache::default();
            let (mut resynced_indexes, mut resynced_at) = (None, Instant::now());
            let mut rebuilt_at = resynced_at;
            loop {
                tokio::select! {
                    _ = cancel.cancelled() => return,
                    _ = tick.tick() => {
                        let indexes = Some((*changes.borrow(), *self.cluster.changes().borrow()));
                        if indexes != resynced_indexes || resynced_at.elapsed() >= IDLE_RESYNC_INTERVAL {
                            (resynced_indexes, resynced_at) = (indexes, Instant::now());
                            if rebuilt_at.elapsed() >= INTERVAL_PER_SANDBOX * cache.assignments.len() as u32 {
                                (cache, rebuilt_at) = (AssignmentCache::default(), resynced_at);
                            } else {
                                let active = |state: &RegionState| Vec::from_iter(state.active_assignments(self.me).map(|(id, _)| id));
                                cache.dependent.extend(self.region.read(active));
                            }
                        }
                    }
                    changed = changes.changed() => if changed.is_err() { return },
                    changed = cluster_changes.changed() => match changed {
                        Err(_) => return,
                        Ok(()) if self.cluster.read(|state| inputs.update(state)) => cache = AssignmentCache::default(),
                        Ok(()) if self.secrets.has_waiters() => {}
                        Ok(()) => continue,
                    },
                }
                changes.borrow_and_update();
                if self.refresh(&mut cache) == Some(true) {
                    self.runner.set_assignments(cache.all());
                }
            }
        })
    }

    /// Returns all assignments, or `None` until the replica is initialized. An empty list would make the
    /// runner remove every sandbox.
    pub(super) fn desired_assignments(&self) -> Option<Assignments> {
        let mut cache = AssignmentCache::default();
        self.refresh(&mut cache)?;
        Some(cache.all())
    }

    /// Updates the cache and returns whether it changed. See [`Owner::desired_assignments`] for the meaning
    /// of `None`.
    fn refresh(&self, cache: &mut AssignmentCache) -> Option<bool> {
        let (mut specs, superseded_before) = (self.specs.lock(), cache.superseded.clone());
        let (updates, is_full_resync) = self.region.read(|state| {
            state.ordinal?;
            // A node that the region does not know yet owns nothing, but must not remove its sandboxes for that reason.
            state.nodes.get(&self.me)?;
            let mut ids = std::mem::take(&mut cache.dependent);
            let is_full_resync =
                state.changed_since(&cache.seen).map(|changed| ids.extend(changed)).is_none();
            if is_full_resync {
                ids.extend(cache.assignments.keys().chain(cache.superseded.keys()));
                let superseded =
                    state.sandboxes.iter().filter(|(_, record)| record.superseded_on(self.me).is_some());
                ids.extend(superseded.map(|(sandbox_id, _)| sandbox_id));
                ids.extend(state.assignments(self.me).map(|(sandbox_id, _)| sandbox_id));
            }
            cache.seen = state.change_cursor();
            let compute = |sandbox_id: SandboxId| {
                let record = state.sandboxes.get(&sandbox_id);
                let superseded = record.and_then(|record| record.superseded_on(self.me));
                match superseded {
                    Some(disk) => cache.superseded.insert(sandbox_id, disk.placement.generation),
                    None => cache.superseded.remove(&sandbox_id),
                };
                let record = record.filter(|record| record.is_on(self.me));
                cache.dependent.extend(record.filter(|record| is_dependent(record)).map(|_| sandbox_id));
                let record = record.filter(|record| is_ready(state, record));
                (
                    sandbox_id,
                    record.map(|record| {
                        (record.organization_id, self.assignment(&mut specs, state, sandbox_id, record))
                    }),
                )
            };
            Some((ids.into_iter().map(compute).collect::<Vec<_>>(), is_full_resync))
        })?;
        if is_full_resync {
            specs.evict_unused();
            self.egress_policies.prune();
        }
        // Credentials are added afterwards, to avoid reading the cluster state while holding the region's
        // lock.
        let (mut with_secrets, mut has_changes) =
            (BTreeSet::new(), is_full_resync || cache.superseded != superseded_before);
        for (sandbox_id, assignment) in updates {
            self.egress_policies.publish(sandbox_id);
            let assignment = assignment
                .and_then(|(organization_id, assignment)| {
                    let assignment = self.with_credentials(assignment, &mut with_secrets)?;
                    self.with_egress_policies(assignment, organization_id)
                })
                .map(Arc::new);
            has_changes |= cache.assignments.get(&sandbox_id) != assignment.as_ref();
            match assignment {
                Some(assignment) => cache.assignments.insert(sandbox_id, assignment),
                None => cache.assignments.remove(&sandbox_id),
            };
        }
        self.secrets.retain(|id| with_secrets.contains(id) || cache.assignments.contains_key(id));
        Some(has_changes)
    }

    /// Adds bucket credentials and secrets, and records sandboxes that use secrets in `with_secrets`. Returns
    /// `None` while the secrets are unavailable.
    fn with_credentials(
        &self,
        mut assignment: Assignment,
        with_secrets: &mut BTreeSet<SandboxId>,
    ) -> Option<Assignment> {
        let is_new = is_new(&assignment);
        let Assignment { sandbox_id, spec, .. } = &mut assignment;
        if !spec.buckets.is_empty() {
            self.buckets.add_credentials(&mut Arc::make_mut(spec).buckets);
        }
        if spec.secrets.is_empty() {
            return Some(assignment);
        }
        with_secrets.insert(*sandbox_id);
        self.secrets.apply_to_spec(*sandbox_id, is_new, Arc::make_mut(spec)).then_some(assignment)
    }

    /// Adds the organization's egress policy, the included rule sets and the interception that the rules need. Returns
    /// `None` while a new sandbox waits for its organization, its rule sets or its CA to be replicated.
    fn with_egress_policies(
        &self,
        mut assignment: Assignment,
        organization_id: OrganizationId,
    ) -> Option<Assignment> {
        if assignment.spec.kind.is_volume() {
            return Some(assignment);
        }
        let own = &assignment.spec.egress;
        match self.cluster.read(|state| with_organization_policy(state, organization_id, own)) {
            Ok(egress) if egress == *own => {}
            Ok(egress) => Arc::make_mut(&mut assignment.spec).egress = egress,
            Err(UnknownOrganization) if is_new(&assignment) => return None,
            // The runner would remove an existing sandbox that has no assignment.
            Err(UnknownOrganization) => Arc::make_mut(&mut assignment.spec).egress.block_all = true,
        }
        if assignment.spec.egress.policies().any(|policy| policy.includes().next().is_some()) {
            let egress = &mut Arc::make_mut(&mut assignment.spec).egress;
            if self.egress_policies.expand_rule_sets(organization_id, egress).is_err() && is_new(&assignment)
            {
                return None;
            }
        }
        if assignment.spec.egress.policies().any(EgressPolicy::needs_interception) {
            let authority = self.secrets.authority(assignment.sandbox_id);
            if authority.is_none() && is_new(&assignment) {
                return None;
            }
            intercept_http(&mut Arc::make_mut(&mut assignment.spec).egress, authority.as_deref());
        }
        Some(assignment)
    }

    fn assignment(
        &self,
        specs: &mut SpecCache,
        state: &RegionState,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> Assignment {
        // If its volumes have failed over, the sandbox's mounts are stale. It stops here, and follows the
        // volumes on its next start.
        let wants_memory = matches!(record.desired, Desired::Running | Desired::Paused);
        let has_stale_mounts = wants_memory && state.is_left_behind(sandbox_id, record);
        Assignment {
            sandbox_id,
            generation: record.placement.generation,
            spec: specs.get_or_build(&self.home, sandbox_id, record),
            desired: if has_stale_mounts { Desired::Stopped } else { record.desired },
            desired_version: record.desired_version,
            phase: record.phase.clone(),
            created_at_version: record.storage.restored_version.unwrap_or(1),
            capture: record.pending_capture().map(|number| CaptureRequest {
                number,
                name: image_name(record.organization_id, sandbox_id),
                with_memory: record.is_memory_requested(),
                last: last_checkpoint(record),
                restore_point_ms: restore_point_ms(record),
                format: LayerFormat::Patches,
            }),
            checkpoint: self.checkpoint_policy(sandbox_id, record),
            resizing: record.resize.previous.is_some(),
            memory: record.memory_to_resume().cloned(),
            is_evicted: record.is_evicted(),
            is_fence_exempt: is_fencing_exempt(record),
            origin: match record.origin.warm {
                Some(Warm { claim_id: Some(_), .. }) => Origin::Claimed,
                Some(Warm { claim_id: None, .. }) | None => Origin::Requested,
            },
        }
    }

    /// Returns `None` for sandboxes that never fail over: warm pool members, linked sandboxes and those being
    /// deleted or archived.
    pub(super) fn checkpoint_policy(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> Option<CheckpointPolicy> {
        let needs_restore_points =
            record.takes_restore_points() && !matches!(record.desired, Desired::Deleted | Desired::Archived);
        let durability = record.durability();
        let interval_s = durability.checkpoint_interval_s;
        needs_restore_points.then(|| CheckpointPolicy {
            name: image_name(record.organization_id, sandbox_id),
            interval: (interval_s > 0).then(|| Duration::from_secs(interval_s.into())),
            last: last_checkpoint(record),
            restore_point_ms: restore_point_ms(record),
            is_stale: record.storage.is_unsaved || record.storage.restore_point_failure.is_some(),
            is_joint: durability.saves_before_reply && interval_s > 0,
            format: LayerFormat::Patches,
        })
    }
}

fn is_new(Assignment { generation, phase, desired, .. }: &Assignment) -> bool {
    *generation == Generation::FIRST && *phase == Phase::Pending && *desired != Desired::Deleted
}

/// Returns the recorded restore point, if it was taken from the sandbox's current disk.
fn last_checkpoint(record: &SandboxRecord) -> Option<CheckpointTaken> {
    as_checkpoint(record.storage.last_restore_point.as_ref()?)
}

/// Returns `None` for an image that the node did not take from its own disk.
pub(super) fn as_checkpoint(saved: &SavedDisk) -> Option<CheckpointTaken> {
    let image = CommittedImage { reference: saved.image.clone(), bytes: saved.bytes };
    Some(CheckpointTaken { image, mark: saved.mark? })
}

pub(super) fn restore_point_ms(record: &SandboxRecord) -> u64 {
    record.restore_point().map_or(0, |last| last.taken_at_ms)
}

fn is_dependent(record: &SandboxRecord) -> bool {
    let spec = &record.spec;
    !(spec.kind.is_plain_sandbox() && spec.buckets.is_empty() && spec.secrets.is_empty())
}

/// Returns whether the sandbox can be assigned. A sandbox that waits for its disk (a fork or a pending build)
/// can only be deleted. A new sandbox also waits until its volumes are running.
fn is_ready(state: &RegionState, record: &SandboxRecord) -> bool {
    let is_running =
        |volume: SandboxId| state.sandboxes.get(&volume).is_some_and(|volume| volume.phase == Phase::Running);
    let may_mount = record.phase != Phase::Pending
        || record.desired == Desired::Deleted
        || record.spec.kind.mounts().iter().all(|mounted| is_running(mounted.volume));
    may_mount && !record.is_disk_awaited()
}

/// Returns whether the sandbox keeps running during a partition. A sandbox that mounts a volume is always
/// fenced, because the volume may fail over and must not be written here.
pub(super) fn is_fencing_exempt(record: &SandboxRecord) -> bool {
    record.durability().on_partition == OnPartition::KeepRunning && record.spec.kind.mounts().is_empty()
}
