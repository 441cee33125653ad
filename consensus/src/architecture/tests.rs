//! Tests that sandboxes stay on their architecture. The tests of creates are in [`crate::create`].

use atoll_api::architecture::Architecture::{Amd64, Arm64};
use atoll_api::ids::{NodeId, SnapshotId};

use super::*;
use crate::place::{NodeLoadView, Requirements};
use crate::plan::{Cordoned, Loads, PlanConfig, next_owner, plan, rollback_target};
use crate::queue::{Exclusions, schedule_queued};
use crate::state::region::tests::durability::{declare_fencing, held_by, report_checkpoint};
use crate::state::region::tests::queue::queue;
use crate::state::region::tests::world::{
    NOW_MS, SMALL, World, at, new_sandbox, offer, organization, sandbox_id, withdraw,
};
use crate::state::region::{NodeHealth, RegionCommand};

fn world(architectures: &[Architecture]) -> World {
    let mut world = World::with_nodes(0);
    world.set_architectures(architectures);
    world
}

fn healthy(nodes: &[u64]) -> Loads {
    let load = NodeLoadView { heartbeat_age_ms: Some(10), ..NodeLoadView::default() };
    nodes.iter().map(|node| (NodeId(*node), load)).collect()
}

#[test]
fn the_default_is_the_architecture_of_most_uncordoned_nodes() {
    assert_eq!(region_default(&World::with_nodes(2).state), None);
    assert_eq!(region_default(&world(&[Arm64, Amd64]).state), Some(Amd64));
    let mut mixed = world(&[Arm64, Amd64, Arm64]).health(1, NodeHealth::Down);
    // An offer without the field keeps it.
    mixed.accept(offer(3));
    assert_eq!(region_default(&mixed.state), Some(Arm64));
    let tied = mixed.health(3, NodeHealth::Cordoned);
    assert_eq!(region_default(&tied.state), Some(Arm64));
    assert_eq!(region_default(&tied.health(1, NodeHealth::Cordoned).state), Some(Amd64));
}

#[test]
fn a_snapshot_without_an_architecture_has_that_of_its_worker_or_the_default() {
    let region = world(&[Arm64, Amd64, Amd64]).state;
    let source = SnapshotSource::Image { name: "a:1".into() };
    let pending =
        SnapshotRecord::pending(SnapshotId(uuid::Uuid::nil()), organization(1), source, SMALL, NOW_MS);
    let old = SnapshotRecord { image: "a@1".into(), worker: Some(NodeId(1)), ..pending.clone() };
    let built_in = SnapshotRecord::preloaded(SnapshotId(uuid::Uuid::nil()), "base".into(), SMALL, NOW_MS);

    assert_eq!(of_snapshot(&region, &pending), Some(Amd64));
    assert_eq!(of_snapshot(&region, &old), Some(Arm64));
    let unknown = SnapshotRecord { worker: None, ..old.clone() };
    assert_eq!(of_requested_snapshot(&region, &unknown, None), Some(Amd64));
    assert_eq!(of_requested_snapshot(&region, &unknown, Some(Arm64)), None);
    assert_eq!(of_requested_snapshot(&region, &old, Some(Amd64)), Some(Arm64));
    assert_eq!(of_snapshot(&region, &SnapshotRecord { architecture: Some(Amd64), ..old }), Some(Amd64));
    assert_eq!(of_snapshot(&region, &built_in), None);
}

#[test]
fn moves_rollbacks_and_failovers_prefer_waiting_to_another_architecture() {
    for (third, expected) in [(Arm64, Some(NodeId(3))), (Amd64, None)] {
        let mut world = world(&[Arm64, Amd64, third]).running(1, 1);
        world.accept(declare_fencing(1));
        // Node 2 would otherwise win, because it has the replica.
        world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
        let loads = healthy(&[2, 3]);
        assert_eq!(next_owner(&world.state, &loads, world.record(1), &[]), expected);

        let world = world.health(1, NodeHealth::Down);

        assert_eq!(rollback_target(&world.state, &loads, sandbox_id(1), world.record(1)), expected);
        let config = PlanConfig { node_down_after_ms: 6_000, leader_since_ms: 0 };
        let failover = expected.map(|_| RegionCommand::PlaceSandbox {
            sandbox_id: sandbox_id(1),
            placement: at(3, 2),
            now_ms: NOW_MS,
        });
        assert_eq!(plan(&world.state, &loads, &Cordoned::new(), NOW_MS, &config), Vec::from_iter(failover));
    }
}

#[test]
fn an_archive_keeps_its_architecture_after_its_node_has_left() {
    let mut world = world(&[Arm64, Amd64]).archived(1, 1);

    world.accept(withdraw(1));

    assert_eq!(Requirements::of(&world.state, world.record(1)).capabilities.architecture, Some(Arm64));
}

#[test]
fn a_queued_sandbox_waits_for_its_architecture_without_blocking_others() {
    let mut world = world(&[Arm64, Amd64]);
    for (n, architecture) in [(1, Some(Arm64)), (2, Some(Amd64)), (3, None)] {
        let mut sandbox = new_sandbox(&format!("s{n}"), 1);
        sandbox.spec.architecture = architecture;
        world.accept(queue(n, sandbox, 5));
    }

    let admissions = schedule_queued(&world.state, &healthy(&[2]), &Exclusions::default());

    let placed: Vec<_> = admissions.iter().map(|it| (it.sandbox_id, it.placement.node_id)).collect();
    assert_eq!(placed, [2, 3].map(|n| (sandbox_id(n), NodeId(2))));
}
