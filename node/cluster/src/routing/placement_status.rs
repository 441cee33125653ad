//! Decides from a sandbox's status in its region whether a failed dial is retried.

use atoll_api::sandbox::{Desired, Phase, Placement};
use atoll_consensus::state::region::{RegionState, SandboxRecord};
use atoll_mesh::dial::DialError;
use serde::{Deserialize, Serialize};

/// Where a sandbox is, and whether it is going to run. Other regions receive this in a lookup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementStatus {
    pub(super) placement: Placement,
    phase: Phase,
    desired: Desired,
    /// See [`RegionState::may_return`].
    may_return: bool,
}

/// The history of a dial whose latest attempt has failed.
#[derive(Default)]
pub(super) struct DialProgress {
    /// The placement that the attempt used. `None` if its lookup found no running sandbox.
    pub tried: Option<Placement>,
    /// Whether an earlier attempt has already been retried.
    pub is_waiting: bool,
}

impl PlacementStatus {
    pub(super) fn of(state: &RegionState, record: &SandboxRecord) -> PlacementStatus {
        PlacementStatus {
            placement: record.placement,
            phase: record.phase_for_users().clone(),
            desired: record.desired,
            may_return: state.may_return(record),
        }
    }

    /// Returns whether another attempt may succeed soon.
    pub(super) fn should_retry(&self, progress: &DialProgress) -> bool {
        // The sandbox has started or moved since the attempt's lookup.
        let was_outdated = self.phase == Phase::Running && progress.tried != Some(self.placement);
        self.may_return || was_outdated || progress.is_waiting && self.is_going_to_run()
    }

    pub(super) fn has_started_since(&self, before: Option<&PlacementStatus>) -> bool {
        self.phase == Phase::Running
            && before.is_some_and(|it| it.phase != Phase::Running || it.placement != self.placement)
    }

    /// Converts the last error of a dial into the error for the client.
    pub(super) fn explain(&self, error: DialError) -> DialError {
        match error {
            _ if self.phase == Phase::Lost => DialError::NodeLost,
            DialError::NotRunning { .. } if self.is_going_to_run() => DialError::Starting,
            // A running sandbox with a replica may return too, but it is only slow while its node is up.
            DialError::TimedOut if self.may_return && self.phase != Phase::Running => {
                DialError::Unreachable("the sandbox is about to start on another node".into())
            }
            error => error,
        }
    }

    fn is_going_to_run(&self) -> bool {
        self.desired == Desired::Running && !matches!(self.phase, Phase::Failed { .. } | Phase::Lost)
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::{Generation, NodeId};

    use super::*;

    const OLD: Placement = Placement { node_id: NodeId(1), generation: Generation(1) };
    const NEW: Placement = Placement { node_id: NodeId(2), generation: Generation(2) };

    fn status(desired: Desired, phase: Phase) -> PlacementStatus {
        PlacementStatus { placement: NEW, phase, desired, may_return: false }
    }

    #[test]
    fn a_dial_waits_only_for_a_sandbox_that_is_coming_back() {
        let first = |tried| DialProgress { tried, is_waiting: false };
        let waiting = DialProgress { tried: None, is_waiting: true };
        let [lost, starting, running] =
            [Phase::Lost, Phase::Starting, Phase::Running].map(|phase| status(Desired::Running, phase));

        assert!(PlacementStatus { may_return: true, ..lost.clone() }.should_retry(&first(None)));
        assert!(!lost.should_retry(&waiting));
        assert!(starting.should_retry(&waiting) && !starting.should_retry(&first(None)));
        assert!(running.should_retry(&first(Some(OLD))) && running.should_retry(&first(None)));
        assert!(!running.should_retry(&first(Some(NEW))));
        assert!(!status(Desired::Stopped, Phase::Stopping).should_retry(&waiting));
    }

    #[test]
    fn only_a_start_ends_the_delay_between_attempts() {
        let [starting, running] =
            [Phase::Starting, Phase::Running].map(|phase| status(Desired::Running, phase));
        let moving = PlacementStatus { placement: OLD, ..running.clone() };

        assert!(running.has_started_since(Some(&starting)) && running.has_started_since(Some(&moving)));
        assert!(!starting.has_started_since(Some(&moving)));
        assert!(!moving.has_started_since(Some(&moving)) && !running.has_started_since(None));
    }

    #[test]
    fn a_slow_sandbox_is_not_reported_as_moving() {
        let explain = |phase| {
            PlacementStatus { may_return: true, ..status(Desired::Running, phase) }
                .explain(DialError::TimedOut)
        };

        assert_eq!(explain(Phase::Running), DialError::TimedOut);
        assert!(matches!(explain(Phase::Starting), DialError::Unreachable(_)));
    }

    #[test]
    fn only_a_sandbox_that_needs_a_start_is_reported_as_not_running() {
        let error = || DialError::NotRunning { state: "any".into() };

        for phase in [Phase::Pending, Phase::Starting, Phase::Resuming, Phase::Stopped, Phase::Running] {
            assert_eq!(status(Desired::Running, phase).explain(error()), DialError::Starting);
        }
        assert_eq!(status(Desired::Running, Phase::Lost).explain(error()), DialError::NodeLost);
        assert_eq!(status(Desired::Stopped, Phase::Stopped).explain(error()), error());
        assert_eq!(
            status(Desired::Running, Phase::Failed { reason: String::new() }).explain(error()),
            error()
        );
    }
}
