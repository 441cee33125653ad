//! Tests for the sandbox lifecycle.

use std::collections::BTreeMap;

use atoll_api::egress::{Action, EgressPolicy};
use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Egress, Phase, Resources};

use atoll_api::secrets::AttachedSecrets;

use super::world::*;
use crate::state::region::RegionRejection::*;
use crate::state::region::*;

#[test]
fn a_new_sandbox_is_pending_in_its_first_generation() {
    let world = World::with_nodes(1).pending(1, 1);

    let record = world.record(1);

    assert_eq!(record.phase, Phase::Pending);
    assert_eq!(record.desired, Desired::Running);
    assert_eq!(record.desired_version, 1);
    assert_eq!(record.placement, at(1, 1));
    assert_eq!(world.state.by_name(organization(1), "s1").unwrap().0, sandbox_id(1));
    assert_eq!(world.state.usage(NodeId(1)), NodeUsage { cpu: 1, memory_gib: 1, disk_gib: 3, sandboxes: 1 });
}

#[test]
fn create_is_idempotent_after_later_changes() {
    let mut world = World::with_nodes(2).stopped(1, 1);
    world.accept(RegionCommand::SetPublic { sandbox_id: sandbox_id(1), public: true, now_ms: NOW_MS });
    let before = world.state.clone();

    // The proposer got no response and retried with another node.
    world.accept(create(1, new_sandbox("s1", 2)));

    assert_eq!(world.state, before);
}

#[test]
fn conflicting_id_is_rejected() {
    let mut world = World::with_nodes(1).pending(1, 1);
    let foreign = NewSandbox { organization_id: organization(2), ..new_sandbox("s1", 1) };
    let mut other_spec = new_sandbox("s1", 1);
    other_spec.spec.user = "root".into();

    world.reject(create(1, foreign), IdTaken);
    world.reject(create(1, new_sandbox("other", 1)), IdTaken);
    world.reject(create(1, other_spec), IdTaken);
}

#[test]
fn id_from_other_region_is_rejected() {
    let mut world = World::with_nodes(1);
    let foreign = RegionCommand::CreateSandbox {
        sandbox_id: SandboxId::new(region(1), [1; 14]),
        sandbox: Box::new(new_sandbox("s", 1)),
        now_ms: NOW_MS,
    };

    world.reject(foreign.clone(), WrongRegion);

    let mut uninitialized = World::default();
    uninitialized.accept(offer(1));
    uninitialized.reject(foreign, WrongRegion);
}

#[test]
fn region_is_bootstrapped_once() {
    let mut world = World::with_nodes(0);

    world.accept(RegionCommand::BootstrapRegion {
        ordinal: region(0),
        metered_since_ms: None,
        itemized_since_ms: None,
        enables_timelines: false,
    });
    world.reject(
        RegionCommand::BootstrapRegion {
            ordinal: region(1),
            metered_since_ms: None,
            itemized_since_ms: None,
            enables_timelines: false,
        },
        WrongRegion,
    );
}

#[test]
fn a_name_is_unique_within_its_organization_only() {
    let mut world = World::with_nodes(1).pending(1, 1);
    let elsewhere = NewSandbox { organization_id: organization(2), ..new_sandbox("s1", 1) };

    world.reject(create(2, new_sandbox("s1", 1)), NameTaken("s1".into()));
    world.accept(create(3, elsewhere));

    assert_eq!(world.state.by_name(organization(2), "s1").unwrap().0, sandbox_id(3));
}

#[test]
fn public_port_limit_is_enforced() {
    let mut world = World::with_nodes(1).running(1, 1);
    let set = |port, public| RegionCommand::SetPublicPort {
        sandbox_id: sandbox_id(1),
        port,
        public,
        now_ms: NOW_MS,
    };
    for port in 1..=PUBLIC_PORTS_MAX as u16 {
        world.accept(set(port, true));
    }
    world.reject(set(9_999, true), TooManyPorts(PUBLIC_PORTS_MAX));
    world.accept(set(1, true));
    world.accept(set(1, false));
    world.accept(set(9_999, true));

    let facts = world.state.facts(sandbox_id(1)).unwrap();
    assert!(!facts.public && facts.public_ports.contains(&9_999) && !facts.public_ports.contains(&1));
}

#[test]
fn idempotency_key_is_held_until_delete() {
    let request = |key| Some(IdempotencyKey { key: token(key), content: token(9) });
    let mut world = World::with_nodes(1);
    world.accept(create(1, NewSandbox { request: request(1), ..new_sandbox("s1", 1) }));

    world.reject(
        create(2, NewSandbox { request: request(1), ..new_sandbox("s2", 1) }),
        Repeated(sandbox_id(1)),
    );
    world.accept(create(2, NewSandbox { request: request(2), ..new_sandbox("s2", 1) }));
    let elsewhere =
        NewSandbox { organization_id: organization(2), request: request(1), ..new_sandbox("s1", 1) };
    world.accept(create(3, elsewhere));
    world.accept(world.set_desired(1, Desired::Deleted));

    assert_eq!(world.state.created_by(organization(1), token(1)), None);
    world.accept(create(4, NewSandbox { request: request(1), ..new_sandbox("s4", 1) }));
    assert_eq!(world.state.created_by(organization(1), token(1)), Some(sandbox_id(4)));
}

#[test]
fn name_conflict_is_reported_before_node_errors() {
    let mut world = World::with_nodes(1).pending(1, 1);

    world.reject(create(2, new_sandbox("s1", 99)), NameTaken("s1".into()));
}

#[test]
fn create_checks_node_capacity() {
    let with = |resources| {
        let mut sandbox = new_sandbox("big", 1);
        sandbox.spec.resources = resources;
        create(9, sandbox)
    };
    let Resources { cpu, memory_gib, disk_gib } = NODE_CAPACITY;

    World::with_nodes(1).accept(with(NODE_CAPACITY));
    World::with_nodes(1).reject(with(Resources { cpu: cpu + 1, ..SMALL }), InsufficientCapacity);
    World::with_nodes(1)
        .reject(with(Resources { memory_gib: memory_gib + 1, ..SMALL }), InsufficientCapacity);
    World::with_nodes(1).reject(with(Resources { disk_gib: disk_gib + 1, ..SMALL }), InsufficientCapacity);
    World::with_nodes(1).reject(
        with(Resources { cpu: u32::MAX, memory_gib: u32::MAX, disk_gib: u32::MAX }),
        InsufficientCapacity,
    );
    World::with_nodes(1).pending(1, 1).reject(with(NODE_CAPACITY), InsufficientCapacity);
}

#[test]
fn node_sandbox_limit_is_enforced() {
    let mut world = World::with_nodes(1);
    let nothing = Resources { cpu: 0, memory_gib: 0, disk_gib: 0 };
    let tiny = |n: u8| {
        let mut sandbox = new_sandbox(&format!("t{n}"), 1);
        sandbox.spec.resources = nothing;
        create(n, sandbox)
    };

    for n in 0..SANDBOXES_MAX as u8 {
        world.accept(tiny(n));
    }

    world.reject(tiny(100), InsufficientCapacity);
}

#[test]
fn create_requires_ready_node() {
    let sandbox = || create(1, new_sandbox("s", 1));

    World::with_nodes(1).health(1, NodeHealth::Cordoned).reject(sandbox(), NodeNotReady);
    World::with_nodes(1).health(1, NodeHealth::Down).reject(sandbox(), NodeNotReady);
    World::with_nodes(0).reject(sandbox(), NodeUnknown);
}

#[test]
fn stop_releases_only_cpu_and_memory() {
    let world = World::with_nodes(1).stopped(1, 1);

    assert_eq!(world.state.usage(NodeId(1)), NodeUsage { cpu: 0, memory_gib: 0, disk_gib: 3, sandboxes: 1 });
}

#[test]
fn start_requires_free_capacity() {
    let mut world = World::with_nodes(1).stopped(1, 1);
    let mut greedy = new_sandbox("greedy", 1);
    greedy.spec.resources = Resources { cpu: NODE_CAPACITY.cpu, ..SMALL };
    world.accept(create(2, greedy));

    world.reject(world.set_desired(1, Desired::Running), InsufficientCapacity);
    world.accept(world.set_desired(2, Desired::Deleted));
    world.accept(world.set_desired(1, Desired::Running));
}

#[test]
fn cordoned_node_can_restart_its_sandboxes() {
    let mut world = World::with_nodes(1).stopped(1, 1).health(1, NodeHealth::Cordoned);

    world.accept(world.set_desired(1, Desired::Running));
}

#[test]
fn set_desired_enters_transitional_phase() {
    let check = |mut world: World, desired: Desired, expected: Phase| {
        let version = world.record(1).desired_version;

        world.accept(world.set_desired(1, desired));

        assert_eq!(*world.phase(1), expected);
        assert_eq!(world.record(1).desired_version, version + 1);
    };
    let down = |world: World| world.health(1, NodeHealth::Down);

    check(World::with_nodes(1).running(1, 1), Desired::Stopped, Phase::Stopping);
    check(World::with_nodes(1).stopped(1, 1), Desired::Running, Phase::Starting);
    check(World::with_nodes(1).pending(1, 1), Desired::Stopped, Phase::Pending);
    check(down(World::with_nodes(1).running(1, 1)), Desired::Stopped, Phase::Lost);
    check(down(World::with_nodes(1).stopped(1, 1)), Desired::Running, Phase::Lost);
}

#[test]
fn set_desired_is_idempotent() {
    for (mut world, desired) in [
        (World::with_nodes(1).pending(1, 1), Desired::Running),
        (World::with_nodes(1).running(1, 1), Desired::Running),
        (World::with_nodes(1).running(1, 1).health(1, NodeHealth::Down), Desired::Running),
        (World::with_nodes(1).stopped(1, 1), Desired::Stopped),
        (World::with_nodes(1).deleting(1, 1), Desired::Deleted),
    ] {
        let before = world.state.clone();

        world.accept(world.set_desired(1, desired));

        assert_eq!(world.state, before);
    }
}

#[test]
fn failed_desired_state_can_be_retried() {
    let check = |mut world: World, reported: Phase, desired: Desired, expected: Phase| {
        world.accept(world.report(1, reported));
        let version = world.record(1).desired_version;

        world.accept(world.set_desired(1, desired));
        assert_eq!(world.record(1).desired_version, version + 1);
        assert_eq!(*world.phase(1), expected);

        world.accept(world.set_desired(1, desired));
        assert_eq!(world.record(1).desired_version, version + 1, "the version is incremented only once");
    };
    let running = || World::with_nodes(1).running(1, 1);
    let stopped = || World::with_nodes(1).stopped(1, 1);

    check(running(), failed("exited"), Desired::Running, Phase::Starting);
    check(running(), Phase::Stopped, Desired::Running, Phase::Starting);
    check(stopped(), failed("stuck"), Desired::Stopped, Phase::Stopping);
}

#[test]
fn new_desired_state_clears_failure() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(world.report(1, failed("exited")));

    world.accept(world.set_desired(1, Desired::Stopped));
    world.accept(world.set_desired(1, Desired::Running));

    assert_eq!(*world.phase(1), Phase::Starting);
}

#[test]
fn stop_reason_is_cleared_by_next_desired_state() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(world.set_desired(1, Desired::Paused));
    world.accept(world.report(1, Phase::Paused));
    world.accept(world.set_desired(1, Desired::Running));
    let mut restarted = world.report(1, Phase::Running);
    if let RegionCommand::ReportPhase { reason, .. } = &mut restarted {
        *reason = Some("lost".into());
    }
    let reason = |world: &World| world.record(1).stop_reason.clone();

    world.accept(restarted);
    world.accept(world.report(1, Phase::Running));
    assert_eq!(reason(&world).as_deref(), Some("lost"));

    world.accept(world.set_desired(1, Desired::Paused));
    assert_eq!(reason(&world), None);
}

#[test]
fn disk_pressure_applies_to_one_placement_until_it_is_cleared() {
    let mut world = World::with_nodes(1).running(1, 1);
    let RegionCommand::ReportPhase { sandbox_id, placement, .. } = world.report(1, Phase::Running) else {
        unreachable!()
    };
    let report = |is_frozen| RegionCommand::ReportDiskPressure { sandbox_id, placement, is_frozen };

    world.accept(report(true));
    let mut moved = world.record(1).clone();
    assert!(moved.is_frozen_for_disk());
    moved.placement.generation.0 += 1;
    assert!(!moved.is_frozen_for_disk());

    world.accept(report(false));
    assert!(!world.record(1).is_frozen_for_disk());
}

#[test]
fn an_unresponsive_daemon_is_recorded_until_it_recovers_or_its_run_ends() {
    let mut world = World::with_nodes(1).running(1, 1);
    let RegionCommand::ReportPhase { sandbox_id, placement, desired_version, .. } =
        world.report(1, Phase::Running)
    else {
        unreachable!()
    };
    let report = |is_unresponsive| RegionCommand::ReportUnresponsive {
        sandbox_id,
        placement,
        desired_version,
        is_unresponsive,
    };

    world.accept(report(true));
    assert!(world.record(1).is_unresponsive());
    let (mut moved, mut lost) = (world.record(1).clone(), world.record(1).clone());
    moved.placement.generation.0 += 1;
    lost.phase = Phase::Lost;
    assert!(!moved.is_unresponsive() && !lost.is_unresponsive());
    world.accept(report(false));
    assert!(!world.record(1).is_unresponsive());

    for (desired, phase) in [(Desired::Stopped, Phase::Stopped), (Desired::Running, Phase::Running)] {
        world.accept(world.set_desired(1, desired));
        world.accept(world.report(1, phase));
    }
    world.accept(report(true));
    assert!(!world.record(1).is_unresponsive(), "a late report does not apply to the next run");
}

#[test]
fn stale_report_is_rejected() {
    let mut world = World::with_nodes(1).running(1, 1);
    let late = world.report(1, Phase::Running);
    world.accept(world.set_desired(1, Desired::Stopped));

    world.reject(late, StaleReport);
    world.reject(report(1, at(1, 1), 99, Phase::Running), StaleReport);

    world.accept(world.report(1, Phase::Stopped));
    assert_eq!(*world.phase(1), Phase::Stopped);
}

#[test]
fn only_the_owner_of_the_current_generation_reports() {
    let mut world = World::with_nodes(2).pending(1, 1);
    world.accept(place(1, at(2, 2)));
    let stale = StaleGeneration { current: at(2, 2).generation };

    for wrong_placement in [at(1, 1), at(1, 2), at(2, 1), at(2, 3)] {
        world.reject(report(1, wrong_placement, 1, Phase::Running), stale.clone());
    }
    world.accept(report(1, at(2, 2), 1, Phase::Running));
}

#[test]
fn pending_and_lost_are_not_reportable() {
    let mut world = World::with_nodes(1).running(1, 1);

    world.reject(world.report(1, Phase::Pending), NotReportable);
    world.reject(world.report(1, Phase::Lost), NotReportable);
}

#[test]
fn a_report_about_an_unknown_sandbox_is_not_found() {
    let mut world = World::with_nodes(1);

    world.reject(report(1, at(1, 1), 1, Phase::Running), NotFound);
    world.reject(world.set_desired(1, Desired::Deleted), NotFound);
}

#[test]
fn delete_frees_name_capacity_and_tokens() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(ssh_token(1, 1, NOW_MS + 100));
    world.accept(preview_token(1, 2, 3000, NOW_MS + 100));

    world.accept(world.set_desired(1, Desired::Deleted));

    assert!(world.state.by_name(organization(1), "s1").is_none());
    assert!(world.state.ssh_tokens.is_empty() && world.state.preview_tokens.is_empty());
    assert_eq!(world.state.usage(NodeId(1)), NodeUsage::default());
    assert_eq!(world.state.facts(sandbox_id(1)), None);
    assert_eq!(world.state.assignments(NodeId(1)).count(), 1, "the owner still has to remove it");
    world.accept(create(2, new_sandbox("s1", 1)));
}

#[test]
fn deleting_sandbox_rejects_changes() {
    let mut world = World::with_nodes(2).deleting(1, 1);
    let sandbox_id = sandbox_id(1);
    let intervals = Intervals {
        auto_stop_minutes: 1,
        auto_pause_minutes: 0,
        auto_archive_minutes: 1,
        auto_delete_minutes: 1,
        deletes_when_idle: None,
        timeout: None,
    };

    for command in [
        world.set_desired(1, Desired::Running),
        world.set_desired(1, Desired::Stopped),
        world.report(1, Phase::Running),
        world.report(1, failed("cannot remove")),
        place(1, at(2, 2)),
        RegionCommand::SetLabels { sandbox_id, labels: Default::default(), now_ms: NOW_MS },
        RegionCommand::SetPublic { sandbox_id, public: true, now_ms: NOW_MS },
        RegionCommand::SetIntervals { sandbox_id, intervals, expected: None, now_ms: NOW_MS },
        RegionCommand::RotateSigningKey { sandbox_id, version: 1, now_ms: NOW_MS },
        ssh_token(1, 1, NOW_MS + 100),
        preview_token(1, 2, 3000, NOW_MS + 100),
    ] {
        world.reject(command, Deleting);
    }
}

#[test]
fn report_deleted_removes_record() {
    let mut world = World::with_nodes(2).deleting(1, 1);
    let stale = StaleGeneration { current: at(1, 1).generation };

    world.reject(report_deleted(1, at(2, 1)), stale.clone());
    world.reject(report_deleted(1, at(1, 2)), stale);
    world.accept(report_deleted(1, at(1, 1)));
    assert!(world.state.sandboxes.is_empty());
    world.accept(report_deleted(1, at(1, 1)));

    let mut running = World::with_nodes(1).running(1, 1);
    running.reject(report_deleted(1, at(1, 1)), StaleReport);
}

#[test]
fn tombstone_blocks_retried_create() {
    let mut world = World::with_nodes(1).deleting(1, 1);
    let repeated = create(1, new_sandbox("s1", 1));
    world.accept(repeated.clone());
    world.accept(report_deleted(1, at(1, 1)));

    world.reject(repeated.clone(), Deleting);

    world.accept(RegionCommand::ExpireTokens { now_ms: NOW_MS + RETRY_WINDOW_MS - 1 });
    world.reject(repeated, Deleting);
    world.accept(RegionCommand::ExpireTokens { now_ms: NOW_MS + RETRY_WINDOW_MS });
    assert!(world.state.tombstones.is_empty(), "the tombstone expires after the retry window");
}

#[test]
fn an_old_sandbox_leaves_no_tombstone() {
    let mut world = World::with_nodes(1).running(1, 1);
    let now_ms = NOW_MS + RETRY_WINDOW_MS;
    let sandbox_id = sandbox_id(1);
    world.accept(RegionCommand::SetDesired { sandbox_id, desired: Desired::Deleted, now_ms, reason: None });

    world.accept(report_deleted(1, at(1, 1)));

    assert!(world.state.tombstones.is_empty());
}

fn ephemeral() -> World {
    let mut world = World::with_nodes(1);
    let mut sandbox = new_sandbox("s1", 1);
    sandbox.intervals.auto_delete_minutes = 0;
    world.accept(create(1, sandbox));
    world.accept(world.report(1, Phase::Running));
    world
}

#[test]
fn a_stop_of_an_ephemeral_sandbox_deletes_it() {
    let mut world = ephemeral();

    world.accept(world.set_desired(1, Desired::Stopped));
    world.accept(world.set_desired(1, Desired::Stopped));

    assert_eq!(world.record(1).desired, Desired::Deleted);
    assert!(world.state.names.is_empty());
}

#[test]
fn an_ephemeral_sandbox_that_stops_by_itself_is_deleted() {
    let mut world = ephemeral();

    world.accept(world.report(1, Phase::Stopped));

    assert_eq!(world.record(1).desired, Desired::Deleted);
}

#[test]
fn failed_ephemeral_sandbox_is_kept() {
    let mut world = ephemeral();

    world.accept(world.report(1, failed("out of memory")));

    assert_eq!(world.record(1).desired, Desired::Running);
    assert_eq!(*world.phase(1), failed("out of memory"));
}

#[test]
fn settings_are_replaced_not_merged() {
    let mut world = World::with_nodes(1).running(1, 1);
    let set = |key: &str| RegionCommand::SetLabels {
        sandbox_id: sandbox_id(1),
        labels: [(key.to_owned(), "1".to_owned())].into(),
        now_ms: NOW_MS + 9,
    };
    let intervals = Intervals {
        auto_stop_minutes: 1,
        auto_pause_minutes: 4,
        auto_archive_minutes: 2,
        auto_delete_minutes: 3,
        deletes_when_idle: None,
        timeout: None,
    };

    world.accept(set("a"));
    world.accept(set("b"));
    world.accept(RegionCommand::SetIntervals {
        sandbox_id: sandbox_id(1),
        intervals,
        expected: None,
        now_ms: NOW_MS,
    });

    let record = world.record(1);
    assert_eq!(record.labels.keys().collect::<Vec<_>>(), ["b"]);
    assert_eq!(
        (
            record.intervals.auto_stop_minutes,
            record.intervals.auto_archive_minutes,
            record.intervals.auto_delete_minutes
        ),
        (1, 2, 3)
    );
    assert_eq!(record.updated_at_ms, NOW_MS + 9, "updated_at_ms is monotonic");
    assert_eq!(record.desired_version, 1, "settings do not change the desired version");
}

#[test]
fn pause_requires_running_sandbox() {
    let mut world = World::with_nodes(1).running(1, 1);

    world.accept(world.set_desired(1, Desired::Paused));
    assert_eq!(world.phase(1), &Phase::Pausing);
    world.accept(world.report(1, Phase::Paused));
    world.accept(world.set_desired(1, Desired::Paused));
    assert_eq!(world.phase(1), &Phase::Paused);

    World::with_nodes(1).pending(1, 1).reject(world.set_desired(1, Desired::Paused), InTransition);
    World::with_nodes(1).stopped(1, 1).reject(world.set_desired(1, Desired::Paused), NotRunning);
    let mut crashed = World::with_nodes(1).running(1, 1);
    crashed.accept(crashed.report(1, failed("out of memory")));
    crashed.reject(world.set_desired(1, Desired::Paused), NotRunning);
}

#[test]
fn pause_releases_only_cpu() {
    let mut world = World::with_nodes(1).running(1, 1);

    world.accept(world.set_desired(1, Desired::Paused));

    assert_eq!(world.state.usage(NodeId(1)), NodeUsage { cpu: 0, memory_gib: 1, disk_gib: 3, sandboxes: 1 });
}

#[test]
fn a_paused_sandbox_is_resumed_stopped_or_deleted() {
    let paused = || {
        let mut world = World::with_nodes(1).running(1, 1);
        world.accept(world.set_desired(1, Desired::Paused));
        world.accept(world.report(1, Phase::Paused));
        world
    };
    for (desired, phase) in [
        (Desired::Running, Phase::Resuming),
        (Desired::Stopped, Phase::Stopping),
        (Desired::Deleted, Phase::Paused),
    ] {
        let mut world = paused();
        world.accept(world.set_desired(1, desired));
        assert_eq!((world.record(1).desired, world.phase(1)), (desired, &phase));
    }
    let mut resumed = paused();
    resumed.accept(resumed.set_desired(1, Desired::Running));
    resumed.accept(resumed.report(1, Phase::Running));
    assert_eq!(resumed.state.usage(NodeId(1)).cpu, 1);
}

#[test]
fn paused_sandbox_is_lost_until_owner_reports() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(world.set_desired(1, Desired::Paused));
    world.accept(world.report(1, Phase::Paused));

    let mut world = world.health(1, NodeHealth::Down);
    assert_eq!(world.phase(1), &Phase::Lost);

    world.accept(world.report(1, Phase::Paused));
    assert_eq!((world.record(1).desired, world.phase(1)), (Desired::Paused, &Phase::Paused));
}

#[test]
fn egress_change_keeps_desired_version() {
    let mut world = World::with_nodes(1).running(1, 1);
    let egress = Egress { block_all: true, ..Default::default() };
    let set = RegionCommand::SetEgress {
        sandbox_id: sandbox_id(1),
        egress: egress.clone(),
        expected: None,
        now_ms: NOW_MS + 5,
    };

    world.accept(set.clone());

    assert_eq!(world.record(1).spec.egress, egress);
    assert_eq!((world.record(1).desired_version, world.phase(1)), (1, &Phase::Running));
    // A retried create is still recognized as a duplicate.
    world.accept(create(1, new_sandbox("s1", 1)));
    World::with_nodes(1).deleting(1, 1).reject(set.clone(), Deleting);
    World::with_nodes(1).reject(set, NotFound);
}

#[test]
fn conditional_policy_update_is_rejected_after_a_concurrent_change() {
    let mut world = World::with_nodes(1).running(1, 1);
    let policy = |rule: &str| EgressPolicy::parse(&[rule], Action::Deny, false).unwrap();
    let swap = |expected: EgressPolicy, policy: EgressPolicy| RegionCommand::SetEgressPolicy {
        sandbox_id: sandbox_id(1),
        policy: policy.non_empty(),
        expected: Some(Box::new(expected)),
        now_ms: NOW_MS,
    };

    world.accept(swap(EgressPolicy::default(), policy("allow a.org")));
    world.accept(swap(EgressPolicy::default(), policy("allow a.org")));
    world.reject(swap(EgressPolicy::default(), policy("allow b.org")), StaleSetting);
    world.accept(swap(policy("allow a.org"), EgressPolicy::default()));
    assert_eq!(world.record(1).spec.egress.policy, None);
}

#[test]
fn conditional_egress_update_is_rejected_after_a_concurrent_change() {
    let mut world = World::with_nodes(1).running(1, 1);
    let allow = |domain: &str| Egress { domains: vec![domain.to_owned()], ..Egress::default() };
    let swap = |expected: Egress, egress: Egress| RegionCommand::SetEgress {
        sandbox_id: sandbox_id(1),
        egress,
        expected: Some(Box::new(expected)),
        now_ms: NOW_MS,
    };
    let initial = world.record(1).spec.egress.clone();
    let first = swap(initial.clone(), allow("a.example"));

    world.accept(first.clone());
    world.accept(first);
    world.reject(swap(initial, allow("b.example")), StaleSetting);

    // The egress policy is a separate setting.
    let policy = Some(Box::default());
    world.accept(RegionCommand::SetEgressPolicy {
        sandbox_id: sandbox_id(1),
        policy,
        expected: None,
        now_ms: NOW_MS,
    });
    world.accept(swap(allow("a.example"), allow("b.example")));
    assert_eq!(world.record(1).spec.egress.domains, ["b.example"]);
}

#[test]
fn conditional_secrets_update_is_rejected_after_a_concurrent_change() {
    let mut world = World::with_nodes(1).running(1, 1);
    let secrets =
        |id: u128| AttachedSecrets::from(BTreeMap::from([("KEY".to_owned(), uuid::Uuid::from_u128(id))]));
    let swap = |expected: Option<u128>, new: u128| RegionCommand::SetSecrets {
        sandbox_id: sandbox_id(1),
        secrets: secrets(new),
        expected: expected.map(secrets),
        now_ms: NOW_MS,
    };

    world.accept(swap(None, 1));
    world.accept(swap(Some(1), 2));
    world.reject(swap(Some(1), 3), StaleSetting);

    assert_eq!(world.record(1).spec.secrets, secrets(2));
}

#[test]
fn conditional_intervals_update_is_rejected_after_a_concurrent_change() {
    let mut world = World::with_nodes(1).running(1, 1);
    let swap = |expected: Intervals, intervals: Intervals| RegionCommand::SetIntervals {
        sandbox_id: sandbox_id(1),
        intervals,
        expected: Some(expected),
        now_ms: NOW_MS,
    };
    let initial = world.record(1).intervals;
    let first = Intervals { auto_stop_minutes: 101, ..initial };
    let both = Intervals { auto_archive_minutes: 102, ..first };

    world.accept(swap(initial, first));
    world.reject(swap(initial, Intervals { auto_archive_minutes: 102, ..initial }), StaleSetting);
    world.accept(swap(first, both));

    assert_eq!(world.record(1).intervals, both);
}
