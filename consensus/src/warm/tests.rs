//! Tests for the warm pool policy.

use super::*;
use crate::state::region::tests::world::{
    NOW_MS, SMALL, World, at, create, new_sandbox, offer, organization, sandbox_id, set_health,
};
use crate::state::region::{RegionCommand, RegionOutcome};

const POOL: WarmPoolId = WarmPoolId(uuid::Uuid::from_u128(7));
const OTHER: WarmPoolId = WarmPoolId(uuid::Uuid::from_u128(8));

fn spec() -> SandboxSpec {
    new_sandbox("s", 1).spec
}

fn desired(size: u32) -> DesiredPool {
    DesiredPool { organization_id: organization(1), size, member: Ok(spec()), not_before_ms: 0 }
}

fn healthy_loads(region: &RegionState) -> BTreeMap<NodeId, NodeLoadView> {
    let load = NodeLoadView { heartbeat_age_ms: Some(10), ..NodeLoadView::default() };
    region.nodes.keys().map(|node_id| (*node_id, load)).collect()
}

fn plan(region: &RegionState, pools: &[(WarmPoolId, DesiredPool)]) -> WarmPlan {
    let pools = pools.iter().cloned().collect();
    plan_warm(&ClusterState::default(), region, &healthy_loads(region), &pools, NOW_MS)
}

fn creates(plan: &WarmPlan) -> Vec<(WarmPoolId, u64)> {
    let create = |step: &WarmStep| match step {
        WarmStep::Create { pool_id, node_id } => Some((*pool_id, node_id.0)),
        WarmStep::Retire { .. } => None,
    };
    plan.steps.iter().filter_map(create).collect()
}

fn retires(plan: &WarmPlan) -> Vec<(SandboxId, RetireCause)> {
    let retire = |step: &WarmStep| match step {
        WarmStep::Retire { sandbox_id, cause, .. } => Some((*sandbox_id, cause.clone())),
        WarmStep::Create { .. } => None,
    };
    plan.steps.iter().filter_map(retire).collect()
}

fn member(world: &mut World, pool_id: WarmPoolId, n: u8, node: u64, phase: Phase) {
    let sandbox = Box::new(new_sandbox(&sandbox_id(n).to_string(), node));
    world.accept(RegionCommand::CreateWarm {
        sandbox_id: sandbox_id(n),
        pool_id,
        sandbox,
        now_ms: NOW_MS + u64::from(n),
    });
    if phase != Phase::Pending {
        world.accept(world.report(n, phase));
    }
}

/// Creates one node with `count` running members.
fn with_members(count: u8) -> World {
    let mut world = World::with_nodes(1);
    for n in 1..=count {
        member(&mut world, POOL, n, 1, Phase::Running);
    }
    world
}

#[test]
fn empty_pool_fills_gradually_across_nodes() {
    let world = World::with_nodes(2);

    let plan = plan(&world.state, &[(POOL, desired(10))]);

    assert_eq!(creates(&plan), [(POOL, 1), (POOL, 2), (POOL, 1), (POOL, 2)]);
    assert_eq!(plan.errors.len(), 0);
}

#[test]
fn pending_members_count_towards_size() {
    let mut world = World::with_nodes(1);
    for n in 1..=2 {
        member(&mut world, POOL, n, 1, Phase::Pending);
    }

    assert_eq!(creates(&plan(&world.state, &[(POOL, desired(3))])), [(POOL, 1)]);
    assert_eq!(creates(&plan(&world.state, &[(POOL, desired(2))])), []);
}

#[test]
fn the_emptiest_pool_comes_first() {
    let mut world = World::with_nodes(2);
    member(&mut world, POOL, 1, 1, Phase::Running);

    let plan = plan(&world.state, &[(POOL, desired(2)), (OTHER, desired(2))]);

    let pools: Vec<_> = creates(&plan).into_iter().map(|(pool_id, _)| pool_id).collect();
    assert_eq!(pools, [OTHER, POOL, OTHER]);
}

#[test]
fn headroom_limits_pool_and_is_reported() {
    // One of the four CPUs is headroom, so only three members fit.
    let world = with_members(3);

    let plan = plan(&world.state, &[(POOL, desired(4))]);

    assert_eq!(plan.steps, []);
    let error = &plan.errors[&POOL];
    assert!(error.contains("0 of 4 CPUs free"), "{error}");
}

#[test]
fn backoff_delays_refill() {
    let world = World::with_nodes(1);
    let later = DesiredPool { not_before_ms: NOW_MS + 1, ..desired(1) };

    assert_eq!(plan(&world.state, &[(POOL, later)]).steps, []);
}

#[test]
fn unusable_members_are_retired_with_cause() {
    let mut world = World::with_nodes(3);
    member(&mut world, POOL, 1, 1, failed("no disk"));
    member(&mut world, POOL, 2, 2, Phase::Running);
    member(&mut world, POOL, 3, 3, Phase::Running);
    member(&mut world, POOL, 4, 1, Phase::Stopped);
    world.accept(set_health(2, NodeHealth::Down));
    world.accept(set_health(3, NodeHealth::Cordoned));

    let plan = plan(&world.state, &[(POOL, desired(2))]);

    let expected = [
        (sandbox_id(1), RetireCause::Failed { reason: "no disk".into() }),
        (sandbox_id(2), RetireCause::NodeUnavailable),
        (sandbox_id(3), RetireCause::NodeUnavailable),
        (sandbox_id(4), RetireCause::NotRunning),
    ];
    assert_eq!(retires(&plan), expected);
    assert_eq!(plan.errors[&POOL], "no disk");
    // Retiring members still occupy capacity.
    assert_eq!(creates(&plan), [(POOL, 1)]);
}

fn failed(reason: &str) -> Phase {
    Phase::Failed { reason: reason.into() }
}

#[test]
fn pool_changes_retire_members() {
    let world = with_members(3);
    let all = |cause: RetireCause| -> Vec<_> { (1..=3).map(|n| (sandbox_id(n), cause.clone())).collect() };

    assert_eq!(retires(&plan(&world.state, &[])), all(RetireCause::PoolGone));
    let gone = DesiredPool { member: Err("the snapshot is gone".into()), ..desired(3) };
    let without = plan(&world.state, &[(POOL, gone)]);
    assert_eq!(retires(&without), all(RetireCause::PoolGone));
    assert_eq!(without.errors[&POOL], "the snapshot is gone");
    let other = DesiredPool { member: Ok(SandboxSpec { image: "other".into(), ..spec() }), ..desired(3) };
    assert_eq!(retires(&plan(&world.state, &[(POOL, other)])), all(RetireCause::Outdated));

    let smaller = plan(&world.state, &[(POOL, desired(1))]);
    let youngest = [(sandbox_id(2), RetireCause::Surplus), (sandbox_id(3), RetireCause::Surplus)];
    assert_eq!(retires(&smaller), youngest);
    assert_eq!(retires(&plan(&world.state, &[(POOL, desired(0))])), all(RetireCause::Surplus));
}

#[test]
fn deleted_member_is_not_retired_again() {
    let mut world = with_members(1);
    world.accept(RegionCommand::RetireWarm { sandbox_id: sandbox_id(1), now_ms: NOW_MS });

    assert_eq!(plan(&world.state, &[]).steps, []);
}

fn pick(
    region: &RegionState,
    requesting: u64,
    reserved: &[u8],
    requested: &SandboxSpec,
) -> Option<(SandboxId, NodeId)> {
    let reserved = reserved.iter().map(|n| sandbox_id(*n)).collect();
    let request = PickRequest {
        pool_id: POOL,
        spec: requested,
        requesting_node_id: NodeId(requesting),
        reserved: &reserved,
        random: 0,
    };
    pick_member(region, &healthy_loads(region), &request)
}

#[test]
fn picked_member_is_free_and_compatible() {
    let mut world = with_members(2);
    member(&mut world, POOL, 3, 1, Phase::Pending);
    let requested = SandboxSpec { user: "root".into(), ..spec() };

    assert_eq!(pick(&world.state, 1, &[], &requested), Some((sandbox_id(1), NodeId(1))));
    assert_eq!(pick(&world.state, 1, &[1], &requested), Some((sandbox_id(2), NodeId(1))));
    assert_eq!(pick(&world.state, 1, &[1, 2], &requested), None);
    let bigger = SandboxSpec { resources: Resources { cpu: 2, ..SMALL }, ..spec() };
    assert_eq!(pick(&world.state, 1, &[], &bigger), None);
}

#[test]
fn requesting_node_wins_unless_much_busier() {
    let mut world = World::with_nodes(2);
    member(&mut world, POOL, 1, 1, Phase::Running);
    member(&mut world, POOL, 2, 2, Phase::Running);

    assert_eq!(pick(&world.state, 1, &[], &spec()), Some((sandbox_id(1), NodeId(1))));
    assert_eq!(pick(&world.state, 2, &[], &spec()), Some((sandbox_id(2), NodeId(2))));
    world.accept(create(3, new_sandbox("s3", 1)));
    assert_eq!(pick(&world.state, 1, &[], &spec()), Some((sandbox_id(2), NodeId(2))));
}

#[test]
fn nothing_is_picked_on_a_silent_node() {
    let world = with_members(1);
    let silent = NodeLoadView { heartbeat_age_ms: Some(SILENT_AFTER_MS + 1), ..NodeLoadView::default() };
    let reserved = BTreeSet::new();
    let request = PickRequest {
        pool_id: POOL,
        spec: &spec(),
        requesting_node_id: NodeId(1),
        reserved: &reserved,
        random: 0,
    };

    assert_eq!(pick_member(&world.state, &[(NodeId(1), silent)].into(), &request), None);
    assert_eq!(pick_member(&world.state, &BTreeMap::new(), &request), None);
}

#[test]
fn eviction_removes_fewest_members() {
    let mut world = with_members(3);
    world.accept(create(9, new_sandbox("s9", 1)));
    let evict_for = |resources: Resources| {
        plan_evictions(&world.state, &healthy_loads(&world.state), resources.into(), &BTreeSet::new())
    };

    assert_eq!(evict_for(SMALL), Some((NodeId(1), vec![sandbox_id(1)])));
    let two = Resources { cpu: 2, ..SMALL };
    assert_eq!(evict_for(two), Some((NodeId(1), vec![sandbox_id(1), sandbox_id(2)])));
    assert_eq!(evict_for(Resources { cpu: 4, ..SMALL }), None, "a user's sandbox holds one CPU");
    let rejected = [NodeId(1)].into();
    assert_eq!(plan_evictions(&world.state, &healthy_loads(&world.state), SMALL.into(), &rejected), None);
    assert_eq!(plan_evictions_on(&world.state, NodeId(1), 1, 1), Some(vec![sandbox_id(1)]));
    assert_eq!(plan_evictions_on(&world.state, NodeId(1), 4, 1), None);
}

#[test]
fn eviction_frees_capacity_immediately() {
    let mut world = with_members(3);
    world.accept(create(9, new_sandbox("s9", 1)));
    let (_, members) =
        plan_evictions(&world.state, &healthy_loads(&world.state), SMALL.into(), &BTreeSet::new()).unwrap();

    for sandbox_id in members {
        world.accept(RegionCommand::RetireWarm { sandbox_id, now_ms: NOW_MS });
    }

    assert_eq!(world.apply(create(10, new_sandbox("s10", 1))), RegionOutcome::Applied);
    assert_eq!(world.record(10).placement, at(1, 1));
}

#[test]
fn no_eviction_on_cordoned_node() {
    let mut world = with_members(3);
    world.accept(create(9, new_sandbox("s9", 1)));
    world.accept(set_health(1, NodeHealth::Cordoned));
    world.accept(offer(1));

    assert_eq!(
        plan_evictions(&world.state, &healthy_loads(&world.state), SMALL.into(), &BTreeSet::new()),
        None
    );
}
