//! Finds sandboxes in the local replica of this node's region, changes them, and waits for them to change.

mod termination;

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::access::Caller;
use atoll_api::idle::pause_after_seconds;
use atoll_api::ids::{RegionName, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_cluster::context::NodeContext;
use atoll_cluster::routing::activity::Activity;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::region::{Footprint, RegionCommand, RegionOutcome, RegionState, SandboxRecord};
use atoll_ops::builds::{build_of, is_build};
use atoll_ops::*;
use tokio_util::sync::CancellationToken;

use crate::plane::not_found;
use crate::region::{map_rejection, unavailable};

/// The region's sandbox records. Every regional handler reads and changes them through this type.
pub(crate) struct Records {
    pub(crate) region: RegionName,
    pub(crate) group: RegionGroup,
    pub(crate) cluster: ClusterGroup,
    pub(crate) activity: Arc<Activity>,
    /// Cancelled on shutdown. Waiting operations then return the current state.
    pub(crate) draining: CancellationToken,
}

impl Records {
    pub(crate) fn new(node: &NodeContext, activity: Arc<Activity>, draining: CancellationToken) -> Records {
        let (region, group, cluster) = (node.home.clone(), node.region.clone(), node.cluster.clone());
        Records { region, group, cluster, activity, draining }
    }

    pub(crate) async fn find_latest(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        self.linearize().await?;
        self.find(caller, sandbox)
    }

    /// Finds a sandbox for a change that `apply` validates, so a stale record is acceptable. Reads
    /// linearizably only for an unknown ID, which may be new, and for a name, which may have been reused.
    pub(crate) async fn find_for_update(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        if let SandboxReference::Id(_) = sandbox
            && let Ok(view) = self.find(caller, sandbox)
        {
            return Ok(view);
        }
        self.find_latest(caller, sandbox).await
    }

    /// Finds a sandbox, including one that timed out in the queue, so that clients can see why it is gone.
    pub(crate) async fn find_including_timed_out(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let found = self.find_latest(caller, sandbox).await;
        let (Err(OpError::NotFound(_)), SandboxReference::Id(sandbox_id)) = (&found, sandbox) else {
            return found;
        };
        let timed_out = self.group.read(|region| {
            let record = region.timed_out(caller.organization_id, *sandbox_id)?;
            Some(self.view(region, *sandbox_id, record))
        });
        timed_out.map_or(found, Ok)
    }

    pub(crate) fn find(&self, caller: &Caller, sandbox: &SandboxReference) -> Result<SandboxView, OpError> {
        self.group
            .read(|state| {
                let sandbox_id = match sandbox {
                    SandboxReference::Id(id) => *id,
                    SandboxReference::Name(name) => *state.names.get(&caller.organization_id)?.get(name)?,
                };
                let record = state.sandboxes.get(&sandbox_id)?;
                let is_visible = record.organization_id == caller.organization_id
                    && record.desired != Desired::Deleted
                    && record.is_user_sandbox();
                is_visible.then(|| self.view(state, sandbox_id, record))
            })
            .map(|view| self.with_build(view))
            .ok_or_else(|| not_found(sandbox))
    }

    /// Waits until `predicate` holds in the local replica, which already includes this node's proposals. On
    /// timeout or shutdown, returns the sandbox's current state. Returns `None` if it was deleted.
    pub(crate) async fn wait_for(
        &self,
        sandbox_id: SandboxId,
        max_wait: Duration,
        predicate: impl Fn(&SandboxRecord) -> bool,
    ) -> Result<Option<SandboxView>, OpError> {
        let until = Instant::now() + max_wait;
        let mut changes = self.group.changes();
        loop {
            changes.borrow_and_update();
            let remaining = until.saturating_duration_since(Instant::now());
            let is_last_check = remaining.is_zero() || self.draining.is_cancelled();
            // Every commit wakes every waiter, so the record is copied only once it is returned.
            let outcome = self.group.read(|state| match state.sandboxes.get(&sandbox_id) {
                Some(record) if record.desired != Desired::Deleted => {
                    (predicate(record) || is_last_check).then(|| Some(self.view(state, sandbox_id, record)))
                }
                _ => Some(None),
            });
            if let Some(view) = outcome {
                return Ok(view.map(|view| self.with_build(view)));
            }
            let changed = tokio::time::timeout(remaining, changes.changed());
            if let Some(Ok(Err(_closed))) = self.draining.run_until_cancelled(changed).await {
                return Err(OpError::unavailable("node is stopping", 1));
            }
        }
    }

    pub(crate) fn view(
        &self,
        state: &RegionState,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> SandboxView {
        SandboxView {
            sandbox_id,
            region: self.region.clone(),
            record: record.clone(),
            last_activity_at_ms: self.last_use()(sandbox_id, record),
            awake_reason: (record.phase == Phase::Running
                && matches!(pause_after_seconds(&record.labels), Ok(Some(_))))
            .then(|| self.activity.reason(sandbox_id)),
            build: None,
            pending_uploads: None,
            is_failing_over: state.is_failing_over(record),
            volumes_without_locks: Vec::new(),
        }
    }

    pub(crate) fn last_use(&self) -> impl Fn(SandboxId, &SandboxRecord) -> u64 {
        move |sandbox_id, record| {
            record.last_user_change_ms().max(self.activity.last_ms(sandbox_id).unwrap_or(0))
        }
    }

    /// Updates a sandbox's record. Does not wait for a report from the owner.
    pub(crate) async fn update_record(
        &self,
        caller: &Caller,
        sandbox: SandboxReference,
        command: impl FnOnce(SandboxId, &SandboxRecord) -> RegionCommand,
    ) -> Result<SandboxView, OpError> {
        let view = self.find_for_update(caller, &sandbox).await?;
        self.propose(command(view.sandbox_id, &view.record)).await?;
        self.find(caller, &view.sandbox_id.into())
    }

    pub(crate) fn check_footprint(&self, command: &RegionCommand) -> Result<(), OpError> {
        if !self.group.read(|state| state.exceeds_footprint(command, Footprint::LIMIT)) {
            return Ok(());
        }
        let Footprint { records, bytes } = Footprint::LIMIT;
        Err(OpError::BadRequest(format!(
            "an organization can have {records} sandboxes and volumes in a region, with {} MiB of labels, \
             variables and network rules in total; delete archived sandboxes that you no longer need",
            bytes >> 20
        )))
    }

    pub(crate) async fn propose(&self, command: RegionCommand) -> Result<(), OpError> {
        self.check_footprint(&command)?;
        match self.group.propose(command).await.map_err(unavailable)? {
            RegionOutcome::Applied => Ok(()),
            RegionOutcome::Rejected(rejection) => Err(map_rejection(rejection)),
        }
    }

    pub(crate) async fn linearize(&self) -> Result<(), OpError> {
        self.group.linearize().await.map_err(unavailable)
    }

    /// Adds the state of the sandbox's build from the catalogue.
    pub(crate) fn with_build(&self, view: SandboxView) -> SandboxView {
        match is_build(&view.record.spec.snapshot) {
            true => SandboxView { build: self.cluster.read(|state| build_of(state, &view.record)), ..view },
            false => view,
        }
    }
}
