//! Handles sandboxes whose volumes have failed over without them, for example because they had no replica yet.
//!
//! When such a sandbox's node returns, it stops the sandbox, whose mounts are stale. No request is waiting for that
//! sandbox, so the node also performs the start that moves it to its volumes.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::SandboxId;
use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::TerminationReason;
use atoll_common::clock::now_ms;
use atoll_consensus::state::region::{RegionCommand, RegionOutcome, RegionRejection};
use atoll_ops::OpError;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::plane::ControlPlane;
use crate::region::{RegionHandler, map_rejection, unavailable};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_MOVES: usize = 4;

impl ControlPlane {
    /// Runs until it is cancelled. A sandbox that cannot be moved stays stopped, and a later start tries again.
    pub fn move_left_behind_sandboxes(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let run = async {
                loop {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                    stream::iter(self.region_handler.left_behind())
                        .for_each_concurrent(MAX_CONCURRENT_MOVES, |id| {
                            self.region_handler.move_left_behind(id)
                        })
                        .await;
                }
            };
            cancel.run_until_cancelled(run).await;
        })
    }
}

impl RegionHandler {
    /// Returns this node's sandboxes that should be running or paused, but were stopped because of their mounts.
    fn left_behind(&self) -> Vec<SandboxId> {
        self.group.read(|state| {
            let stopped = state.active_assignments(self.peers.me()).filter(|(_, record)| {
                record.phase == Phase::Stopped && matches!(record.desired, Desired::Running | Desired::Paused)
            });
            stopped.filter(|(id, record)| state.is_left_behind(*id, record)).map(|(id, _)| id).collect()
        })
    }

    async fn move_left_behind(&self, sandbox_id: SandboxId) {
        if let Err(error) = self.try_move_left_behind(sandbox_id).await {
            warn!(%sandbox_id, %error, "cannot move a sandbox to the node of its volumes");
        }
    }

    async fn try_move_left_behind(&self, sandbox_id: SandboxId) -> Result<(), OpError> {
        // A client may have stopped or started the sandbox while it waited for its turn.
        let current = self.group.read(|state| {
            let record = state.sandboxes.get(&sandbox_id)?;
            let is_due = record.phase == Phase::Stopped
                && matches!(record.desired, Desired::Running | Desired::Paused)
                && state.is_left_behind(sandbox_id, record);
            is_due.then_some((record.organization_id, record.desired, record.desired_version))
        });
        let Some((organization_id, desired, desired_version)) = current else { return Ok(()) };
        let is_recorded = self.record_left_behind(sandbox_id, desired_version).await?;
        // A paused sandbox has lost its memory, so there is nothing to resume.
        if is_recorded && desired == Desired::Running {
            self.start(&Caller { organization_id, ..Caller::anonymous() }, sandbox_id.into()).await?;
            info!(%sandbox_id, "moved a sandbox to the node of its volumes");
        }
        Ok(())
    }

    /// Records the stop with its reason, which would otherwise be that of a client's request. Returns `false` if a
    /// client has changed the desired state since `desired_version`.
    async fn record_left_behind(&self, sandbox_id: SandboxId, desired_version: u64) -> Result<bool, OpError> {
        let stop = RegionCommand::Terminate {
            sandbox_id,
            desired: Desired::Stopped,
            reason: TerminationReason::NodeLost,
            message: Some("its volumes restarted on another node".to_owned()),
            expected_version: Some(desired_version),
            now_ms: now_ms(),
        };
        match self.group.propose(stop).await.map_err(unavailable)? {
            RegionOutcome::Applied => Ok(true),
            RegionOutcome::Rejected(RegionRejection::StaleSetting) => Ok(false),
            RegionOutcome::Rejected(rejection) => Err(map_rejection(rejection)),
        }
    }
}
