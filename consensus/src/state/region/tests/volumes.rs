//! Volumes, and the sandboxes that mount them.

use atoll_api::isolation::Isolation::{Gvisor, SharedKernel, Vm};
use atoll_api::sandbox::{Desired, Phase, RecordKind, VolumeMount};

use super::durability::{declare_fencing, held_by, report_checkpoint};
use super::world::*;
use crate::state::region::*;

pub(super) fn mount(volume: u8) -> VolumeMount {
    let (name, path) = (format!("s{volume}"), format!("/mnt/{volume}"));
    VolumeMount { volume: sandbox_id(volume), name, path, sub_path: String::new(), read_only: false }
}

pub(crate) fn volume(n: u8, node: u64) -> NewSandbox {
    let mut sandbox = new_sandbox(&format!("s{n}"), node);
    sandbox.spec.kind = RecordKind::Volume;
    sandbox.intervals.auto_delete_minutes = -1;
    sandbox
}

pub(crate) fn user(n: u8, volumes: &[u8], node: u64) -> NewSandbox {
    let mut sandbox = new_sandbox(&format!("s{n}"), node);
    sandbox.spec.kind = RecordKind::Sandbox { volumes: volumes.iter().copied().map(mount).collect() };
    sandbox
}

/// Runs volume 1 and sandbox 2, which mounts it, on node 1.
pub(crate) fn world(nodes: u64) -> World {
    let mut world = World::with_nodes(nodes);
    for (n, sandbox) in [(1, volume(1, 1)), (2, user(2, &[1], 1))] {
        world.accept(create(n, sandbox));
        world.accept(world.report(n, Phase::Running));
    }
    world
}

#[test]
fn mount_requires_same_node_and_organization() {
    let mut world = world(2).running(3, 1);
    world.accept(create(4, volume(4, 1)));
    let elsewhere = |n: u8| RegionRejection::VolumeElsewhere(format!("s{n}"));
    let missing = |n: u8| RegionRejection::NoVolume(format!("s{n}"));

    world.reject(create(5, user(5, &[1], 2)), elsewhere(1));
    world.reject(create(5, user(5, &[4], 1)), elsewhere(4));
    world.reject(create(5, user(5, &[3], 1)), missing(3));
    world.reject(create(5, user(5, &[9], 1)), missing(9));
    let foreign = NewSandbox { organization_id: organization(2), ..user(5, &[1], 1) };
    world.reject(create(5, foreign), missing(1));
    let many = VOLUMES_MAX as u64 + 1;
    world.reject(create(5, user(5, &[1; VOLUMES_MAX + 1], 1)), RegionRejection::TooManyVolumes(many));

    let users: Vec<_> = world.state.users_of(sandbox_id(1)).map(|(user, _)| user).collect();
    assert_eq!(users, [sandbox_id(2)]);
}

#[test]
fn locks_are_missing_only_if_vms_or_different_levels_share_writable_files() {
    // Each sandbox has a level, a subpath, and whether its mount is read-only.
    for (first, second, is_affected) in [
        ((SharedKernel, "", false), (SharedKernel, "", false), false),
        ((Gvisor, "", false), (Gvisor, "", false), false),
        ((Vm, "", false), (Vm, "", false), true),
        ((Gvisor, "", false), (SharedKernel, "", false), true),
        ((Gvisor, "", true), (SharedKernel, "a/b", false), true),
        ((Gvisor, "", true), (SharedKernel, "", true), false),
        ((Gvisor, "a", false), (SharedKernel, "ab", false), false),
    ] {
        let mut world = World::with_nodes(1);
        world.state.nodes.get_mut(&NodeId(1)).unwrap().isolation = Vm;
        world.accept(create(1, volume(1, 1)));
        world.accept(world.report(1, Phase::Running));
        let affected =
            |world: &World, n: u8| world.state.volumes_without_locks(sandbox_id(n), world.record(n));
        let add = |world: &mut World, n: u8, (isolation, sub_path, read_only): (_, &str, bool)| {
            let mut sandbox = user(n, &[], 1);
            let mounted = VolumeMount { sub_path: sub_path.to_owned(), read_only, ..mount(1) };
            (sandbox.spec.isolation, sandbox.spec.kind) =
                (isolation, RecordKind::Sandbox { volumes: vec![mounted] });
            world.accept(create(n, sandbox));
        };
        add(&mut world, 2, first);
        assert!(affected(&world, 2).is_empty());

        add(&mut world, 3, second);

        let expected: &[&str] = if is_affected { &["s1"] } else { &[] };
        assert_eq!(affected(&world, 2), expected, "{first:?} {second:?}");
        assert_eq!(affected(&world, 3), expected, "{first:?} {second:?}");
    }
}

#[test]
fn volume_is_not_exposed_as_sandbox() {
    let world = world(1);

    assert_eq!(world.state.facts(sandbox_id(1)), None);
    let listed = world.state.list(organization(1), |_, _| true, None, 9).items;
    assert_eq!(listed.iter().map(|(sandbox_id, _)| *sandbox_id).collect::<Vec<_>>(), [sandbox_id(2)]);
    assert_eq!(
        world.state.volumes(organization(1)).map(|(volume, _)| volume).collect::<Vec<_>>(),
        [sandbox_id(1)]
    );
    assert_eq!(world.state.volumes(organization(2)).count(), 0);
}

#[test]
fn mounted_volume_cannot_be_deleted() {
    let mut world = world(1);
    let delete = world.set_desired(1, Desired::Deleted);

    world.reject(delete.clone(), RegionRejection::VolumeInUse("s2".into()));
    world.accept(world.set_desired(2, Desired::Stopped));
    world.reject(delete.clone(), RegionRejection::VolumeInUse("s2".into()));
    world.accept(world.set_desired(2, Desired::Deleted));
    world.accept(delete);

    assert_eq!(
        world.state.volumes(organization(1)).count(),
        1,
        "the record stays until the owner removes the volume"
    );
}

#[test]
fn sandbox_affinity_follows_volume() {
    let mut world = world(3);
    world.accept(set_health(1, NodeHealth::Down));
    let affinity = |world: &World, n: u8| world.state.volume_affinity(sandbox_id(n), world.record(n));
    assert_eq!((affinity(&world, 1), affinity(&world, 2)), (VolumeAffinity::Any, VolumeAffinity::Blocked));

    world.accept(set_health(1, NodeHealth::Ready));
    assert_eq!(
        (affinity(&world, 1), affinity(&world, 2)),
        (VolumeAffinity::Any, VolumeAffinity::Node(NodeId(1)))
    );
}

#[test]
fn stopped_sandbox_is_left_behind_by_volume_failover() {
    let mut world = world(3);
    world.accept(world.set_desired(2, Desired::Stopped));
    world.accept(world.report(2, Phase::Stopped));
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(declare_fencing(1));
    let mut world = world.health(1, NodeHealth::Down);
    let is_left_behind = |world: &World| world.state.is_left_behind(sandbox_id(2), world.record(2));
    assert!(!is_left_behind(&world));

    world.accept(place(1, at(2, 2)));
    assert!(!is_left_behind(&world), "the sandbox's node is still down");
    world.accept(set_health(1, NodeHealth::Ready));
    assert!(is_left_behind(&world));
}

#[test]
fn volumes_that_one_sandbox_mounts_stay_together() {
    let mut world = world(2);
    world.accept(create(3, volume(3, 1)));
    world.accept(world.report(3, Phase::Running));
    world.accept(create(4, user(4, &[1, 3], 1)));

    let affinity = |n: u8| world.state.volume_affinity(sandbox_id(n), world.record(n));

    assert_eq!(
        (affinity(1), affinity(3), affinity(4)),
        (VolumeAffinity::Node(NodeId(1)), VolumeAffinity::Node(NodeId(1)), VolumeAffinity::Node(NodeId(1)))
    );
}

#[test]
fn a_volume_moves_only_together_with_its_running_users() {
    let mut world = world(2);
    let move_group = |members: &[u8]| {
        let moves = members.iter().map(|n| Move {
            sandbox_id: sandbox_id(*n),
            from: at(1, 1),
            placement: at(2, 2),
            checkpoint: held_by(&[1, 2]),
            memory: None,
            paused_version: None,
        });
        RegionCommand::MoveGroup { moves: moves.collect(), now_ms: NOW_MS }
    };
    world.reject(move_group(&[1]), RegionRejection::InTransition);
    world.reject(move_group(&[2]), RegionRejection::InTransition);
    world.accept(create(3, user(3, &[1], 1)));
    world.reject(move_group(&[1, 2]), RegionRejection::InTransition);
    world.accept(world.set_desired(3, Desired::Stopped));
    world.accept(world.report(3, Phase::Stopped));

    world.accept(move_group(&[1, 2]));
    world.accept(move_group(&[1, 2]));

    assert_eq!([1, 2, 3].map(|n| world.record(n).placement), [at(2, 2), at(2, 2), at(1, 1)]);
    assert!(world.state.is_left_behind(sandbox_id(3), world.record(3)));
}
