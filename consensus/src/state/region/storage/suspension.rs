//! Paused sandboxes whose memory is on disk. They reserve only disk space, and can resume on any node.

use atoll_api::ids::{ImageRef, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};
use serde::{Deserialize, Serialize};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{Move, NodeUsage, RegionRejection, RegionState, SandboxRecord};

/// Lasts from the owner's report until the sandbox runs again, or its memory is discarded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    /// The replicated image of the memory, which matches the restore point.
    pub memory: Option<ImageRef>,
}

impl SandboxRecord {
    /// Returns whether the sandbox is paused, and its owner has reported that it uses no memory.
    pub fn is_suspended(&self) -> bool {
        self.desired == Desired::Paused && self.storage.suspension.is_some()
    }

    /// Returns whether the sandbox is running or frozen in memory, or is going to be. It then takes one of its node's slots.
    pub fn uses_memory(&self) -> bool {
        matches!(self.desired, Desired::Running | Desired::Paused) && !self.is_suspended()
    }

    /// Returns whether the sandbox has no processes on its node, and gets none without a request.
    pub fn is_at_rest(&self) -> bool {
        match self.phase {
            Phase::Stopped => self.desired == Desired::Stopped,
            Phase::Paused => self.is_suspended(),
            _ => false,
        }
    }

    /// Returns the image from which any node can resume the sandbox's processes.
    pub fn replicated_memory(&self) -> Option<&ImageRef> {
        self.storage.suspension.as_ref()?.memory.as_ref()
    }

    /// Returns whether a pause replicates the memory. A sandbox that mounts a volume cannot leave the volume's node.
    pub fn replicates_memory(&self) -> bool {
        self.takes_restore_points() && self.spec.kind.mounts().is_empty()
    }

    /// Returns whether the owner has yet to report this pause, or the replica of its memory.
    pub fn is_suspension_due(&self, can_replicate: bool) -> bool {
        let lacks_replica = can_replicate && self.replicates_memory() && self.replicated_memory().is_none();
        (self.desired, &self.phase) == (Desired::Paused, &Phase::Paused)
            && self.memory_blocker().is_none()
            && (!self.is_suspended() || lacks_replica)
    }

    /// A start keeps the suspension until the sandbox runs, because its owner may be down already.
    pub(crate) fn expire_suspension(&mut self) {
        let has_ended = match self.phase {
            Phase::Running | Phase::Stopped => true,
            // The disk may have been too full to create the sandbox, and the next start can still resume it.
            Phase::Failed { .. } => !self.is_evicted(),
            _ => false,
        };
        if has_ended || !matches!(self.desired, Desired::Paused | Desired::Running) {
            self.storage.suspension = None;
        }
    }
}

impl RegionState {
    pub(crate) fn report_suspended(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        memory: Option<ImageRef>,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.reported_record(sandbox_id, placement)?;
        if record.paused_version() != Some(desired_version) || record.phase != Phase::Paused {
            return Err(RegionRejection::StaleReport);
        }
        let memory = memory.or_else(|| record.replicated_memory().cloned());
        self.update_record(sandbox_id, |record| {
            record.storage.suspension = Some(Suspension { memory });
            record.touch_recovering(now_ms);
        });
        Ok(())
    }

    /// The old owner needs no fencing, because it resumes the sandbox only after a command that this one excludes.
    pub(crate) fn resume_on(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        if record.placement == placement {
            return Ok(());
        }
        let memory = record.replicated_memory().filter(|_| record.is_suspended());
        let (Some(memory), Some(checkpoint)) = (memory, record.restore_point()) else {
            return Err(RegionRejection::InTransition);
        };
        let running = NodeUsage::of(record.spec.resources, Desired::Running);
        self.check_quota(record.organization_id, running.saturating_sub(NodeUsage::for_record(record)))?;
        let moved = Move {
            sandbox_id,
            from: record.placement,
            placement,
            checkpoint: checkpoint.clone(),
            memory: Some(memory.clone()),
            paused_version: record.paused_version(),
        };
        self.move_sandbox(moved, now_ms)?;
        self.update_record(sandbox_id, |record| {
            record.desired = Desired::Running;
            record.desired_version = record.desired_version.saturating_add(1);
            record.touch(now_ms);
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::durability::ON_NODE_LOSS;
    use atoll_api::ids::NodeId;
    use atoll_api::isolation::Isolation;

    use super::*;
    use crate::place::NodeLoadView;
    use crate::plan::resume_target;
    use crate::state::region::tests::world::*;
    use crate::state::region::{NodeHealth, RegionCommand, SavedDisk};

    const MEMORY: &str = "memory";

    fn save(world: &mut World, image: &str, taken_at_ms: u64) {
        let (image, holders) = (image.into(), [NodeId(1), NodeId(2)].into());
        let saved = SavedDisk { image, bytes: 1, taken_at_ms, holders, mark: Some(1), in_bucket: None };
        let outcome = crate::state::region::CaptureOutcome::Taken(saved);
        world.accept(crate::capture::report_restore_point(sandbox_id(1), at(1, 1), outcome, NOW_MS));
    }

    fn report(world: &World) -> RegionCommand {
        RegionCommand::ReportSuspended {
            sandbox_id: sandbox_id(1),
            placement: at(1, 1),
            desired_version: world.record(1).desired_version,
            memory: Some(MEMORY.into()),
            now_ms: NOW_MS,
        }
    }

    fn suspended() -> World {
        let mut world = World::with_nodes(3).running(1, 1);
        world.accept(RegionCommand::Migrate { now_ms: NOW_MS });
        save(&mut world, "paused", 1);
        world.accept(world.set_desired(1, Desired::Paused));
        world.accept(world.report(1, Phase::Paused));
        assert!(world.state.usage(NodeId(1)).memory_gib > 0);
        world.accept(report(&world));
        world
    }

    fn fail_over(world: &mut World) -> Option<ImageRef> {
        world.accept(RegionCommand::SetNodeHealth {
            node_id: NodeId(1),
            health: NodeHealth::Down,
            now_ms: NOW_MS,
        });
        world.accept(world.set_desired(1, Desired::Running));
        world.accept(RegionCommand::FailOver {
            sandbox_id: sandbox_id(1),
            placement: at(2, 2),
            now_ms: NOW_MS,
        });
        world.record(1).storage.memory.clone()
    }

    fn target(world: &World, healthy: &[u64]) -> Option<u64> {
        let load = NodeLoadView { heartbeat_age_ms: Some(0), ..NodeLoadView::default() };
        let loads = healthy.iter().map(|node| (NodeId(*node), load)).collect();
        resume_target(&world.state, &loads, sandbox_id(1), world.record(1))
            .map(|placement| placement.node_id.0)
    }

    #[test]
    fn a_sandbox_resumes_only_on_a_node_with_the_same_kernel() {
        let mut world = suspended();
        world.state.sandboxes.get_mut(&sandbox_id(1)).unwrap().node_isolation = Isolation::Gvisor;
        assert_eq!(target(&world, &[1, 2, 3]), None);

        world.state.nodes.get_mut(&NodeId(3)).unwrap().min_isolation = Isolation::Gvisor;

        assert_eq!(target(&world, &[1, 2, 3]), Some(3));
    }

    #[test]
    fn a_sandbox_resumes_only_on_a_node_that_can_restore_its_memory() {
        let world = suspended();
        let target = |formats: [u32; 3]| {
            let load = |memory_format| NodeLoadView {
                heartbeat_age_ms: Some(0),
                memory_format,
                ..Default::default()
            };
            let loads = (1..).map(NodeId).zip(formats.map(load)).collect();
            resume_target(&world.state, &loads, sandbox_id(1), world.record(1)).map(|it| it.node_id.0)
        };

        assert_eq!([[7, 7, 7], [7, 8, 7], [7, 8, 9]].map(target), [Some(2), Some(3), None]);
    }

    #[test]
    fn a_sandbox_leaves_a_silent_node_only_if_it_could_fail_over() {
        let (mut kept, mut without_replica) = (suspended(), suspended());
        assert_eq!(target(&kept, &[2, 3]), Some(2));

        kept.state
            .sandboxes
            .get_mut(&sandbox_id(1))
            .unwrap()
            .labels
            .insert(ON_NODE_LOSS.into(), "keep".into());
        without_replica.accept(set_health(2, NodeHealth::Down));

        assert_eq!([target(&kept, &[2, 3]), target(&without_replica, &[3])], [None, None]);
    }

    #[test]
    fn a_suspended_sandbox_reserves_only_its_disk() {
        let world = suspended();
        let disk_gib = world.record(1).spec.resources.disk_gib.into();

        assert_eq!(world.state.usage(NodeId(1)), NodeUsage { disk_gib, ..NodeUsage::default() });
        assert_eq!(world.state.quota_usage(world.record(1).organization_id).memory_gib, 0);
        assert_eq!(world.state.sandbox_count(NodeId(1)), 1);
    }

    #[test]
    fn a_failover_resumes_the_memory_even_if_the_start_came_first() {
        let (mut paused, mut resuming) = (suspended(), suspended());
        resuming.accept(resuming.set_desired(1, Desired::Running));

        for world in [&mut paused, &mut resuming] {
            assert_eq!((fail_over(world), world.record(1).termination), (Some(MEMORY.into()), None));
        }
    }

    #[test]
    fn the_memory_is_not_resumed_once_the_sandbox_has_run_or_written() {
        let (mut has_run, mut has_written) = (suspended(), suspended());
        let late_report = report(&has_run);
        for world in [&mut has_run, &mut has_written] {
            world.accept(world.set_desired(1, Desired::Running));
        }

        has_run.accept(has_run.report(1, Phase::Running));
        has_run.state.apply(late_report);
        save(&mut has_written, "resumed", 2);

        assert_eq!([fail_over(&mut has_run), fail_over(&mut has_written)], [None, None]);
    }

    #[test]
    fn only_one_of_two_starts_places_the_sandbox() {
        let resume_on =
            |node| RegionCommand::ResumeOn { sandbox_id: sandbox_id(1), placement: at(node, 2), now_ms: 0 };
        let (mut moved, mut in_place) = (suspended(), suspended());

        moved.accept(resume_on(2));
        in_place.accept(in_place.set_desired(1, Desired::Running));
        for world in [&mut moved, &mut in_place] {
            world.state.apply(resume_on(3));
        }

        assert_eq!([moved.record(1).placement, in_place.record(1).placement], [at(2, 2), at(1, 1)]);
        assert_eq!(
            (moved.record(1).desired, &moved.record(1).storage.memory),
            (Desired::Running, &Some(MEMORY.into()))
        );
    }

    fn evict(world: &World) -> RegionCommand {
        let SandboxRecord { placement, desired_version, .. } = *world.record(1);
        RegionCommand::Evict { sandbox_id: sandbox_id(1), placement, desired_version, image: "paused".into() }
    }

    #[test]
    fn an_evicted_sandbox_keeps_its_memory_until_it_runs() {
        let mut world = suspended();
        let updated_at_ms = world.record(1).updated_at_ms;

        world.accept(evict(&world));

        let record = world.record(1);
        assert_eq!((record.placement, &record.phase), (at(1, 2), &Phase::Paused));
        assert_eq!(record.updated_at_ms, updated_at_ms);
        for phase in [Phase::Starting, Phase::Failed { reason: "the disk is full".into() }, Phase::Running] {
            world.accept(world.set_desired(1, Desired::Running));
            assert_eq!(world.record(1).memory_to_resume(), Some(&MEMORY.into()), "{phase:?}");
            world.accept(world.report(1, phase));
        }
        assert_eq!((world.record(1).is_evicted(), world.record(1).memory_to_resume()), (false, None));
    }

    #[test]
    fn a_start_or_a_newer_restore_point_cancels_an_eviction() {
        let (mut started, mut saved) = (suspended(), suspended());
        let eviction = evict(&started);
        started.accept(started.set_desired(1, Desired::Running));
        save(&mut saved, "newer", 2);

        for world in [&mut started, &mut saved] {
            world.state.apply(eviction.clone());

            assert_eq!(world.record(1).placement, at(1, 1));
        }
    }

    #[test]
    fn a_failover_needs_no_capacity_on_the_lost_node() {
        let mut world = suspended();
        world.state.nodes.get_mut(&NodeId(1)).unwrap().sandboxes_max = 0;

        assert_eq!(fail_over(&mut world), Some(MEMORY.into()));
    }

    #[test]
    fn a_failover_from_an_older_copy_reports_the_lost_processes() {
        let mut world = suspended();
        let record = world.state.sandboxes.get_mut(&sandbox_id(1)).unwrap();
        let saved = record.storage.last_restore_point.as_mut().unwrap();
        saved.holders = [NodeId(1)].into();
        saved.in_bucket = Some(SavedDisk { image: "older".into(), ..saved.clone() }.to_bucket_copy());

        assert_eq!(fail_over(&mut world), None);
        assert!(world.record(1).termination.is_some());
    }
}
