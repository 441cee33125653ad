//! Tests for the leader's planner.

use atoll_api::buckets::BucketMount;
use atoll_api::ids::NodeId;
use atoll_api::sandbox::{Link, Resources, VolumeMount};

use super::*;
use crate::state::region::RegionOutcome;
use crate::state::region::tests::bucket::uploaded;
use crate::state::region::tests::durability::{held_by, promise, promise_away, report_checkpoint};
use crate::state::region::tests::volumes;
use crate::state::region::tests::world::{
    NOW_MS, ROOM, SMALL, World, at, create, judge, new_sandbox, offer, place, sandbox_id, ssh_token,
};

const CONFIG: PlanConfig = PlanConfig { node_down_after_ms: 6_000, leader_since_ms: 0 };

fn plan(
    state: &RegionState,
    liveness: &Liveness,
    cordoned: &Cordoned,
    now_ms: u64,
    config: &PlanConfig,
) -> Vec<RegionCommand> {
    super::plan(state, liveness, cordoned, &Barred::default(), now_ms, config)
}

fn heard(ages_ms: &[(u64, u64)]) -> Liveness {
    ages_ms.iter().map(|(node, ms)| (NodeId(*node), Some(*ms))).collect()
}

fn judgements(
    state: &RegionState,
    liveness: &Liveness,
    now_ms: u64,
    config: &PlanConfig,
) -> Vec<(u64, NodeHealth)> {
    plan(state, liveness, &Cordoned::new(), now_ms, config).into_iter().filter_map(health).collect()
}

fn health(command: RegionCommand) -> Option<(u64, NodeHealth)> {
    match command {
        RegionCommand::JudgeNode { node_id, health, .. } => Some((node_id.0, health)),
        _ => None,
    }
}

#[test]
fn a_quiet_region_needs_nothing() {
    let world = World::with_nodes(2).running(1, 1);

    assert_eq!(plan(&world.state, &heard(&[(1, 0), (2, 500)]), &Cordoned::new(), NOW_MS, &CONFIG), []);
}

#[test]
fn a_node_is_down_when_it_was_silent_for_long_enough() {
    let state = World::with_nodes(3).health(3, NodeHealth::Cordoned).state;

    let judged = judgements(&state, &heard(&[(1, 5_999), (2, 6_000), (3, 6_001)]), NOW_MS, &CONFIG);

    assert_eq!(judged, [(2, NodeHealth::Down), (3, NodeHealth::Down)]);
}

#[test]
fn a_new_leader_judges_nobody_dead_before_it_has_listened() {
    let state = World::with_nodes(2).state;
    let config = PlanConfig { leader_since_ms: NOW_MS, ..CONFIG };
    let never_heard = Liveness::from([(NodeId(1), Some(0)), (NodeId(2), None)]);
    let no_entry = heard(&[(1, 0)]);

    for liveness in [never_heard, no_entry, heard(&[(1, 0), (2, 60_000)])] {
        assert_eq!(judgements(&state, &liveness, NOW_MS + 5_999, &config), []);
        assert_eq!(judgements(&state, &liveness, NOW_MS + 6_000, &config), [(2, NodeHealth::Down)]);
        assert_eq!(judgements(&state, &liveness, NOW_MS - 1, &config), [], "the clock went backwards");
    }
}

#[test]
fn a_cordon_is_carried_out_and_lifted() {
    let state = World::with_nodes(3).health(2, NodeHealth::Cordoned).health(3, NodeHealth::Down).state;
    let judged = |cordoned: &[u64], liveness| {
        let cordoned = cordoned.iter().map(|node| NodeId(*node)).collect();
        plan(&state, &liveness, &cordoned, NOW_MS, &CONFIG).into_iter().filter_map(health).collect::<Vec<_>>()
    };
    let all_alive = || heard(&[(1, 0), (2, 0), (3, 100)]);
    let third_silent = || heard(&[(1, 0), (2, 0), (3, 60_000)]);

    assert_eq!(judged(&[1, 2], third_silent()), [(1, NodeHealth::Cordoned)]);
    assert_eq!(judged(&[2, 3], third_silent()), [], "a dead node is not cordoned before it is back");
    assert_eq!(judged(&[2, 3], all_alive()), [(3, NodeHealth::Cordoned)]);
    assert_eq!(judged(&[], all_alive()), [(2, NodeHealth::Ready), (3, NodeHealth::Ready)]);
}

#[test]
fn a_node_at_the_edge_does_not_flap() {
    let ready = World::with_nodes(1).state;
    let down = World::with_nodes(1).health(1, NodeHealth::Down).state;

    for ms in [3_000, 4_500, 5_999] {
        assert_eq!(judgements(&ready, &heard(&[(1, ms)]), NOW_MS, &CONFIG), []);
        assert_eq!(judgements(&down, &heard(&[(1, ms)]), NOW_MS, &CONFIG), []);
    }
}

#[test]
fn expired_tokens_are_dropped_many_at_a_time() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(ssh_token(1, 1, NOW_MS));
    let alive = heard(&[(1, 0)]);
    let drop_ms = NOW_MS + EXPIRE_LAG_MS;

    assert_eq!(plan(&world.state, &alive, &Cordoned::new(), drop_ms - 1, &CONFIG), []);
    assert_eq!(
        plan(&world.state, &alive, &Cordoned::new(), drop_ms, &CONFIG),
        [RegionCommand::ExpireTokens { now_ms: drop_ms }]
    );
}

#[test]
fn what_a_dead_node_never_started_goes_to_a_living_one() {
    let world = World::with_nodes(3).pending(1, 1).running(2, 2).health(1, NodeHealth::Down);

    let planned = plan(&world.state, &heard(&[(2, 0), (3, 0)]), &Cordoned::new(), NOW_MS + 4, &CONFIG);

    assert_eq!(planned, [place(1, at(3, 2))], "the less loaded node wins");
}

#[test]
fn who_mounts_a_bucket_goes_only_to_where_that_can_be() {
    let mut sandbox = new_sandbox("bucket", 1);
    let (name, path, sub_path) = ("data".to_owned(), "/data".to_owned(), String::new());
    let mount = VolumeMount { volume: sandbox_id(9), name, path, sub_path, read_only: false };
    sandbox.spec.buckets = vec![BucketMount { mount, access: None }];
    let mut world = World::with_nodes(3);
    world.accept(create(1, sandbox));
    let world = world.health(1, NodeHealth::Down);
    let (alive, record) = (heard(&[(2, 0), (3, 0)]), &world.state.sandboxes[&sandbox_id(1)]);

    for (unfit, fit) in [(2, 3), (3, 2)] {
        let barred = Barred { without_buckets: [NodeId(unfit)].into(), ..Barred::default() };
        let planned = super::plan(&world.state, &alive, &Cordoned::new(), &barred, NOW_MS + 4, &CONFIG);
        assert_eq!(planned, [place(1, at(fit, 2))]);
        assert_eq!(next_owner(&world.state, &alive, &barred, record, &[]), Some(NodeId(fit)));
    }
}

#[test]
fn what_a_dead_node_had_started_waits_for_it() {
    let mut doomed = World::with_nodes(2).pending(1, 1);
    doomed.accept(doomed.wish(1, Desired::Deleted));

    for world in [World::with_nodes(2).running(1, 1), World::with_nodes(2).stopped(1, 1), doomed] {
        let state = world.health(1, NodeHealth::Down).state;
        assert_eq!(plan(&state, &heard(&[(2, 0)]), &Cordoned::new(), NOW_MS, &CONFIG), []);
    }
}

/// Creates four nodes. Node 1 owns a sandbox and is down, and nodes 2 and 3 have its checkpoint.
fn lost_with_checkpoint() -> World {
    let mut world = World::with_nodes(4).running(1, 1);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2, 3])));
    world.accept(promise(1));
    world.health(1, NodeHealth::Down)
}

fn placed(state: &RegionState, liveness: &Liveness) -> Vec<RegionCommand> {
    plan(state, liveness, &Cordoned::new(), NOW_MS + 4, &CONFIG)
}

#[test]
fn what_a_dead_node_ran_starts_from_its_checkpoint_where_that_is() {
    let all_alive = heard(&[(2, 0), (3, 0), (4, 0)]);
    let mut world = lost_with_checkpoint();
    assert_eq!(placed(&world.state, &all_alive), [place(1, at(2, 2))]);

    // Fill each preferred node in turn.
    for (n, next) in [(2, 3), (3, 4)] {
        let mut huge = new_sandbox(&format!("huge{n}"), n);
        huge.spec.resources = ROOM;
        world.accept(create(n as u8, huge));
        assert_eq!(placed(&world.state, &all_alive), [place(1, at(next, 2))], "the next node with capacity is chosen");
    }
}

#[test]
fn a_volume_goes_first_and_to_where_there_is_room_for_all_that_mount_it() {
    let mut world = volumes::world(4);
    for n in [1, 2] {
        world.accept(report_checkpoint(n, (1, 1), held_by(&[1, 2, 3])));
    }
    world.accept(promise(1));
    // Node 2 has capacity for the volume, but not for the sandbox that mounts it.
    let mut large = new_sandbox("large", 2);
    large.spec.resources = Resources { cpu: ROOM.cpu - 1, ..SMALL };
    world.accept(create(9, large));
    let mut world = world.health(1, NodeHealth::Down);
    let all_alive = heard(&[(2, 0), (3, 0), (4, 0)]);

    assert_eq!(placed(&world.state, &all_alive), [place(1, at(3, 2))]);
    let mut full = World { state: world.state.clone() };
    for node in [3, 4] {
        let mut large = new_sandbox(&format!("large{node}"), node);
        large.spec.resources = Resources { cpu: ROOM.cpu - 1, ..SMALL };
        full.accept(create(10 + node as u8, large));
    }
    assert_eq!(placed(&full.state, &all_alive), [place(1, at(2, 2))], "the volume is placed even if its sandbox does not fit");

    world.accept(place(1, at(3, 2)));
    assert_eq!(placed(&world.state, &all_alive), [place(2, at(3, 2))]);
    world.accept(place(2, at(3, 2)));
    assert_eq!(placed(&world.state, &all_alive), []);
}

#[test]
fn what_only_the_bucket_has_starts_on_any_node() {
    let mut world = World::with_nodes(5).running(1, 1);
    world.accept(promise(1));
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    let mut world = world.health(1, NodeHealth::Down).health(2, NodeHealth::Down);
    let others = heard(&[(3, 0), (4, 0), (5, 0)]);
    assert_eq!(placed(&world.state, &others), []);

    world.accept(uploaded(1, (1, 1), &held_by(&[1, 2])));

    assert_eq!(placed(&world.state, &others), [place(1, at(3, 2))]);
}

#[test]
fn nothing_moves_while_more_nodes_turn_out_to_be_silent() {
    let state = lost_with_checkpoint().state;

    let planned = placed(&state, &heard(&[(2, 0), (3, 60_000), (4, 60_000)]));

    let down = planned.into_iter().filter_map(health).collect::<Vec<_>>();
    assert_eq!(down, [(3, NodeHealth::Down), (4, NodeHealth::Down)]);
}

#[test]
fn what_may_still_run_or_would_lose_its_files_stays() {
    let all_alive = heard(&[(2, 0), (3, 0), (4, 0)]);
    let mut unpromised = World::with_nodes(4).running(1, 1);
    unpromised.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    let mut only_copy = World::with_nodes(4).running(1, 1);
    only_copy.accept(report_checkpoint(1, (1, 1), held_by(&[1])));
    only_copy.accept(promise(1));
    let mut no_checkpoint = World::with_nodes(4).running(1, 1);
    no_checkpoint.accept(promise(1));
    let mut stopped = World::with_nodes(4).stopped(1, 1);
    stopped.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    stopped.accept(promise(1));

    for world in [unpromised, only_copy, no_checkpoint, stopped] {
        assert_eq!(placed(&world.health(1, NodeHealth::Down).state, &all_alive), []);
    }
    let half = lost_with_checkpoint().health(4, NodeHealth::Down).state;
    let more_likely_our_own_fault = placed(&half, &heard(&[(2, 0), (3, 0)]));
    assert_eq!(more_likely_our_own_fault, []);
}

#[test]
fn a_stopped_sandbox_of_a_dead_node_starts_elsewhere_when_somebody_wants_it() {
    let mut world = World::with_nodes(3).stopped(1, 1);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(promise(1));
    let mut world = world.health(1, NodeHealth::Down);
    world.accept(world.wish(1, Desired::Running));

    assert_eq!(placed(&world.state, &heard(&[(2, 0), (3, 0)])), [place(1, at(2, 2))]);
}

#[test]
fn a_node_that_restarts_is_waited_for() {
    let mut world = World::with_nodes(2);
    world.accept(promise_away(1, 30_000));
    let silent = |ms| judgements(&world.state, &heard(&[(1, ms), (2, 0)]), NOW_MS, &CONFIG);

    assert_eq!(silent(35_999), []);
    assert_eq!(silent(36_000), [(1, NodeHealth::Down)]);
}

#[test]
fn nothing_goes_to_a_node_that_is_not_heard_from() {
    let state = World::with_nodes(2).pending(1, 1).health(1, NodeHealth::Down).state;
    let config = PlanConfig { leader_since_ms: NOW_MS, ..CONFIG };

    assert_eq!(plan(&state, &heard(&[(2, 3_000)]), &Cordoned::new(), NOW_MS, &config), []);
    assert_eq!(plan(&state, &Liveness::new(), &Cordoned::new(), NOW_MS, &config), []);
}

#[test]
fn one_plan_does_not_fill_a_node_twice() {
    let mut world = World::with_nodes(1);
    for n in 1..=4 {
        world = world.pending(n, 1);
    }
    let mut world = world.health(1, NodeHealth::Down);
    world.accept(offer(2));
    let mut half = new_sandbox("half", 2);
    half.spec.resources.cpu = ROOM.cpu - 2;
    world.accept(create(9, half));

    let planned = plan(&world.state, &heard(&[(2, 0)]), &Cordoned::new(), NOW_MS, &CONFIG);

    assert_eq!(planned.len(), 2, "as many as fit");
    for command in planned {
        world.accept(command);
    }
}

#[test]
fn a_sandbox_that_fits_nowhere_does_not_hold_up_others() {
    let mut world = World::with_nodes(2);
    let mut huge = new_sandbox("huge", 1);
    huge.spec.resources = ROOM;
    world.accept(create(1, huge));
    let mut world = world.pending(3, 2).health(1, NodeHealth::Down);
    world.accept(offer(4));
    world.accept(create(4, new_sandbox("s4", 4)));
    world.accept(judge(4, NodeHealth::Down));

    let planned = plan(&world.state, &heard(&[(2, 0)]), &Cordoned::new(), NOW_MS + 4, &CONFIG);

    assert_eq!(planned, [place(4, at(2, 2))]);
}

#[test]
fn a_plan_is_bounded_and_the_next_one_goes_on() {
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
        };
        assert_eq!(state.apply(command), RegionOutcome::Applied);
    }
    let count = REPLACEMENTS_MAX + 10;
    for n in 0..count as u8 {
        let mut sandbox = new_sandbox(&format!("s{n}"), 1);
        sandbox.spec.resources = SMALL;
        assert_eq!(state.apply(create(n, sandbox)), RegionOutcome::Applied);
    }
    state.apply(judge(1, NodeHealth::Down));
    let mut planned_counts = Vec::new();

    for _ in 0..3 {
        let planned = plan(&state, &heard(&[(2, 0)]), &Cordoned::new(), NOW_MS, &CONFIG);
        planned_counts.push(planned.len());
        for command in planned {
            assert_eq!(state.apply(command), RegionOutcome::Applied);
        }
    }

    assert_eq!(planned_counts, [REPLACEMENTS_MAX, 10, 0]);
    assert_eq!(state.sandboxes[&sandbox_id(0)].placement, at(2, 2));
}

#[test]
fn a_sandbox_whose_time_is_over_is_deleted_by_whoever_leads_then() {
    let mut world = World::with_nodes(1).running(1, 1).stopped(2, 1);
    for n in [1, 2] {
        let destroy_at_ms = Some(NOW_MS + u64::from(n));
        world.accept(RegionCommand::SetDestroyAt {
            sandbox_id: sandbox_id(n),
            destroy_at_ms,
            now_ms: NOW_MS,
        });
    }
    let wished =
        |state: &RegionState, now_ms| plan(state, &heard(&[(1, 0)]), &Cordoned::new(), now_ms, &CONFIG);
    let deleted = |n, now_ms| RegionCommand::SetDesired {
        sandbox_id: sandbox_id(n),
        desired: Desired::Deleted,
        now_ms,
        reason: None,
    };

    assert_eq!(wished(&world.state, NOW_MS), []);
    assert_eq!(wished(&world.state, NOW_MS + 1), [deleted(1, NOW_MS + 1)]);
    assert_eq!(wished(&world.state, NOW_MS + 2), [1, 2].map(|n| deleted(n, NOW_MS + 2)));
}

#[test]
fn a_linked_sandbox_waits_for_the_node_of_the_other_one() {
    let mut world = World::with_nodes(2).running(1, 1);
    let mut linked = new_sandbox("s2", 1);
    linked.spec.link = Some(Link { to: sandbox_id(1), to_name: "s1".into(), name: "s2".into() });
    linked.intervals.auto_delete_minutes = 0;
    world.accept(create(2, linked));
    world.accept(judge(1, NodeHealth::Down));

    assert_eq!(plan(&world.state, &heard(&[(1, 60_000), (2, 0)]), &Cordoned::new(), NOW_MS, &CONFIG), []);
}

#[test]
fn a_sandbox_on_gvisor_goes_only_to_a_node_that_has_it() {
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
    world.accept(judge(1, NodeHealth::Down));
    let planned = |world: &World| {
        plan(&world.state, &heard(&[(1, 9_000), (2, 0), (3, 0)]), &Cordoned::new(), NOW_MS, &CONFIG)
    };
    assert_eq!(planned(&world), [], "no other node has gVisor");

    install(&mut world, 3);

    assert_eq!(
        planned(&world),
        [RegionCommand::PlaceSandbox { sandbox_id: sandbox_id(1), placement: at(3, 2), now_ms: NOW_MS }]
    );
}
