//! Tests for snapshots, forks and archives.

use atoll_api::ids::{NodeId, SnapshotId};
use atoll_api::sandbox::{Desired, Phase};

use super::world::*;
use crate::state::region::RegionRejection::*;
use crate::state::region::*;

fn fork(parent: u8, child: u8) -> RegionCommand {
    fork_with(parent, child, MemoryPolicy::Nothing)
}

fn fork_with(parent: u8, child: u8, memory: MemoryPolicy) -> RegionCommand {
    let sandbox = Box::new(new_sandbox(&format!("s{child}"), 2));
    RegionCommand::ForkSandbox {
        parent: sandbox_id(parent),
        sandbox_id: sandbox_id(child),
        sandbox,
        now_ms: NOW_MS,
        memory,
        source: Default::default(),
    }
}

fn snapshot(n: u8, id: u128) -> RegionCommand {
    let (id, name) = (SnapshotId(uuid::Uuid::from_u128(id)), format!("snapshot{id}"));
    let memory = MemoryPolicy::Nothing;
    RegionCommand::SnapshotSandbox { sandbox_id: sandbox_id(n), id, name, now_ms: NOW_MS, memory }
}

fn restore(n: u8, node: u64, generation: u64) -> RegionCommand {
    let placement = at(node, generation);
    RegionCommand::UnarchiveSandbox { sandbox_id: sandbox_id(n), placement, now_ms: NOW_MS }
}

fn capture_failed(reason: &str) -> CaptureOutcome {
    CaptureOutcome::Failed { reason: reason.into() }
}

impl World {
    /// Returns the owner's report for all captures requested so far.
    pub(super) fn capture_report(&self, n: u8, outcome: CaptureOutcome) -> RegionCommand {
        self.capture_report_with(n, outcome, None)
    }

    pub(super) fn capture_report_with(
        &self,
        n: u8,
        outcome: CaptureOutcome,
        memory: Option<MemoryOutcome>,
    ) -> RegionCommand {
        let record = self.record(n);
        RegionCommand::ReportCapture {
            sandbox_id: sandbox_id(n),
            placement: record.placement,
            kind: CaptureKind::Requested(record.storage.captures_asked),
            outcome,
            refused: Default::default(),
            now_ms: NOW_MS,
            memory,
        }
    }

    fn reject_desired(mut self, n: u8, desired: Desired, rejection: RegionRejection) {
        self.reject(self.set_desired(n, desired), rejection);
    }

    pub(crate) fn archived(self, n: u8, node: u64) -> World {
        let mut world = self.stopped(n, node);
        world.accept(world.set_desired(n, Desired::Archived));
        world.accept(world.capture_report(n, CaptureOutcome::Taken(checkpoint(7))));
        world.accept(world.report(n, Phase::Archived));
        world
    }
}

#[test]
fn fork_starts_from_parent_capture() {
    let mut world = World::with_nodes(2).running(1, 1);

    world.accept(fork(1, 2));
    assert_eq!((world.record(2).image(), world.phase(2)), (None, &Phase::Pending));
    assert_eq!(world.record(1).pending_capture(), Some(1));
    world.reject(world.report(2, Phase::Running), NotReportable);
    world.accept(world.capture_report(1, CaptureOutcome::Taken(checkpoint(1))));

    assert_eq!(world.record(2).image(), Some(&checkpoint(1).image));
    assert_eq!(world.record(1).pending_capture(), None);
    assert_eq!(world.record(1).phase, Phase::Running, "the parent keeps running");
    assert_eq!(world.state.forks(sandbox_id(1)).map(|(id, _)| id).collect::<Vec<_>>(), [sandbox_id(2)]);
    world.accept(world.report(2, Phase::Running));
}

#[test]
fn only_memory_forks_resume_from_memory() {
    let mut world = World::with_nodes(2).running(1, 1);
    world.accept(fork(1, 2));
    assert!(!world.record(1).is_memory_requested());
    world.accept(fork_with(1, 3, MemoryPolicy::BestEffort));
    world.accept(fork_with(1, 4, MemoryPolicy::BestEffort));
    assert!(world.record(1).is_memory_requested());
    world.accept(world.set_desired(4, Desired::Stopped));

    let memory = MemoryOutcome::Taken { image: "memory".into() };
    world.accept(world.capture_report_with(1, CaptureOutcome::Taken(checkpoint(1)), Some(memory)));

    for (child, memory) in [(2, None), (3, Some("memory")), (4, None)] {
        assert_eq!(world.record(child).storage.disk, Disk::Saved(checkpoint(1)));
        assert_eq!(world.record(child).storage.memory.as_deref(), memory, "{child}");
    }
    world.accept(world.report(3, Phase::Resuming));
    assert_eq!(world.record(3).storage.memory.as_deref(), Some("memory"));
    world.accept(world.report(3, Phase::Running));
    assert_eq!((&world.record(3).storage.memory, &world.record(3).stop_reason), (&None, &None));
}

#[test]
fn missing_memory_follows_fork_policy() {
    let fork_of = |policy: MemoryPolicy, memory: Option<MemoryOutcome>| {
        let mut world = World::with_nodes(2).running(1, 1);
        world.accept(fork_with(1, 2, policy));
        world.accept(world.capture_report_with(1, CaptureOutcome::Taken(checkpoint(1)), memory));
        world
    };
    let lost = || Some(MemoryOutcome::Failed { reason: "disk full".into() });

    let shares_kernel = fork_of(MemoryPolicy::BestEffort, None);
    let record = shares_kernel.record(2);
    assert_eq!(
        (&record.phase, &record.stop_reason),
        (&Phase::Pending, &None),
        "a shared-kernel fork starts normally"
    );
    let mut cold_start = fork_of(MemoryPolicy::BestEffort, lost());
    cold_start.accept(cold_start.report(2, Phase::Running));
    let reason = cold_start.record(2).stop_reason.clone().unwrap();
    assert!(reason.contains("anew") && reason.contains("disk full"), "{reason}");

    for (memory, expected) in [(None, "kernel"), (lost(), "disk full")] {
        let mut world = fork_of(MemoryPolicy::Required, memory);
        assert!(matches!(world.phase(2), Phase::Failed { reason } if reason.contains(expected)));
        assert_eq!(world.record(1).phase, Phase::Running, "the parent keeps running");
        world.reject(world.set_desired(2, Desired::Running), NoDisk);
        world.accept(world.set_desired(2, Desired::Deleted));
    }
}

#[test]
fn report_completes_only_earlier_captures() {
    let mut world = World::with_nodes(2).running(1, 1);
    world.accept(fork(1, 2));
    world.accept(snapshot(1, 9));
    let early = world.capture_report(1, CaptureOutcome::Taken(checkpoint(1)));
    world.accept(fork(1, 3));

    world.accept(early);

    assert_eq!(world.record(2).storage.disk, Disk::Saved(checkpoint(1)));
    assert_eq!(world.record(1).storage.snapshot_taken.as_ref().unwrap().failure, None);
    assert_eq!(world.record(3).storage.disk, Disk::Awaited);
    assert_eq!(world.record(1).pending_capture(), Some(3));
}

#[test]
fn failed_capture_fails_fork() {
    let failed_fork = |fail: &dyn Fn(&mut World)| {
        let mut world = World::with_nodes(2).running(1, 1);
        world.accept(fork(1, 2));
        fail(&mut world);
        assert!(matches!(world.phase(2), Phase::Failed { reason } if reason.contains("parent")));
        world
    };
    for mut world in [
        failed_fork(&|world| world.accept(world.capture_report(1, capture_failed("disk full")))),
        failed_fork(&|world| world.accept(world.set_desired(1, Desired::Deleted))),
        failed_fork(&|world| world.accept(set_health(1, NodeHealth::Down))),
    ] {
        for desired in [Desired::Running, Desired::Stopped] {
            world.reject(world.set_desired(2, desired), NoDisk);
        }
        world.accept(world.set_desired(2, Desired::Deleted));
        world.accept(report_deleted(2, world.record(2).placement));
    }
}

#[test]
fn fork_is_idempotent() {
    let mut world = World::with_nodes(2).running(1, 1);
    world.accept(fork(1, 2));

    world.accept(fork(1, 2));

    assert_eq!(world.record(1).storage.captures.len(), 1);
    world.reject(create(2, new_sandbox("s2", 2)), IdTaken);
    world.reject(fork(2, 2), IdTaken);
}

#[test]
fn capture_requires_stable_phase() {
    let check = |mut world: World, rejection: RegionRejection| {
        world.reject(fork(1, 2), rejection.clone());
        world.reject(snapshot(1, 9), rejection);
    };
    check(World::with_nodes(2).pending(1, 1), InTransition);
    check(World::with_nodes(2).deleting(1, 1), Deleting);
    check(World::with_nodes(2).running(1, 1).health(1, NodeHealth::Down), NoDisk);
    check(World::with_nodes(2), NotFound);
    let mut paused = World::with_nodes(2).running(1, 1);
    paused.accept(paused.set_desired(1, Desired::Paused));
    paused.accept(paused.report(1, Phase::Paused));
    paused.accept(snapshot(1, 9));
    World::with_nodes(2).stopped(1, 1).accept(fork(1, 2));
}

#[test]
fn cross_organization_fork_is_rejected() {
    let mut world = World::with_nodes(2).running(1, 1);
    let mut foreign = new_sandbox("x", 1);
    foreign.organization_id = organization(2);

    let fork = RegionCommand::ForkSandbox {
        parent: sandbox_id(1),
        sandbox_id: sandbox_id(2),
        sandbox: Box::new(foreign),
        now_ms: NOW_MS,
        memory: MemoryPolicy::Nothing,
        source: Default::default(),
    };

    world.reject(fork, NotFound);
}

#[test]
fn pending_capture_limit_is_enforced() {
    let mut world = World::with_nodes(1).running(1, 1);
    for id in 0..CAPTURES_MAX {
        world.accept(snapshot(1, id as u128));
    }

    world.reject(snapshot(1, 1_000), TooManyCaptures(CAPTURES_MAX as u64));
}

#[test]
fn finished_snapshot_is_not_repeated() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(snapshot(1, 9));
    world.accept(world.capture_report(1, capture_failed("disk full")));

    world.accept(snapshot(1, 9));

    assert_eq!(world.record(1).pending_capture(), None);
    let taken = world.record(1).storage.snapshot_taken.clone().unwrap();
    assert_eq!(taken.failure.as_deref(), Some("disk full"));
}

#[test]
fn report_from_previous_owner_is_rejected() {
    let mut world = World::with_nodes(2).archived(1, 1);
    world.accept(restore(1, 2, 2));
    let current = world.record(1).placement.generation;

    let late = RegionCommand::ReportCapture {
        sandbox_id: sandbox_id(1),
        placement: at(1, 1),
        kind: CaptureKind::Requested(9),
        outcome: capture_failed("late"),
        refused: Default::default(),
        now_ms: NOW_MS,
        memory: None,
    };

    world.reject(late, StaleGeneration { current });
}

#[test]
fn archive_completes_when_owner_removes_disk() {
    let mut world = World::with_nodes(1).stopped(1, 1);

    world.accept(world.set_desired(1, Desired::Archived));
    assert_eq!((world.phase(1), world.record(1).pending_capture()), (&Phase::Archiving, Some(1)));
    world.reject(world.report(1, Phase::Archived), NotReportable);
    world.reject(world.set_desired(1, Desired::Running), InTransition);
    world.accept(world.capture_report(1, CaptureOutcome::Taken(checkpoint(7))));
    assert_eq!(world.state.usage(NodeId(1)).disk_gib, 3, "the owner still has the disk");
    world.accept(world.report(1, Phase::Archived));

    assert_eq!(world.record(1).storage.disk, Disk::Saved(checkpoint(7)));
    assert_eq!(world.state.usage(NodeId(1)), NodeUsage::default());
    assert_eq!(world.state.assignments(NodeId(1)).count(), 0);
    for desired in [Desired::Running, Desired::Stopped, Desired::Paused] {
        world.reject(world.set_desired(1, desired), Archived);
    }
    world.accept(world.set_desired(1, Desired::Archived));
}

#[test]
fn running_or_ephemeral_sandbox_cannot_be_archived() {
    World::with_nodes(1).running(1, 1).reject_desired(1, Desired::Archived, NotStopped);
    World::with_nodes(1).pending(1, 1).reject_desired(1, Desired::Archived, NotStopped);
    let mut ephemeral = World::with_nodes(1).stopped(1, 1);
    let intervals = Intervals {
        auto_stop_minutes: 1,
        auto_pause_minutes: 0,
        auto_archive_minutes: 1,
        auto_delete_minutes: 0,
        deletes_when_idle: None,
        timeout: None,
    };
    let now_ms = NOW_MS;
    ephemeral.accept(RegionCommand::SetIntervals {
        sandbox_id: sandbox_id(1),
        intervals,
        expected: None,
        now_ms,
    });
    ephemeral.reject_desired(1, Desired::Archived, Ephemeral);
}

#[test]
fn failed_archive_reverts_to_stopped() {
    let mut world = World::with_nodes(1).stopped(1, 1);
    world.accept(world.set_desired(1, Desired::Archived));
    let version = world.record(1).desired_version;

    world.accept(world.capture_report(1, capture_failed("disk full")));

    let record = world.record(1);
    assert_eq!(
        (record.desired, &record.phase, &record.storage.disk),
        (Desired::Stopped, &Phase::Stopped, &Disk::Image)
    );
    assert_eq!(record.storage.archive_failure.as_deref(), Some("disk full"));
    assert_eq!(record.desired_version, version + 1, "reports of the archive are stale");
    world.accept(world.set_desired(1, Desired::Archived));
    assert_eq!(world.record(1).storage.archive_failure, None);
}

#[test]
fn restore_keeps_identity_and_increments_generation() {
    let mut world = World::with_nodes(2).archived(1, 1);
    let before = world.record(1).clone();

    world.reject(restore(1, 2, 1), StaleGeneration { current: before.placement.generation });
    world.accept(restore(1, 2, 2));
    world.accept(restore(1, 2, 2));

    let record = world.record(1);
    assert_eq!(
        (record.desired, &record.phase, record.placement),
        (Desired::Running, &Phase::Pending, at(2, 2))
    );
    assert_eq!(record.image(), Some(&checkpoint(7).image));
    assert_eq!(
        (&record.name, record.access.preview_token_hash),
        (&before.name, before.access.preview_token_hash)
    );
    assert_eq!(record.storage.restored_version, Some(record.desired_version));
    assert_eq!(world.state.usage(NodeId(2)).cpu, 1);
    world.reject(restore(1, 1, 3), NotArchived);
}

#[test]
fn restore_on_full_or_down_node_is_rejected() {
    World::with_nodes(2).archived(1, 1).health(2, NodeHealth::Down).reject(restore(1, 2, 2), NodeNotReady);
    let mut full = World::with_nodes(1).archived(1, 1);
    for n in 2..=5 {
        full.accept(create(n, new_sandbox(&format!("s{n}"), 1)));
    }
    full.reject(restore(1, 1, 2), InsufficientCapacity);
}

#[test]
fn an_archived_sandbox_outlives_its_node() {
    let mut world = World::with_nodes(2).archived(1, 1).health(1, NodeHealth::Down);
    assert_eq!(world.phase(1), &Phase::Archived);

    world.accept(withdraw(1));
    world.accept(restore(1, 2, 2));

    assert_eq!(world.record(1).placement, at(2, 2));
}

#[test]
fn node_loss_after_capture_completes_archive() {
    let mut world = World::with_nodes(1).stopped(1, 1);
    world.accept(world.set_desired(1, Desired::Archived));
    let mut uncaptured = World::with_nodes(1).stopped(1, 1);
    uncaptured.accept(uncaptured.set_desired(1, Desired::Archived));
    world.accept(world.capture_report(1, CaptureOutcome::Taken(checkpoint(7))));

    assert_eq!(world.health(1, NodeHealth::Down).phase(1), &Phase::Archived);
    let uncaptured = uncaptured.health(1, NodeHealth::Down);
    assert_eq!((uncaptured.phase(1), uncaptured.record(1).pending_capture()), (&Phase::Lost, Some(1)));
}

#[test]
fn archived_sandbox_is_deleted_immediately() {
    let mut world = World::with_nodes(1).archived(1, 1);

    world.accept(world.set_desired(1, Desired::Deleted));

    assert!(world.state.sandboxes.is_empty() && world.state.names.is_empty());
}

#[test]
fn fork_of_archive_needs_no_capture() {
    let mut world = World::with_nodes(2).archived(1, 1);

    world.accept(fork(1, 2));

    assert_eq!(world.record(2).storage.disk, Disk::Saved(checkpoint(7)));
    world.reject(snapshot(1, 9), Archived);
}

#[test]
fn pending_fork_can_be_rescheduled() {
    let mut world = World::with_nodes(2).running(1, 1);
    world.accept(fork(1, 2));
    let mut world = world.health(2, NodeHealth::Down);

    world.accept(place(2, at(1, 2)));
    world.accept(world.capture_report(1, CaptureOutcome::Taken(checkpoint(1))));

    assert_eq!((world.record(2).placement, world.phase(2)), (at(1, 2), &Phase::Pending));
}
