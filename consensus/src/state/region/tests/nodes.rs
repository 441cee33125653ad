//! Tests for node registration, health and removal.

use atoll_api::ids::NodeId;
use atoll_api::sandbox::{Desired, Phase, Resources};

use super::world::*;
use crate::state::region::RegionRejection::*;
use crate::state::region::*;

#[test]
fn offer_preserves_health_of_known_node() {
    let mut world = World::with_nodes(1).health(1, NodeHealth::Cordoned);
    let smaller = Resources { cpu: 1, ..NODE_CAPACITY };

    world.accept(RegionCommand::OfferNode {
        node_id: NodeId(1),
        total: smaller,
        sandboxes_max: 1,
        now_ms: NOW_MS + 50,
        fence: None,
        isolation: None,
        min_isolation: None,
        vm: None,
        architecture: None,
    });

    let node = &world.state.nodes[&NodeId(1)];
    assert_eq!((node.total, node.sandboxes_max, node.health), (smaller, 1, NodeHealth::Cordoned));
}

#[test]
fn overcommitted_node_keeps_sandboxes_and_rejects_creates() {
    let mut world = World::with_nodes(1).running(1, 1).running(2, 1);
    let total = Resources { cpu: 1, memory_gib: 1, disk_gib: 1 };
    world.accept(RegionCommand::OfferNode {
        node_id: NodeId(1),
        total,
        sandboxes_max: 1,
        now_ms: NOW_MS,
        fence: None,
        isolation: None,
        min_isolation: None,
        vm: None,
        architecture: None,
    });

    world.reject(create(3, new_sandbox("s3", 1)), InsufficientCapacity);

    assert_eq!(world.state.assignments(NodeId(1)).count(), 2);
}

#[test]
fn node_down_marks_sandboxes_lost_and_keeps_desired_state() {
    let check = |world: World, expected: Phase| {
        let desired = world.record(1).desired;

        let world = world.health(1, NodeHealth::Down);

        assert_eq!(*world.phase(1), expected);
        assert_eq!(world.record(1).desired, desired);
    };
    let mut broken = World::with_nodes(1).running(1, 1);
    broken.accept(broken.report(1, failed("exited")));

    check(World::with_nodes(1).running(1, 1), Phase::Lost);
    check(World::with_nodes(1).stopped(1, 1), Phase::Lost);
    check(World::with_nodes(1).pending(1, 1), Phase::Pending);
    check(broken, failed("exited"));
}

#[test]
fn another_nodes_sandboxes_are_not_lost() {
    let world = World::with_nodes(2).running(1, 1).running(2, 2).health(1, NodeHealth::Down);

    assert_eq!(*world.phase(2), Phase::Running);
}

#[test]
fn sandbox_stays_lost_until_owner_reports() {
    let down = World::with_nodes(1).running(1, 1).health(1, NodeHealth::Down);

    let mut world = down.health(1, NodeHealth::Ready);
    assert_eq!(*world.phase(1), Phase::Lost);

    world.accept(world.report(1, Phase::Running));
    assert_eq!(*world.phase(1), Phase::Running);
}

#[test]
fn down_owner_can_still_report() {
    let mut world = World::with_nodes(1).running(1, 1).health(1, NodeHealth::Down);

    world.accept(world.report(1, Phase::Running));

    assert_eq!(*world.phase(1), Phase::Running);
}

#[test]
fn set_node_health_is_idempotent() {
    let mut world = World::with_nodes(1).running(1, 1).health(1, NodeHealth::Down);
    world.accept(world.report(1, Phase::Running));
    let before = world.state.clone();

    world.accept(set_health(1, NodeHealth::Down));

    assert_eq!(world.state, before);
}

#[test]
fn cordon_survives_node_down() {
    let world = World::with_nodes(1).health(1, NodeHealth::Cordoned).health(1, NodeHealth::Down);
    assert!(world.state.nodes[&NodeId(1)].cordoned);

    let world = world.health(1, NodeHealth::Ready);
    assert!(!world.state.nodes[&NodeId(1)].cordoned, "only an explicit Ready lifts the cordon");
}

#[test]
fn health_of_unknown_node_is_rejected() {
    World::with_nodes(0).reject(set_health(1, NodeHealth::Down), NodeUnknown);
}

#[test]
fn a_node_with_sandboxes_cannot_be_withdrawn() {
    let used = || World::with_nodes(1).running(1, 1);

    used().reject(withdraw(1), NodeInUse { sandboxes: 1 });
    used().health(1, NodeHealth::Down).reject(withdraw(1), NodeInUse { sandboxes: 1 });
    World::with_nodes(1).stopped(1, 1).reject(withdraw(1), NodeInUse { sandboxes: 1 });
}

#[test]
fn an_empty_node_can_be_withdrawn_twice() {
    let mut world = World::with_nodes(2);

    world.accept(withdraw(1));
    world.accept(withdraw(1));

    assert_eq!(world.state.nodes.keys().collect::<Vec<_>>(), [&NodeId(2)]);
}

#[test]
fn live_node_must_finish_deletes_before_withdrawal() {
    let mut world = World::with_nodes(1).deleting(1, 1);

    world.reject(withdraw(1), NodeInUse { sandboxes: 1 });
    world.accept(report_deleted(1, at(1, 1)));
    world.accept(withdraw(1));
}

#[test]
fn withdrawing_dead_node_removes_deleted_sandboxes() {
    let mut world = World::with_nodes(1).deleting(1, 1).health(1, NodeHealth::Down);

    world.accept(withdraw(1));

    assert!(world.state.sandboxes.is_empty());
}

#[test]
fn delete_on_dead_node_waits_for_owner() {
    let mut world = World::with_nodes(1).running(1, 1).health(1, NodeHealth::Down);

    world.accept(world.set_desired(1, Desired::Deleted));

    assert_eq!(world.state.assignments(NodeId(1)).count(), 1);
    assert!(
        world
            .state
            .list(organization(1), |id, r| SandboxFilter::default().matches(id, r), None, 9)
            .items
            .is_empty()
    );
}
