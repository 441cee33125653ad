//! Public sandbox states, and their mapping from internal phases.

use atoll_api::sandbox::{Desired, Phase};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The subset of the public API's sandbox states that Atoll uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SandboxState {
    Creating,
    Starting,
    Started,
    Stopping,
    Stopped,
    Error,
    Destroying,
    Destroyed,
    Pausing,
    Paused,
    Resuming,
    Snapshotting,
    Forking,
    Archiving,
    Archived,
    Restoring,
    PendingBuild,
    BuildingSnapshot,
    BuildFailed,
    Resizing,
}

/// The kind of start, which determines the state shown while a sandbox is starting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartProgress {
    First,
    Restart,
    /// The sandbox is a fork that does not have its own disk yet.
    Fork,
    /// The sandbox's image has not been built yet.
    Build(BuildProgress),
    /// The sandbox is being restored from an archive.
    FromArchive,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BuildProgress {
    Waiting,
    Building,
}

impl SandboxState {
    /// Maps the desired state and the owner's reported phase to a public state. A pending change maps to a
    /// transitional state, so that a polling client never mistakes the old state for the result.
    pub fn from_phase(desired: Desired, phase: &Phase, start: StartProgress) -> SandboxState {
        use SandboxState::*;
        let starting_state = match start {
            StartProgress::First => Creating,
            StartProgress::Restart => Starting,
            StartProgress::Fork => Forking,
            StartProgress::Build(BuildProgress::Waiting) => PendingBuild,
            StartProgress::Build(BuildProgress::Building) => BuildingSnapshot,
            StartProgress::FromArchive => Restoring,
        };
        match (desired, phase) {
            (Desired::Deleted, Phase::Stopped | Phase::Archived) => Destroyed,
            (Desired::Deleted, _) => Destroying,
            (_, Phase::Failed { .. }) if matches!(start, StartProgress::Build(_)) => BuildFailed,
            (_, Phase::Failed { .. } | Phase::Lost) => Error,
            (Desired::Running | Desired::Stopped, Phase::Stopping) => Stopping,
            (Desired::Running, Phase::Pending | Phase::Starting) => starting_state,
            (Desired::Running, Phase::Running) => Started,
            (Desired::Running, Phase::Stopped) => Starting,
            (Desired::Running, Phase::Pausing | Phase::Paused | Phase::Resuming) => Resuming,
            (Desired::Archived, Phase::Archived) => Archived,
            (Desired::Archived, _) => Archiving,
            (Desired::Running, Phase::Archiving | Phase::Archived) => Restoring,
            (Desired::Stopped, Phase::Stopped) => Stopped,
            (
                Desired::Stopped,
                Phase::Pending
                | Phase::Starting
                | Phase::Running
                | Phase::Pausing
                | Phase::Paused
                | Phase::Resuming
                | Phase::Archiving
                | Phase::Archived,
            ) => Stopping,
            (Desired::Paused, Phase::Paused) => Paused,
            // A sandbox that has stopped cannot be paused. Its owner is about to report that.
            (
                Desired::Paused,
                Phase::Pending
                | Phase::Starting
                | Phase::Running
                | Phase::Pausing
                | Phase::Resuming
                | Phase::Stopping
                | Phase::Stopped
                | Phase::Archiving
                | Phase::Archived,
            ) => Pausing,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            SandboxState::Creating => "creating",
            SandboxState::Starting => "starting",
            SandboxState::Started => "started",
            SandboxState::Stopping => "stopping",
            SandboxState::Stopped => "stopped",
            SandboxState::Error => "error",
            SandboxState::Destroying => "destroying",
            SandboxState::Destroyed => "destroyed",
            SandboxState::Pausing => "pausing",
            SandboxState::Paused => "paused",
            SandboxState::Resuming => "resuming",
            SandboxState::Snapshotting => "snapshotting",
            SandboxState::Forking => "forking",
            SandboxState::Archiving => "archiving",
            SandboxState::Archived => "archived",
            SandboxState::Restoring => "restoring",
            SandboxState::PendingBuild => "pending_build",
            SandboxState::BuildingSnapshot => "building_snapshot",
            SandboxState::BuildFailed => "build_failed",
            SandboxState::Resizing => "resizing",
        }
    }

    /// All state names of the public API. Includes states that Atoll never uses, because filters may name
    /// them.
    pub const NAMES: [&'static str; 22] = [
        "creating",
        "restoring",
        "destroyed",
        "destroying",
        "started",
        "stopped",
        "starting",
        "stopping",
        "error",
        "build_failed",
        "pending_build",
        "building_snapshot",
        "unknown",
        "pulling_snapshot",
        "archived",
        "archiving",
        "resizing",
        "snapshotting",
        "forking",
        "pausing",
        "paused",
        "resuming",
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SandboxDesiredState {
    Started,
    Stopped,
    Destroyed,
    Paused,
    Archived,
}

impl From<Desired> for SandboxDesiredState {
    fn from(desired: Desired) -> Self {
        match desired {
            Desired::Running => SandboxDesiredState::Started,
            Desired::Stopped => SandboxDesiredState::Stopped,
            Desired::Deleted => SandboxDesiredState::Destroyed,
            Desired::Paused => SandboxDesiredState::Paused,
            Desired::Archived => SandboxDesiredState::Archived,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_desired_state_and_phase_has_a_public_state() {
        use SandboxState::*;
        let failed = Phase::Failed { reason: "x".into() };
        // Columns: the phase, then the expected state for desired Running (first start, restart), Stopped,
        // Paused, Archived and Deleted.
        for (phase, first, restart, stopped, paused, archived, deleted) in [
            (Phase::Pending, Creating, Starting, Stopping, Pausing, Archiving, Destroying),
            (Phase::Starting, Creating, Starting, Stopping, Pausing, Archiving, Destroying),
            (Phase::Running, Started, Started, Stopping, Pausing, Archiving, Destroying),
            (Phase::Stopping, Stopping, Stopping, Stopping, Pausing, Archiving, Destroying),
            (Phase::Stopped, Starting, Starting, Stopped, Pausing, Archiving, Destroyed),
            (failed, Error, Error, Error, Error, Error, Destroying),
            (Phase::Lost, Error, Error, Error, Error, Error, Destroying),
            (Phase::Pausing, Resuming, Resuming, Stopping, Pausing, Archiving, Destroying),
            (Phase::Paused, Resuming, Resuming, Stopping, Paused, Archiving, Destroying),
            (Phase::Resuming, Resuming, Resuming, Stopping, Pausing, Archiving, Destroying),
            (Phase::Archiving, Restoring, Restoring, Stopping, Pausing, Archiving, Destroying),
            (Phase::Archived, Restoring, Restoring, Stopping, Pausing, Archived, Destroyed),
        ] {
            let state_for = |desired, start| SandboxState::from_phase(desired, &phase, start);
            assert_eq!(state_for(Desired::Running, StartProgress::First), first, "{phase:?}");
            assert_eq!(state_for(Desired::Running, StartProgress::Restart), restart, "{phase:?}");
            for start in [StartProgress::First, StartProgress::Restart] {
                assert_eq!(state_for(Desired::Stopped, start), stopped, "{phase:?}");
                assert_eq!(state_for(Desired::Paused, start), paused, "{phase:?}");
                assert_eq!(state_for(Desired::Archived, start), archived, "{phase:?}");
                assert_eq!(state_for(Desired::Deleted, start), deleted, "{phase:?}");
            }
        }
    }

    #[test]
    fn starting_state_depends_on_start_kind() {
        for phase in [Phase::Pending, Phase::Starting] {
            let state_for = |start| SandboxState::from_phase(Desired::Running, &phase, start);
            assert_eq!(state_for(StartProgress::Fork), SandboxState::Forking);
            assert_eq!(state_for(StartProgress::FromArchive), SandboxState::Restoring);
            assert_eq!(state_for(StartProgress::Build(BuildProgress::Waiting)), SandboxState::PendingBuild);
            assert_eq!(
                state_for(StartProgress::Build(BuildProgress::Building)),
                SandboxState::BuildingSnapshot
            );
        }
        let failed = Phase::Failed { reason: "x".into() };
        let start = StartProgress::Build(BuildProgress::Building);
        assert_eq!(SandboxState::from_phase(Desired::Running, &failed, start), SandboxState::BuildFailed);
    }

    #[test]
    fn state_serializes_to_public_name() {
        use SandboxState::*;
        for state in [
            Creating,
            Starting,
            Started,
            Stopping,
            Stopped,
            Error,
            Destroying,
            Destroyed,
            Pausing,
            Paused,
            Resuming,
            Snapshotting,
            Forking,
            Archiving,
            Archived,
            Restoring,
            PendingBuild,
            BuildingSnapshot,
            BuildFailed,
            Resizing,
        ] {
            assert_eq!(serde_json::to_value(state).unwrap(), state.name());
            assert!(SandboxState::NAMES.contains(&state.name()));
        }
    }
}
