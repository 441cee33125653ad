//! Forks a sandbox into another region. The parent's region takes a restore point, and the target replicates it before
//! it creates the fork. The fork therefore never depends on its parent's region.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{RegionName, RequestId};
use atoll_common::clock::now_ms;
use atoll_consensus::capture::Replicas;
use atoll_consensus::create::PlacementConstraint;
use atoll_consensus::place::Requirements;
use atoll_consensus::state::region::{NewSandbox, RegionCommand};
use atoll_ops::{OpError, OpResponse, SandboxReference, SandboxView, TypedOp, regional as ops};
use tokio::time::{Instant, timeout};
use tracing::info;

use super::create::new_sandbox_id;
use super::disk_source::DiskSource;
use crate::plane::ControlPlane;
use crate::region::{RegionHandler, bad_request};
use crate::requirements::{confirm_rejection, require_region};

/// The transfer continues after this time, so a repeated request finds the layers that have arrived.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(20);
const FIRST_SAVE_WAIT: Duration = Duration::from_secs(3);

impl ControlPlane {
    pub(crate) async fn fork_into(
        &self,
        target: &RegionName,
        caller: &Caller,
        request_id: &RequestId,
        fork: ops::Fork,
    ) -> Result<OpResponse, OpError> {
        let ops::Fork { sandbox, name, request, memory, target: _ } = fork;
        confirm_rejection(&self.cluster, || require_region(&self.cluster, target)).await?;
        if memory == Some(true) {
            return Err(bad_request(
                "a fork into another region copies only files; omit memory, or use a snapshot",
            ));
        }
        let export = ops::ExportFork { sandbox: sandbox.clone() }.into();
        let parent =
            ops::ExportFork::read(Box::pin(self.perform_for(sandbox, caller, request_id, export)).await?)?;
        let snapshot = &parent.record.spec.snapshot;
        let is_excluded = self.cluster.read(|state| {
            let record = state.snapshot_named(caller.organization_id, snapshot);
            record.is_some_and(|record| !record.regions.is_empty() && !record.regions.contains(target))
        });
        if is_excluded {
            return Err(bad_request(format!(
                "the sandbox's snapshot {snapshot} is not available in {target}; omit target"
            )));
        }
        let import = ops::ImportFork { parent: Box::new(parent), name, request }.into();
        Box::pin(self.perform_with_unique_name(target, caller, request_id, import)).await
    }
}

impl RegionHandler {
    pub(crate) async fn export_fork(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<SandboxView, OpError> {
        let sandbox = SandboxReference::Id(self.find_forkable(caller, sandbox).await?.sandbox_id);
        let (mut view, source) = self.find_disk(caller, &sandbox).await?;
        if !view.record.spec.kind.mounts().is_empty() || !view.record.spec.volume_versions.is_empty() {
            return Err(bad_request(format!(
                "the sandbox mounts volumes, which stay in region {}; omit target, or use a snapshot",
                self.region
            )));
        }
        if matches!(source, DiskSource::Owner) {
            if !self.peers.features(view.record.placement.node_id).checkpoints {
                return Err(bad_request("the Docker runtime cannot fork into another region; omit target"));
            }
            view = self.take_restore_point(caller, &sandbox).await?;
        }
        view.record.spec.image = view.record.restore_point().ok_or_else(no_disk)?.image.clone();
        view.record.spec.architecture = self.group.read(|state| state.sandbox_architecture(&view.record));
        Ok(view)
    }

    pub(crate) async fn import_fork(
        &self,
        caller: &Caller,
        import: ops::ImportFork,
    ) -> Result<SandboxView, OpError> {
        let ops::ImportFork { parent, name, request } = import;
        self.linearize().await?;
        if let Some(sandbox_id) = request.and_then(|request| self.created_by(caller, request)) {
            return self.wait_until_created(sandbox_id).await;
        }
        let ordinal = self
            .group
            .read(|state| state.ordinal)
            .ok_or_else(|| OpError::unavailable(format!("region {} is initializing", self.region), 1))?;
        if let Some(policy) = &parent.record.spec.egress.policy {
            self.confirm_rule_sets(caller, &policy.rules).await?;
        }
        let disk = parent.record.restore_point().ok_or_else(no_disk)?;
        // A repeated request must choose the nodes that have begun the transfer.
        let mut replicas = Replicas::of_history_entry(&parent.record);
        let live: BTreeSet<_> = self.peers.loads().keys().copied().collect();
        replicas.preferred = live.into_iter().take(replicas.count + 1).collect();
        let holders = self.confirm_replicas(disk, &replicas, Instant::now() + TRANSFER_TIMEOUT).await?;
        let near = PlacementConstraint::Near(holders.first().copied().unwrap_or(self.peers.me()));

        let sandbox_id = new_sandbox_id(ordinal, parent.record.is_e2b());
        let name = name.unwrap_or_else(|| sandbox_id.to_string());
        let new = NewSandbox { name, request, ..self.fork_of(parent.record.clone(), sandbox_id) };
        let placed =
            self.place(Requirements::from(&new.spec), near, |node_id| RegionCommand::CreateSandbox {
                sandbox_id,
                sandbox: Box::new(NewSandbox { node_id, ..new.clone() }),
                now_ms: now_ms(),
            });
        let _trace_guard = placed.await?;
        info!(%sandbox_id, source = %parent.sandbox_id, "forked from another region");
        let view = self.wait_until_created(sandbox_id).await?;
        // A failover needs a restore point. The fork exists either way, and its `backupState` shows the outcome.
        let saved = timeout(FIRST_SAVE_WAIT, self.take_restore_point(caller, &sandbox_id.into())).await;
        Ok(saved.ok().and_then(Result::ok).unwrap_or(view))
    }
}

fn no_disk() -> OpError {
    OpError::Conflict("the sandbox has no disk yet; wait until it has started".into())
}
