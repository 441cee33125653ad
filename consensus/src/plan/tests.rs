//! Tests for the leader's planner.

use atoll_api::buckets::BucketMount;
use atoll_api::ids::NodeId;
use atoll_api::sandbox::{Link, Resources, VolumeMount};

use super::*;
use crate::place::Pressure;
use crate::state::region::tests::bucket::uploaded;
use crate::state::region::tests::durability::{
    announce_restart, declare_fencing, held_by, report_checkpoint,
};
use crate::state::region::tests::volumes;
use crate::state::region::tests::world::{
    NODE_CAPACITY, NOW_MS, SMALL, World, at, create, new_sandbox, offer, place, sandbox_id, set_health,
};
use crate::state::region::{LeaseTerms, RegionOutcome};

const CONFIG: PlanConfig = PlanConfig { node_down_after_ms: 6_000, leader_since_ms: 0 };

fn heartbeat(age_ms: u64) -> NodeLoadView {
    NodeLoadView { heartbeat_age_ms: Some(age_ms), ..NodeLoadView::default() }
}

fn heartbeats(ages_ms: &[(u64, u64)]) -> Loads {
    ages_ms.iter().map(|(node, ms)| (NodeId(*node), heartbeat(*ms))).collect()
}

fn health_changes(
    state: &RegionState,
    loads: &Loads,
    now_ms: u64,
    config: &PlanConfig,
) -> Vec<(u64, NodeHealth)> {
    plan(state, loads, &Cordoned::new(), now_ms, config).into_iter().filter_map(health).collect()
}

fn health(command: RegionCommand) -> Option<(u64, NodeHealth)> {
    match command {
        RegionCommand::SetNodeHealth { node_id, health, .. } => Some((node_id.0, health)),
        _ => None,
    }
}

#[test]
fn healthy_region_yields_empty_plan() {
    let world = World::with_nodes(2).running(1, 1);

    assert_eq!(plan(&world.state, &heartbeats(&[(1, 0), (2, 500)]), &Cordoned::new(), NOW_MS, &CONFIG), []);
}

#[test]
fn a_leader_waits_for_the_latest_declared_lease_and_the_slowest_raft_heartbeat() {
    let mut state = World::with_nodes(3).state;
    for (node, serial, duration_ms, raft_heartbeat_ms, expected_ms) in [
        (2, 1, 4_000, 100, 6_000),
        (2, 3, 30_000, 100, 32_100),
        (2, 2, 4_000, 100, 32_100),
        (3, 4, 4_000, 2_000, 34_600),
    ] {
        let mut command = declare_fencing(node);
        if let RegionCommand::OfferNode { fence: Some(fence), .. } = &mut command {
            fence.lease = Some(LeaseTerms { serial, duration_ms, raft_heartbeat_ms });
        }
        assert_eq!(state.apply(command), RegionOutcome::Applied);

        let after =
            |ms: u64| health_changes(&state, &heartbeats(&[(1, 0), (2, ms), (3, 0)]), NOW_MS, &CONFIG);
        assert!(after(expected_ms - 1).is_empty(), "{serial}");
        assert_eq!(after(expected_ms), [(2, NodeHealth::Down)]);
    }
}

#[test]
fn silent_node_is_marked_down() {
    let state = World::with_nodes(3).health(3, NodeHealth::Cordoned).state;

    let changes = health_changes(&state, &heartbeats(&[(1, 5_999), (2, 6_000), (3, 6_001)]), NOW_MS, &CONFIG);

    assert_eq!(changes, [(2, NodeHealth::Down), (3, NodeHealth::Down)]);
}

#[test]
fn new_leader_waits_before_marking_nodes_down() {
    let state = World::with_nodes(2).state;
    let config = PlanConfig { leader_since_ms: NOW_MS, ..CONFIG };
    let never_heard = Loads::from([(NodeId(1), heartbeat(0)), (NodeId(2), NodeLoadView::default())]);
    let no_entry = heartbeats(&[(1, 0)]);

    for loads in [never_heard, no_entry, heartbeats(&[(1, 0), (2, 60_000)])] {
        assert_eq!(health_changes(&state, &loads, NOW_MS + 5_999, &config), []);
        assert_eq!(health_changes(&state, &loads, NOW_MS + 6_000, &config), [(2, NodeHealth::Down)]);
        assert_eq!(health_changes(&state, &loads, NOW_MS - 1, &config), [], "the clock went backwards");
    }
}

#[test]
fn cordon_is_applied_and_lifted() {
    let state = World::with_nodes(3).health(2, NodeHealth::Cordoned).health(3, NodeHealth::Down).state;
    let changes = |cordoned: &[u64], loads| {
        let cordoned = cordoned.iter().map(|node| NodeId(*node)).collect();
        plan(&state, &loads, &cordoned, NOW_MS, &CONFIG).into_iter().filter_map(health).collect::<Vec<_>>()
    };
    let all_alive = || heartbeats(&[(1, 0), (2, 0), (3, 100)]);
    let third_silent = || heartbeats(&[(1, 0), (2, 0), (3, 60_000)]);

    assert_eq!(changes(&[1, 2], third_silent()), [(1, NodeHealth::Cordoned)]);
    assert_eq!(changes(&[2, 3], third_silent()), [], "a dead node is not cordoned before it is back");
    assert_eq!(changes(&[2, 3], all_alive()), [(3, NodeHealth::Cordoned)]);
    assert_eq!(changes(&[], all_alive()), [(2, NodeHealth::Ready), (3, NodeHealth::Ready)]);
}

#[test]
fn node_near_timeout_does_not_flap() {
    let ready = World::with_nodes(1).state;
    let down = World::with_nodes(1).health(1, NodeHealth::Down).state;

    for ms in [3_000, 4_500, 5_999] {
        assert_eq!(health_changes(&ready, &heartbeats(&[(1, ms)]), NOW_MS, &CONFIG), []);
        assert_eq!(health_changes(&down, &heartbeats(&[(1, ms)]), NOW_MS, &CONFIG), []);
    }
}

#[test]
fn pending_sandbox_of_dead_node_is_rescheduled() {
    let world = World::with_nodes(3).pending(1, 1).running(2, 2).health(1, NodeHealth::Down);

    let planned = plan(&world.state, &heartbeats(&[(2, 0), (3, 0)]), &Cordoned::new(), NOW_MS + 4, &CONFIG);

    assert_eq!(planned, [place(1, at(3, 2))], "the less loaded node wins");
}

#[test]
fn bucket_mount_requires_capable_node() {
    let mut sandbox = new_sandbox("bucket", 1);
    let (name, path, sub_path) = ("data".to_owned(), "/data".to_owned(), String::new());
    let mount = VolumeMount { volume: sandbox_id(9), name, path, sub_path, read_only: false };
    sandbox.spec.buckets = vec![BucketMount { mount, access: None }];
    let mut world = World::with_nodes(3);
    world.accept(create(1, sandbox));
    let world = world.health(1, NodeHealth::Down);
    let (alive, record) = (heartbeats(&[(2, 0), (3, 0)]), &world.state.sandboxes[&sandbox_id(1)]);

    for (unfit, fit) in [(2, 3), (3, 2)] {
        let mut alive = alive.clone();
        alive.get_mut(&NodeId(unfit)).unwrap().features.buckets = false;
        let planned = plan(&world.state, &alive, &Cordoned::new(), NOW_MS + 4, &CONFIG);
        assert_eq!(planned, [place(1, at(fit, 2))]);
        assert_eq!(next_owner(&world.state, &alive, record, &[]), Some(NodeId(fit)));
    }
}

#[test]
fn started_sandbox_without_checkpoint_stays() {
    let mut deleting = World::with_nodes(2).pending(1, 1);
    deleting.accept(deleting.set_desired(1, Desired::Deleted));

    for world in [World::with_nodes(2).running(1, 1), World::with_nodes(2).stopped(1, 1), deleting] {
        let state = world.health(1, NodeHealth::Down).state;
        assert_eq!(plan(&state, &heartbeats(&[(2, 0)]), &Cordoned::new(), NOW_MS, &CONFIG), []);
    }
}

/// Creates four nodes. Node 1 owns a sandbox and is down, and nodes 2 and 3 have its checkpoint.
fn lost_with_checkpoint() -> World {
    let mut world = World::with_nodes(4).running(1, 1);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2, 3])));
    world.accept(declare_fencing(1));
    world.health(1, NodeHealth::Down)
}

fn placed(state: &RegionState, loads: &Loads) -> Vec<RegionCommand> {
    plan(state, loads, &Cordoned::new(), NOW_MS + 4, &CONFIG)
}

#[test]
fn failover_prefers_node_with_checkpoint() {
    let all_alive = heartbeats(&[(2, 0), (3, 0), (4, 0)]);
    let mut world = lost_with_checkpoint();
    assert_eq!(placed(&world.state, &all_alive), [place(1, at(2, 2))]);

    // Fill each preferred node in turn.
    for (n, next) in [(2, 3), (3, 4)] {
        let mut huge = new_sandbox(&format!("huge{n}"), n);
        huge.spec.resources = NODE_CAPACITY;
        world.accept(create(n as u8, huge));
        assert_eq!(
            placed(&world.state, &all_alive),
            [place(1, at(next, 2))],
            "the next node with capacity is chosen"
        );
    }
}

fn using_memory(memory_percent: u8) -> NodeLoadView {
    let pressure = Pressure { memory_percent, stall_percent: 0, low_memory: memory_percent >= 90 };
    NodeLoadView { pressure, ..heartbeat(0) }
}

#[test]
fn failover_and_drain_avoid_memory_pressure_and_degraded_nodes() {
    let world = lost_with_checkpoint();
    let without_runner = NodeLoadView { cannot_run: true, ..heartbeat(0) };
    let failing = NodeLoadView { is_failing: true, ..heartbeat(0) };
    let flapping = NodeLoadView { is_flapping: true, ..heartbeat(0) };

    for (views, expected, why) in [
        ([70, 30, 10].map(using_memory), 3, "the replica holder with more free memory wins"),
        ([95, 95, 80].map(using_memory), 4, "low memory outweighs a replica"),
        ([99, 95, 95].map(using_memory), 3, "a node that is low on memory is the last resort"),
        ([without_runner, using_memory(70), using_memory(10)], 3, "a node without a runner only looks idle"),
        ([failing, flapping, using_memory(70)], 4, "a healthy node outweighs a replica"),
        ([failing, flapping, without_runner], 3, "a degraded node is better than none"),
    ] {
        let loads: Loads = [2, 3, 4].map(NodeId).into_iter().zip(views).collect();
        assert_eq!(placed(&world.state, &loads), [place(1, at(expected, 2))], "{why}");
        let target = next_owner(&world.state, &loads, world.record(1), &[]);
        assert_eq!(target, Some(NodeId(expected)), "{why}");
    }
}

#[test]
fn failover_spreads_over_overcommitted_nodes_with_similar_pressure() {
    let mut world = World::with_nodes(1).pending(1, 1).pending(2, 1);
    for node in [2, 3] {
        world.accept(RegionCommand::OfferNode {
            node_id: NodeId(node),
            total: Resources { cpu: 1_000, memory_gib: 1_000, disk_gib: 10_000 },
            sandboxes_max: 1_000,
            now_ms: NOW_MS,
            fence: None,
            isolation: None,
            min_isolation: None,
            vm: None,
            architecture: None,
        });
    }
    let world = world.health(1, NodeHealth::Down);
    let loads = Loads::from([(NodeId(2), using_memory(41)), (NodeId(3), using_memory(40))]);

    assert_eq!(placed(&world.state, &loads), [place(1, at(3, 2)), place(2, at(2, 2))]);
}

#[test]
fn volume_fails_over_first_to_node_fitting_its_sandboxes() {
    let mut world = volumes::world(4);
    for n in [1, 2] {
        world.accept(report_checkpoint(n, (1, 1), held_by(&[1, 2, 3])));
    }
    world.accept(declare_fencing(1));
    // Node 2 has capacity for the volume, but not for the sandbox that mounts it.
    let mut large = new_sandbox("large", 2);
    large.spec.resources = Resources { cpu: NODE_CAPACITY.cpu - 1, ..SMALL };
    world.accept(create(9, large));
    let mut world = world.health(1, NodeHealth::Down);
    let all_alive = heartbeats(&[(2, 0), (3, 0), (4, 0)]);

    assert_eq!(placed(&world.state, &all_alive), [place(1, at(3, 2))]);
    let mut full = World { state: world.state.clone() };
    for node in [3, 4] {
        let mut large = new_sandbox(&format!("large{node}"), node);
        large.spec.resources = Resources { cpu: NODE_CAPACITY.cpu - 1, ..SMALL };
        full.accept(create(10 + node as u8, large));
    }
    assert_eq!(
        placed(&full.state, &all_alive),
        [place(1, at(2, 2))],
        "the volume is placed even if its sandbox does not fit"
    );

    world.accept(place(1, at(3, 2)));
    assert_eq!(placed(&world.state, &all_alive), [place(2, at(3, 2))]);
    world.accept(place(2, at(3, 2)));
    assert_eq!(placed(&world.state, &all_alive), []);
}

#[test]
fn bucket_checkpoint_fails_over_to_any_node() {
    let mut world = World::with_nodes(5).running(1, 1);
    world.accept(declare_fencing(1));
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    let mut world = world.health(1, NodeHealth::Down).health(2, NodeHealth::Down);
    let others = heartbeats(&[(3, 0), (4, 0), (5, 0)]);
    assert_eq!(placed(&world.state, &others), []);

    world.accept(uploaded(1, (1, 1), &held_by(&[1, 2])));

    assert_eq!(placed(&world.state, &others), [place(1, at(3, 2))]);
}

#[test]
fn failover_waits_for_pending_health_changes() {
    let state = lost_with_checkpoint().state;

    let planned = placed(&state, &heartbeats(&[(2, 0), (3, 60_000), (4, 60_000)]));

    let down = planned.into_iter().filter_map(health).collect::<Vec<_>>();
    assert_eq!(down, [(3, NodeHealth::Down), (4, NodeHealth::Down)]);
}

#[test]
fn unsafe_failover_is_skipped() {
    let all_alive = heartbeats(&[(2, 0), (3, 0), (4, 0)]);
    let mut without_fencing = World::with_nodes(4).running(1, 1);
    without_fencing.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    let mut only_copy = World::with_nodes(4).running(1, 1);
    only_copy.accept(report_checkpoint(1, (1, 1), held_by(&[1])));
    only_copy.accept(declare_fencing(1));
    let mut no_checkpoint = World::with_nodes(4).running(1, 1);
    no_checkpoint.accept(declare_fencing(1));
    let mut stopped = World::with_nodes(4).stopped(1, 1);
    stopped.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    stopped.accept(declare_fencing(1));

    for world in [without_fencing, only_copy, no_checkpoint, stopped] {
        assert_eq!(placed(&world.health(1, NodeHealth::Down).state, &all_alive), []);
    }
    let half = lost_with_checkpoint().health(4, NodeHealth::Down).state;
    let with_half_down = placed(&half, &heartbeats(&[(2, 0), (3, 0)]));
    assert_eq!(with_half_down, []);
}

#[test]
fn stopped_sandbox_fails_over_when_started() {
    let mut world = World::with_nodes(3).stopped(1, 1);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(declare_fencing(1));
    let mut world = world.health(1, NodeHealth::Down);
    world.accept(world.set_desired(1, Desired::Running));

    assert_eq!(placed(&world.state, &heartbeats(&[(2, 0), (3, 0)])), [place(1, at(2, 2))]);
}

#[test]
fn announced_restart_extends_timeout() {
    let mut world = World::with_nodes(2);
    world.accept(announce_restart(1, 30_000));
    let silent = |ms| health_changes(&world.state, &heartbeats(&[(1, ms), (2, 0)]), NOW_MS, &CONFIG);

    assert_eq!(silent(35_999), []);
    assert_eq!(silent(36_000), [(1, NodeHealth::Down)]);
}

#[test]
fn silent_node_receives_no_sandboxes() {
    let state = World::with_nodes(2).pending(1, 1).health(1, NodeHealth::Down).state;
    let config = PlanConfig { leader_since_ms: NOW_MS, ..CONFIG };

    assert_eq!(plan(&state, &heartbeats(&[(2, 3_000)]), &Cordoned::new(), NOW_MS, &config), []);
    assert_eq!(plan(&state, &Loads::new(), &Cordoned::new(), NOW_MS, &config), []);
}

#[test]
fn plan_does_not_overcommit_node() {
    let mut world = World::with_nodes(1);
    for n in 1..=4 {
        world = world.pending(n, 1);
    }
    let mut world = world.health(1, NodeHealth::Down);
    world.accept(offer(2));
    let mut half = new_sandbox("half", 2);
    half.spec.resources.cpu = NODE_CAPACITY.cpu - 2;
    world.accept(create(9, half));

    let planned = plan(&world.state, &heartbeats(&[(2, 0)]), &Cordoned::new(), NOW_MS, &CONFIG);

    assert_eq!(planned.len(), 2, "as many as fit");
    for command in planned {
        world.accept(command);
    }
}

#[test]
fn unschedulable_sandbox_does_not_block_others() {
    let mut world = World::with_nodes(2);
    let mut huge = new_sandbox("huge", 1);
    huge.spec.resources = NODE_CAPACITY;
    world.accept(create(1, huge));
    let mut world = world.pending(3, 2).health(1, NodeHealth::Down);
    world.accept(offer(4));
    world.accept(create(4, new_sandbox("s4", 4)));
    world.accept(set_health(4, NodeHealth::Down));

    let planned = plan(&world.state, &heartbeats(&[(2, 0)]), &Cordoned::new(), NOW_MS + 4, &CONFIG);

    assert_eq!(planned, [place(4, at(2, 2))]);
}

#[test]
fn large_failover_is_split_across_plans() {
    let mut state = World::with_nodes(0).state;
    let total = Resources { cpu: 1_000, memory_gib: 1_000, disk_gib: 10_000 };
    for node in [1, 2] {
        let command = RegionCommand::OfferNode {
            node_id: NodeId(node),
            total,
            sandboxes_max: 1_000,
            now_ms: NOW_MS,
            fence: None,
            isolation: None,
            min_isolation: None,
            vm: None,
            architecture: None,
        };
        assert_eq!(state.apply(command), RegionOutcome::Applied);
    }
    let count = REPLACEMENTS_MAX + 10;
    for n in 0..count as u8 {
        let mut sandbox = new_sandbox(&format!("s{n}"), 1);
        sandbox.spec.resources = SMALL;
        assert_eq!(state.apply(create(n, sandbox)), RegionOutcome::Applied);
    }
    state.apply(set_health(1, NodeHealth::Down));
    let mut planned_counts = Vec::new();

    for _ in 0..3 {
        let planned = plan(&state, &heartbeats(&[(2, 0)]), &Cordoned::new(), NOW_MS, &CONFIG);
        planned_counts.push(planned.len());
        for command in planned {
            assert_eq!(state.apply(command), RegionOutcome::Applied);
        }
    }

    assert_eq!(planned_counts, [REPLACEMENTS_MAX, 10, 0]);
    assert_eq!(state.sandboxes[&sandbox_id(0)].placement, at(2, 2));
}

#[test]
fn linked_sandbox_does_not_fail_over() {
    let mut world = World::with_nodes(2).running(1, 1);
    let mut linked = new_sandbox("s2", 1);
    linked.spec.link = Some(Link { to: sandbox_id(1), to_name: "s1".into(), name: "s2".into() });
    linked.intervals.auto_delete_minutes = 0;
    world.accept(create(2, linked));
    world.accept(set_health(1, NodeHealth::Down));

    assert_eq!(
        plan(&world.state, &heartbeats(&[(1, 60_000), (2, 0)]), &Cordoned::new(), NOW_MS, &CONFIG),
        []
    );
}

#[test]
fn gvisor_sandbox_requires_gvisor_node() {
    use atoll_api::isolation::Isolation;
    let mut world = World::with_nodes(3);
    let mut sandbox = new_sandbox("walled", 1);
    sandbox.spec.isolation = Isolation::Gvisor;
    let install = |world: &mut World, node| {
        let mut offer = offer(node);
        if let RegionCommand::OfferNode { isolation, .. } = &mut offer {
            *isolation = Some(Isolation::Gvisor);
        }
        world.accept(offer);
    };
    install(&mut world, 1);
    world.accept(create(1, sandbox));
    world.accept(set_health(1, NodeHealth::Down));
    let planned = |world: &World| {
        plan(&world.state, &heartbeats(&[(1, 9_000), (2, 0), (3, 0)]), &Cordoned::new(), NOW_MS, &CONFIG)
    };
    assert_eq!(planned(&world), [], "no other node has gVisor");

    install(&mut world, 3);

    assert_eq!(
        planned(&world),
        [RegionCommand::PlaceSandbox { sandbox_id: sandbox_id(1), placement: at(3, 2), now_ms: NOW_MS }]
    );
}

#[test]
fn a_node_that_is_down_keeps_its_sandboxes_while_it_may_have_a_lease() {
    let mut world = World::with_nodes(3).running(1, 1);
    world.accept(declare_fencing(1));
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    let world = world.health(1, NodeHealth::Down);
    let after = |silent_ms| {
        plan(&world.state, &heartbeats(&[(1, silent_ms), (2, 0), (3, 0)]), &Cordoned::new(), NOW_MS, &CONFIG)
    };

    assert_eq!(after(3_500), []);
    assert!(matches!(after(6_000)[..], [RegionCommand::PlaceSandbox { .. }]));
}
