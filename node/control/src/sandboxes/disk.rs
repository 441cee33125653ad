//! Operations on a sandbox's disk: snapshot, fork, archive and restore. The owner captures the disk; the operations request that
//! and wait for the result in the local replica.

use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{Generation, NodeId, SandboxId, SnapshotId};
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Desired, Phase, Placement};
use atoll_api::tokens::PreviewToken;
use atoll_cluster::owner::captures::{flatten_disk, register_snapshot, snapshot_named};
use atoll_cluster::owner::disk_saver;
use atoll_common::clock::now_ms;
use atoll_consensus::capture::{Replicas, report_restore_point};
use atoll_consensus::place::Requirements;
use atoll_consensus::state::region::{
    CaptureOutcome, Disk, MemoryPolicy, NewSandbox, RegionCommand, SandboxRecord, SavedDisk, Successor,
};
use atoll_ops::{OpError, RESTORE_POINT_TIMEOUT_MS, SandboxReference, SandboxView, regional as ops};
use tokio::time::Instant;
use tracing::info;

use super::base_images;
use super::disk_source::{DiskSource, fork_source};
use crate::plane::not_found;
use crate::region::{RegionHandler, unavailable};

/// A request returns after this time even if the capture is unfinished. The sandbox's state shows that it is
/// in progress.
pub(crate) const CAPTURE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for taking and replicating a restore point. The rest of the operation's time is for the response.
const RESTORE_POINT_TIMEOUT: Duration = Duration::from_millis(RESTORE_POINT_TIMEOUT_MS - 5_000);
const FORK_WITHOUT_MEMORY: &str =
    "omit memory to copy only the files; copying memory requires the label atoll/isolation: gvisor";
const SNAPSHOT_WITHOUT_MEMORY: &str = "a snapshot with memory needs a running or paused sandbox on gVisor, \
    without volumes or Docker; omit includeMemory to save only the files";
/// Maximum forks named in an error message.
const MAX_LISTED_FORKS: usize = 3;
/// Maximum ancestors returned for one sandbox.
const MAX_ANCESTORS: usize = 1_000;

impl RegionHandler {
    pub(crate) async fn take_snapshot(
        &self,
        caller: &Caller,
        op: ops::Snapshot,
    ) -> Result<SandboxView, OpError> {
        let ops::Snapshot { sandbox, name, memory, requires_memory } = op;
        let sandbox = &sandbox;
        let (view, source) = self.find_disk(caller, sandbox).await?;
        // Mounts are not part of a snapshot, so restored processes would lose access to them.
        let has_mounts = view.record.spec.all_mounts().next().is_some();
        let memory = match memory {
            Some(true) if !has_mounts => self.memory_to_capture(&view.record, None)?,
            _ => MemoryPolicy::Nothing,
        };
        let has_memory = !memory.is_nothing()
            && view.record.isolation().saves_memory()
            && !matches!(source, DiskSource::Image(_));
        if requires_memory && !has_memory {
            return Err(OpError::BadRequest(SNAPSHOT_WITHOUT_MEMORY.to_owned()));
        }
        let memory = if requires_memory { MemoryPolicy::Required } else { memory };
        self.cluster.linearize().await.map_err(unavailable)?;
        if self.cluster.read(|state| snapshot_named(state, &view.record, &name)).is_some() {
            return Err(OpError::Conflict(format!("a snapshot named {name} already exists")));
        }
        self.cluster.read(|state| base_images::authorize_name(state, caller, &name))?;
        let deadline = self.save_before_capture(&view).await?;
        let (sandbox_id, id) = (view.sandbox_id, SnapshotId(uuid::Uuid::new_v4()));
        if let DiskSource::Image(mut disk) = source {
            let started_at = Instant::now();
            let _flattened = flatten_disk(&self.store, &mut disk)
                .await
                .map_err(|message| OpError::unavailable(message, 5))?;
            // A retry would flatten the disk again, and never have time left for the replicas.
            let deadline = deadline + started_at.elapsed();
            self.confirm_replicas(&disk, &Replicas::of_snapshot(&view.record), deadline).await?;
            register_snapshot(&self.cluster, &self.group, sandbox_id, &view.record, id, &name, &disk, None)
                .await
                .map_err(unavailable)?
                .map_err(OpError::Conflict)?;
            return Ok(view);
        }
        self.propose(RegionCommand::SnapshotSandbox { sandbox_id, id, name, now_ms: now_ms(), memory })
            .await?;
        let capture_result = |record: &SandboxRecord| {
            record.storage.snapshot_taken.as_ref().filter(|taken| taken.id == id).cloned()
        };
        let settled =
            self.wait_for(sandbox_id, remaining(deadline), |record| capture_result(record).is_some()).await?;
        let view = settled.ok_or_else(|| not_found(sandbox))?;
        match capture_result(&view.record).and_then(|taken| taken.failure) {
            None => Ok(view),
            Some(_) if view.record.phase == Phase::Lost => {
                Err(OpError::node_lost("before the snapshot was created"))
            }
            Some(reason) => Err(OpError::unavailable(format!("the snapshot was not created: {reason}"), 1)),
        }
    }

    pub(crate) async fn fork(&self, caller: &Caller, fork: ops::Fork) -> Result<SandboxView, OpError> {
        let ops::Fork { sandbox, name, request, memory, target: _ } = fork;
        if let Some(sandbox_id) = request.and_then(|request| self.created_by(caller, request)) {
            return self.wait_until_created(sandbox_id).await;
        }
        let view = self.find_forkable(caller, &sandbox).await?;
        let memory = self.memory_to_capture(&view.record, memory)?;
        let near = self.placement_constraint(&view, view.record.placement.node_id);
        let (parent, source, record) = (view.sandbox_id, fork_source(&view.record), view.record);
        let sandbox_id = super::create::new_sandbox_id(parent.region(), record.is_e2b());
        let name = name.unwrap_or_else(|| sandbox_id.to_string());
        let new = NewSandbox { name, request, ..self.fork_of(record, sandbox_id) };
        // Prefer the parent's node, which already has the disk.
        let near = near?;
        let placed = self.place(Requirements::from(&new.spec), near, |node_id| RegionCommand::ForkSandbox {
            parent,
            sandbox_id,
            sandbox: Box::new(NewSandbox { node_id, ..new.clone() }),
            now_ms: now_ms(),
            memory,
            source,
        });
        let _trace_guard = placed.await?;
        info!(%parent, %sandbox_id, ?memory, "forked");
        let view = self.wait_until_created(sandbox_id).await?;
        let failure = match &view.record.phase {
            Phase::Failed { reason } if view.record.is_disk_awaited() => Some(reason.as_str()),
            _ => view.record.cold_start_since(None),
        };
        let Some(reason) = failure.filter(|_| memory == MemoryPolicy::Required) else { return Ok(view) };
        self.set_desired(sandbox_id, Desired::Deleted).await?;
        Err(OpError::Conflict(format!("the sandbox was not forked: {reason}; {FORK_WITHOUT_MEMORY}")))
    }

    pub(super) async fn find_forkable(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let (view, _) = self.find_disk(caller, sandbox).await?;
        let required = self.cluster.read(|state| state.required_isolation(caller.organization_id));
        if view.record.spec.isolation < required {
            return Err(OpError::Forbidden(format!(
                "the cluster or your organization requires {}, which this sandbox does not use; take a snapshot and create a sandbox from it",
                required.title()
            )));
        }
        Ok(view)
    }

    /// Returns the settings of an unnamed fork.
    pub(super) fn fork_of(&self, mut parent: SandboxRecord, sandbox_id: SandboxId) -> NewSandbox {
        let built_for = self.group.read(|state| state.sandbox_architecture(&parent));
        parent.pass_to(Successor::Fork { built_for });
        NewSandbox {
            organization_id: parent.organization_id,
            name: sandbox_id.to_string(),
            spec: parent.spec,
            labels: parent.labels,
            pinned_labels: parent.pinned_labels,
            public: parent.access.public,
            intervals: parent.intervals,
            preview_token_hash: PreviewToken::derive(self.secrets.current().reveal(), sandbox_id).hash(),
            node_id: parent.placement.node_id,
            destroy_at_ms: parent.destroy_at_ms,
            request: None,
            memory: parent.storage.memory,
        }
    }

    /// Decides whether a fork or snapshot includes memory. Not every isolation level can save memory, and
    /// only the owner knows for certain which level the sandbox uses.
    pub(super) fn memory_to_capture(
        &self,
        parent: &SandboxRecord,
        requested: Option<bool>,
    ) -> Result<MemoryPolicy, OpError> {
        if parent.isolation() == Isolation::Vm {
            let refusal = format!("the memory of a virtual machine cannot be copied: {FORK_WITHOUT_MEMORY}");
            return match requested {
                Some(true) => Err(OpError::Conflict(refusal)),
                Some(false) | None => Ok(MemoryPolicy::Nothing),
            };
        }
        let has_memory = matches!(parent.phase, Phase::Running | Phase::Paused);
        if requested == Some(false) || !has_memory {
            return Ok(MemoryPolicy::Nothing);
        }
        if parent.spec.docker || parent.is_unresponsive() {
            let obstacle = if parent.spec.docker { "Docker" } else { "a hung daemon" };
            let refusal = format!("the memory of a sandbox with {obstacle} cannot be copied; omit memory");
            return requested.map_or(Ok(MemoryPolicy::Nothing), |_| Err(OpError::Conflict(refusal)));
        }
        let saves_memory = self.group.read(|state| {
            let owner = state.nodes.get(&parent.placement.node_id);
            owner.is_some_and(|node| node.isolation_levels().levels().any(Isolation::saves_memory))
        });
        match requested {
            Some(true) if saves_memory => Ok(MemoryPolicy::Required),
            Some(true) => Err(OpError::Conflict(format!(
                "the sandbox shares the kernel of its node, which cannot copy memory: {FORK_WITHOUT_MEMORY}"
            ))),
            _ if saves_memory => Ok(MemoryPolicy::BestEffort),
            _ => Ok(MemoryPolicy::Nothing),
        }
    }

    pub(crate) async fn forks(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<Vec<SandboxView>, OpError> {
        let parent = self.find_latest(caller, sandbox).await?.sandbox_id;
        let forks = self.group.read(|state| {
            let forks =
                state.forks(parent).filter(|(_, fork)| fork.organization_id == caller.organization_id);
            forks.map(|(sandbox_id, record)| self.view(state, sandbox_id, record)).collect()
        });
        Ok(forks)
    }

    pub(crate) async fn ancestors(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<Vec<SandboxView>, OpError> {
        let mut parent = self.find_latest(caller, sandbox).await?.record.origin.parent;
        let mut ancestors = Vec::new();
        while let Some(sandbox_id) = parent.take()
            && ancestors.len() < MAX_ANCESTORS
            && let Ok(view) = self.find(caller, &sandbox_id.into())
        {
            parent = view.record.origin.parent;
            ancestors.push(view);
        }
        Ok(ancestors)
    }

    pub(crate) async fn archive(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let (view, source) = self.find_disk(caller, sandbox).await?;
        if view.record.desired == Desired::Archived {
            return Err(OpError::BadRequest("the sandbox is already archived".to_owned()));
        }
        let deadline = Instant::now() + CAPTURE_TIMEOUT;
        // The state machine rejects any other phase, which should not cost a restore point.
        if *view.record.phase_for_users() == Phase::Stopped {
            self.disks.save(self.disks.volumes_to_save(&view.record), deadline).await?;
        }
        let DiskSource::Image(disk) = source else {
            return self.archive_disk(view.sandbox_id, deadline).await;
        };
        if !self.group.read(|state| state.may_restart(&view.record)) {
            return Err(self.unreachable(&view.record));
        }
        let holders = self.confirm_replicas(&disk, &Replicas::of_snapshot(&view.record), deadline).await?;
        let (sandbox_id, outcome) = (view.sandbox_id, CaptureOutcome::Taken(SavedDisk { holders, ..disk }));
        self.propose(report_restore_point(sandbox_id, view.record.placement, outcome, now_ms())).await?;
        self.propose(RegionCommand::ArchiveLost { sandbox_id, now_ms: now_ms() }).await?;
        self.find(caller, sandbox)
    }

    /// Archives a stopped sandbox without saving its volumes.
    pub(crate) async fn archive_disk(
        &self,
        sandbox_id: SandboxId,
        deadline: Instant,
    ) -> Result<SandboxView, OpError> {
        self.set_desired(sandbox_id, Desired::Archived).await?;
        let settled = self
            .wait_for(sandbox_id, remaining(deadline), |record| {
                record.is_archived() || record.desired != Desired::Archived
            })
            .await?;
        let view = settled.ok_or_else(|| not_found(&sandbox_id))?;
        match &view.record.storage.archive_failure {
            Some(reason) if view.record.desired == Desired::Stopped => Err(OpError::unavailable(
                format!("the sandbox was not archived and remains stopped: {reason}"),
                5,
            )),
            _ => Ok(view),
        }
    }

    /// Restores an archived sandbox on any node with capacity, preferably one that holds its disk.
    pub(crate) async fn restore(&self, view: &SandboxView) -> Result<(), OpError> {
        let SandboxView { sandbox_id, record, .. } = view;
        let (sandbox_id, Disk::Saved(checkpoint)) = (*sandbox_id, &record.storage.disk) else {
            return Err(OpError::Conflict("the sandbox is being archived".to_owned()));
        };
        if !record.is_archived() {
            return Err(OpError::Conflict("the sandbox is being archived".to_owned()));
        }
        let generation = Generation(record.placement.generation.0.saturating_add(1));
        let loads = self.peers.loads();
        let is_live = |node_id: &&NodeId| loads.contains_key(*node_id) || **node_id == self.peers.me();
        let near = checkpoint.holders.iter().find(is_live).copied().unwrap_or(self.peers.me());
        let constraint = self.placement_constraint(view, near)?;
        let needs = self.group.read(|state| Requirements::of(state, record));
        let placed = self.place(needs, constraint, |node_id| RegionCommand::UnarchiveSandbox {
            sandbox_id,
            placement: Placement { node_id, generation },
            now_ms: now_ms(),
        });
        drop(placed.await?);
        Ok(())
    }

    pub(crate) async fn take_restore_point(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let deadline = Instant::now() + RESTORE_POINT_TIMEOUT;
        let view = self.find_latest(caller, sandbox).await?;
        if !view.record.takes_restore_points() {
            return Err(OpError::BadRequest(
                "a linked sandbox has no restore points; take a snapshot instead".into(),
            ));
        }
        let mut disks = self.disks.volumes_to_save(&view.record);
        disks.insert(0, disk_saver::Disk::new(view.sandbox_id, &view.record));
        let disks = disks.into_iter().map(disk_saver::Disk::requiring_flush).collect();
        self.disks.save(disks, deadline).await?;
        self.wait_for_suspension(view.sandbox_id, deadline).await?;
        self.find(caller, sandbox)
    }

    /// Saves what a capture of the sandbox leaves out, and returns the deadline for that capture. This comes first, so
    /// that a failure leaves no snapshot, checkpoint or archive behind.
    pub(super) async fn save_before_capture(&self, view: &SandboxView) -> Result<Instant, OpError> {
        let deadline = Instant::now() + CAPTURE_TIMEOUT;
        let mut disks = self.disks.volumes_to_save(&view.record);
        // Only its final restore point lets a stopped sandbox fail over.
        if view.record.storage.is_unsaved && self.disks.can_replicate() {
            disks.push(disk_saver::Disk::new(view.sandbox_id, &view.record));
        }
        let disks = disks.into_iter().map(disk_saver::Disk::requiring_flush).collect();
        self.disks.save(disks, deadline).await?;
        Ok(deadline)
    }

    /// Finds a sandbox to delete, and fails if it has forks.
    pub(crate) async fn find_without_forks(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let view = self.find_latest(caller, sandbox).await?;
        let forks: Vec<String> = self.group.read(|state| {
            state
                .forks(view.sandbox_id)
                .map(|(_, fork)| fork.name.clone())
                .take(MAX_LISTED_FORKS + 1)
                .collect()
        });
        // A timeout deletes a sandbox regardless of its forks, so a client may also do that earlier.
        if forks.is_empty() || view.record.intervals.timeout.is_some() {
            return Ok(view);
        }
        let more = if forks.len() > MAX_LISTED_FORKS { " and others" } else { "" };
        let named = forks[..forks.len().min(MAX_LISTED_FORKS)].join(", ");
        Err(OpError::BadRequest(format!("the sandbox has forks: delete {named}{more} first")))
    }
}

pub(super) fn remaining(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}
