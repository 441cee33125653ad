//! When a sandbox's processes may resume from saved memory, and how a caller learns that they have not.

use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::{Termination, TerminationReason};

use crate::state::region::SandboxRecord;

impl SandboxRecord {
    /// Returns why the sandbox's memory cannot be saved, so that a move or a reboot ends its processes.
    pub fn memory_blocker(&self) -> Option<&'static str> {
        if self.is_volume() || !self.isolation().saves_memory() {
            Some("it does not run on gVisor")
        } else if self.spec.docker {
            Some("it runs Docker")
        } else if self.is_unresponsive() {
            Some("its daemon is hung")
        } else if self.phase == Phase::Paused && self.stop_reason.is_some() {
            Some("its pause did not save its memory")
        } else {
            None
        }
    }

    /// Returns whether the sandbox can write to files that a rollback does not restore. Processes from an older
    /// checkpoint would overwrite the newer contents of those files.
    pub fn writes_outside_its_disk(&self) -> bool {
        let buckets = self.spec.buckets.iter().map(|bucket| &bucket.mount);
        self.spec.kind.mounts().iter().chain(buckets).any(|mount| !mount.read_only)
    }

    /// Returns whether a start would find no memory to resume, although no client has asked to discard it.
    pub fn has_lost_memory(&self) -> bool {
        match self.desired {
            Desired::Paused => {
                matches!(self.phase_for_users(), Phase::Lost | Phase::Stopped | Phase::Failed { .. })
            }
            Desired::Stopped | Desired::Archived => self.termination.is_some_and(|termination| {
                matches!(termination.reason, TerminationReason::NodeLost | TerminationReason::NodeRestarted)
            }),
            Desired::Running | Desired::Deleted => false,
        }
    }

    /// Returns why the sandbox has restarted from its files, if it has done so since the termination `last_seen`.
    pub fn cold_start_since(&self, last_seen: Option<Termination>) -> Option<&str> {
        let has_restarted =
            self.phase == Phase::Running && self.termination.is_some() && self.termination != last_seen;
        has_restarted.then(|| self.stop_reason.as_deref().unwrap_or("its memory was lost"))
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::NodeId;

    use super::*;
    use crate::state::region::tests::volumes;
    use crate::state::region::tests::world::*;
    use crate::state::region::{NodeHealth, RegionCommand};

    fn paused() -> World {
        let mut world = volumes::world(2).running(3, 1);
        world.accept(world.set_desired(3, Desired::Paused));
        world.accept(world.report(3, Phase::Paused));
        world
    }

    #[test]
    fn only_an_unrequested_loss_of_memory_counts() {
        let mut lost = paused();
        assert!(!lost.record(3).has_lost_memory());
        lost.accept(RegionCommand::SetNodeHealth {
            node_id: NodeId(1),
            health: NodeHealth::Down,
            now_ms: NOW_MS,
        });
        assert!(lost.record(3).has_lost_memory());

        let mut stopped = paused();
        stopped.accept(stopped.set_desired(3, Desired::Stopped));
        assert!(!stopped.record(3).has_lost_memory());
    }

    #[test]
    fn a_cold_start_is_recorded_once() {
        let mut world = paused();
        world.accept(world.set_desired(3, Desired::Running));
        let desired_version = world.record(3).desired_version;
        let report = |now_ms| RegionCommand::ReportColdStart {
            sandbox_id: sandbox_id(3),
            placement: at(1, 1),
            desired_version,
            reason: "unreadable".into(),
            cause: TerminationReason::Failed,
            now_ms,
        };

        world.accept(report(NOW_MS));
        assert_eq!(world.record(3).cold_start_since(None), Some("unreadable"));

        let seen = world.record(3).termination;
        world.accept(report(NOW_MS + 1));
        assert_eq!(world.record(3).cold_start_since(seen), None);
    }
}
