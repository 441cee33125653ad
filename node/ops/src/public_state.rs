//! The state of a sandbox as the public API names it, for responses, filters and events.

use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::{ErrorCause, FailureCause};
use atoll_api_rest::{BuildProgress, SandboxState, StartProgress, Timestamp, VolumeState};
use atoll_consensus::state::region::{
    ActiveOperation, Disk, Failover, RegionState, RestorePointState, SandboxRecord, Stage, StartKind,
};
use serde::{Deserialize, Serialize};

use crate::{OpError, SandboxView};

/// The state between the loss of a node and the failover. Clients that wait for a sandbox give up at `error`.
const FAILING_OVER: SandboxState = SandboxState::Starting;

/// The public state of a sandbox in its region, which is also what a list filters by.
pub fn state_in_region(
    region: &RegionState,
    record: &SandboxRecord,
    progress: BuildProgress,
) -> SandboxState {
    if region.is_failing_over(record) { FAILING_OVER } else { public_state(record, progress) }
}

/// The public state of a sandbox that is not failing over. `progress` matters only while it waits for a build.
pub fn public_state(record: &SandboxRecord, progress: BuildProgress) -> SandboxState {
    state_at(&record.stage(), progress)
}

pub fn state_at(stage: &Stage, progress: BuildProgress) -> SandboxState {
    let start = match stage.beginning {
        StartKind::Create => StartProgress::First,
        StartKind::Start => StartProgress::Restart,
        StartKind::Fork => StartProgress::Fork,
        StartKind::Build => StartProgress::Build(progress),
        StartKind::Restore => StartProgress::FromArchive,
    };
    match (SandboxState::from_phase(stage.desired, &stage.phase, start), stage.work) {
        (SandboxState::Started | SandboxState::Stopped | SandboxState::Paused, Some(work)) => match work {
            ActiveOperation::Snapshot => SandboxState::Snapshotting,
            ActiveOperation::Resize => SandboxState::Resizing,
        },
        (state, _) => state,
    }
}

pub fn public_failover(failover: &Failover) -> atoll_api_rest::Failover {
    atoll_api_rest::Failover {
        at: Timestamp(failover.at_ms),
        checkpoint: failover.checkpoint_image.to_string(),
        checkpoint_created_at: Timestamp(failover.checkpoint_taken_at_ms),
    }
}

pub fn volume_state(desired: Desired, phase: &Phase) -> VolumeState {
    match (phase, desired) {
        (_, Desired::Deleted) => VolumeState::Deleting,
        (Phase::Pending | Phase::Starting, _) => VolumeState::Creating,
        (Phase::Failed { .. } | Phase::Lost, _) => VolumeState::Error,
        _ => VolumeState::Ready,
    }
}

/// Returns whether a failed or lost sandbox can be restarted with its disk.
pub fn is_recoverable(record: &SandboxRecord) -> bool {
    match &record.phase {
        Phase::Lost => true,
        Phase::Failed { .. } => match &record.storage.disk {
            Disk::Awaited => false,
            Disk::Saved(_) => true,
            Disk::Image => {
                record.failure_cause() != Some(FailureCause::DiskGone) || record.replacement_disk().is_some()
            }
        },
        _ => false,
    }
}

/// Fails unless the response to a stop says that the sandbox and its volumes are saved. This is for APIs whose responses
/// have no backup state.
pub fn require_saved(stopped: SandboxView) -> Result<SandboxView, OpError> {
    match stopped.record.restore_point_state() {
        RestorePointState::None | RestorePointState::Completed => Ok(stopped),
        RestorePointState::InProgress => {
            Err(OpError::save_pending("the sandbox's files are still being saved; repeat the request"))
        }
        RestorePointState::Error(failure) => {
            let message = format!("the sandbox has stopped, but its files are not saved: {}", failure.reason);
            Err(OpError::unavailable(message, 5))
        }
    }
}

/// Returns why a sandbox is in the `error` state, if a client can act on it.
pub fn error_cause(record: &SandboxRecord) -> Option<ErrorCause> {
    match record.failure_cause() {
        Some(FailureCause::MemoryLost) => Some(ErrorCause::MemoryLost),
        _ => (record.phase == Phase::Lost).then_some(ErrorCause::NodeLost),
    }
}

/// Returns the message for a sandbox or volume whose owner has reported a failure with this reason.
pub fn failure_message(record: &SandboxRecord, reason: &str) -> String {
    match record.replacement_disk() {
        Some(_) => "the disk is no longer on its node; the next start uses its restore point".to_owned(),
        None => reason.to_owned(),
    }
}

/// Returns the public state of a [`SandboxView`].
pub fn state_of(view: &SandboxView) -> SandboxState {
    let progress = view.build.as_ref().map_or(BuildProgress::Waiting, |build| build.progress);
    if view.is_failing_over { FAILING_OVER } else { public_state(&view.record, progress) }
}

/// The cases of the `error` state, for which API v2 has separate statuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ErrorCase {
    Failed,
    /// The sandbox waits for its lost node.
    // The previous release adds this name to its list filters.
    #[serde(alias = "FailingOver")]
    Lost,
}

impl ErrorCase {
    /// Classifies a sandbox that is in the `error` state. A sandbox that is failing over is not in that state.
    pub fn of(record: &SandboxRecord) -> ErrorCase {
        match record.phase {
            Phase::Lost => ErrorCase::Lost,
            _ => ErrorCase::Failed,
        }
    }
}
