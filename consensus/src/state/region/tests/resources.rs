//! Tests for resizing and scheduled deletion.

use atoll_api::ids::NodeId;
use atoll_api::sandbox::{Desired, Phase, Resources};
use atoll_api::wire;

use super::world::*;
use crate::state::region::*;

const MORE: Resources = Resources { cpu: 2, memory_gib: 4, disk_gib: 3 };

fn resize(n: u8, resources: Resources) -> RegionCommand {
    RegionCommand::ResizeSandbox { sandbox_id: sandbox_id(n), resources, now_ms: NOW_MS + 5 }
}

fn resized(world: &World, n: u8, failure: Option<&str>) -> RegionCommand {
    RegionCommand::ReportResized {
        sandbox_id: sandbox_id(n),
        placement: world.record(n).placement,
        resources: world.record(n).spec.resources,
        failure: failure.map(str::to_owned),
        now_ms: NOW_MS + 6,
    }
}

fn destroy_at(n: u8, destroy_at_ms: Option<u64>) -> RegionCommand {
    RegionCommand::SetDestroyAt { sandbox_id: sandbox_id(n), destroy_at_ms, now_ms: NOW_MS + 5 }
}

#[test]
fn resize_reserves_capacity_immediately() {
    let mut world = World::with_nodes(1).running(1, 1);

    world.accept(resize(1, MORE));
    world.accept(resize(1, MORE));

    assert_eq!((world.phase(1), world.record(1).resize.previous), (&Phase::Running, Some(SMALL)));
    let usage = world.state.usage(NodeId(1));
    assert_eq!((usage.cpu, usage.memory_gib), (2, 4));
    world.accept(resized(&world, 1, None));
    assert_eq!((world.record(1).resize.previous, world.record(1).spec.resources), (None, MORE));
}

#[test]
fn failed_resize_reverts_resources() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(resize(1, MORE));

    let report = resized(&world, 1, Some("no"));
    world.accept(report.clone());
    // The owner retries because the response was lost.
    world.accept(report);

    let record = world.record(1);
    assert_eq!((record.spec.resources, record.resize.failure.as_deref()), (SMALL, Some("no")));
    assert_eq!(world.state.usage(NodeId(1)).memory_gib, 1);
}

#[test]
fn resize_checks_node_capacity() {
    let mut world = World::with_nodes(1).running(1, 1).running(2, 1);

    let all_but_one = Resources { cpu: NODE_CAPACITY.cpu - 1, ..SMALL };
    world.reject(
        resize(1, Resources { cpu: NODE_CAPACITY.cpu, ..SMALL }),
        RegionRejection::InsufficientCapacity,
    );
    world.accept(resize(1, all_but_one));

    // A stopped sandbox reserves disk, but no CPU or memory.
    let mut world = World::with_nodes(1).stopped(1, 1);
    world.accept(resize(1, Resources { cpu: 99, memory_gib: 99, disk_gib: NODE_CAPACITY.disk_gib }));
    world.accept(resized(&world, 1, None));
    let too_large = Resources { disk_gib: NODE_CAPACITY.disk_gib + 1, ..world.record(1).spec.resources };
    world.reject(resize(1, too_large), RegionRejection::InsufficientCapacity);
    world.reject(world.set_desired(1, Desired::Running), RegionRejection::InsufficientCapacity);
}

#[test]
fn disk_growth_and_downsizing_require_stop() {
    let (less_disk, more_disk) = (Resources { disk_gib: 2, ..SMALL }, Resources { disk_gib: 9, ..SMALL });
    let mut running = World::with_nodes(1).running(1, 1);
    running.reject(resize(1, less_disk), RegionRejection::DiskShrinks { disk_gib: 3 });
    running.reject(resize(1, more_disk), RegionRejection::DiskInUse);
    running.accept(resize(1, MORE));
    running.accept(resized(&running, 1, None));
    for less in [Resources { cpu: 1, ..MORE }, Resources { memory_gib: 1, ..MORE }] {
        running.reject(resize(1, less), RegionRejection::InUse { cpu: 2, memory_gib: 4 });
    }

    let mut stopped = World::with_nodes(1).stopped(1, 1);
    stopped.reject(resize(1, less_disk), RegionRejection::DiskShrinks { disk_gib: 3 });
    stopped.accept(resize(1, Resources { memory_gib: 4, ..more_disk }));
    stopped.accept(resized(&stopped, 1, None));
    stopped.accept(resize(1, more_disk));
}

#[test]
fn resize_is_rejected_during_transition() {
    let mut world = World::with_nodes(1).pending(1, 1).running(2, 1).stopped(3, 1).deleting(4, 1);

    world.reject(resize(1, MORE), RegionRejection::InTransition);
    world.reject(resize(4, MORE), RegionRejection::Deleting);
    world.reject(resize(9, MORE), RegionRejection::NotFound);
    world.accept(resize(2, MORE));
    world.reject(resize(2, Resources { cpu: 3, ..MORE }), RegionRejection::InTransition);
    world.accept(resize(3, MORE));
    world.reject(world.set_desired(3, Desired::Archived), RegionRejection::InTransition);
}

#[test]
fn create_is_idempotent_after_resize() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(resize(1, MORE));

    world.accept(create(1, new_sandbox("s1", 1)));

    assert_eq!(world.record(1).spec.resources, MORE);
}

#[test]
fn sandbox_is_overdue_until_deleted() {
    let mut world = World::with_nodes(1).running(1, 1).stopped(2, 1).running(3, 1);
    let overdue = |world: &World, now_ms| world.state.overdue(now_ms).collect::<Vec<_>>();
    world.accept(destroy_at(1, Some(NOW_MS + 20)));
    world.accept(destroy_at(2, Some(NOW_MS + 10)));

    assert_eq!(overdue(&world, NOW_MS + 9), []);
    assert_eq!(overdue(&world, NOW_MS + 20), [2, 1].map(sandbox_id));
    world.accept(destroy_at(1, None));
    assert_eq!(overdue(&world, u64::MAX), [sandbox_id(2)]);
    world.accept(world.set_desired(2, Desired::Deleted));
    assert_eq!(overdue(&world, u64::MAX), []);
}

#[test]
fn record_without_resize_fields_is_decoded() {
    let world = World::with_nodes(1).running(1, 1);
    let mut bytes = wire::encode(world.record(1)).unwrap();
    // Remove the trailing map entries that an older version does not write. The map's length is in the second
    // and third bytes.
    let added = ["resized_from", "resize_failure", "destroy_at_ms"];
    for name in added.iter().rev() {
        let entry = [wire::encode(name).unwrap(), vec![0xc0]].concat();
        assert!(bytes.ends_with(&entry), "{name}");
        bytes.truncate(bytes.len() - entry.len());
    }
    assert_eq!(bytes[..2], [0xde, 0]);
    bytes[2] -= added.len() as u8;

    assert_eq!(wire::decode::<SandboxRecord>(&bytes).unwrap(), *world.record(1));
}
