//! Volumes, and the sandboxes that mount them.

use atoll_api::sandbox::{Desired, Phase, VolumeMount, Volumes};

use super::durability::{held_by, promise, report_checkpoint};
use super::world::*;
use crate::state::region::*;

pub(super) fn mount(volume: u8) -> VolumeMount {
    let (name, path) = (format!("s{volume}"), format!("/mnt/{volume}"));
    VolumeMount { volume: sandbox_id(volume), name, path, sub_path: String::new(), read_only: false }
}

pub(crate) fn volume(n: u8, node: u64) -> NewSandbox {
    let mut sandbox = new_sandbox(&format!("s{n}"), node);
    sandbox.spec.volumes = Volumes::Itself;
    sandbox.intervals.auto_delete_minutes = -1;
    sandbox
}

pub(crate) fn user(n: u8, volumes: &[u8], node: u64) -> NewSandbox {
    let mut sandbox = new_sandbox(&format!("s{n}"), node);
    sandbox.spec.volumes = Volumes::Mounted(volumes.iter().copied().map(mount).collect());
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
fn a_volume_is_mounted_only_beside_it_and_by_its_organization() {
    let mut world = world(2).running(3, 1);
    world.accept(create(4, volume(4, 1)));
    let elsewhere = |n: u8| RegionRejection::VolumeElsewhere(format!("s{n}"));
    let none = |n: u8| RegionRejection::NoVolume(format!("s{n}"));

    world.refuse(create(5, user(5, &[1], 2)), elsewhere(1));
    world.refuse(create(5, user(5, &[4], 1)), elsewhere(4));
    world.refuse(create(5, user(5, &[3], 1)), none(3));
    world.refuse(create(5, user(5, &[9], 1)), none(9));
    let foreign = NewSandbox { organization_id: organization(2), ..user(5, &[1], 1) };
    world.refuse(create(5, foreign), none(1));
    let many = VOLUMES_MAX as u64 + 1;
    world.refuse(create(5, user(5, &[1; VOLUMES_MAX + 1], 1)), RegionRejection::TooManyVolumes(many));

    let users: Vec<_> = world.state.users_of(sandbox_id(1)).map(|(user, _)| user).collect();
    assert_eq!(users, [sandbox_id(2)]);
}

#[test]
fn a_volume_is_no_sandbox_to_its_users() {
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
fn a_volume_goes_only_when_nobody_mounts_it_any_more() {
    let mut world = world(1);
    let delete = world.wish(1, Desired::Deleted);

    world.refuse(delete.clone(), RegionRejection::VolumeInUse("s2".into()));
    world.accept(world.wish(2, Desired::Stopped));
    world.refuse(delete.clone(), RegionRejection::VolumeInUse("s2".into()));
    world.accept(world.wish(2, Desired::Deleted));
    world.accept(delete);

    assert_eq!(world.state.volumes(organization(1)).count(), 1, "the record stays until the owner removes the volume");
}

#[test]
fn who_mounts_a_volume_waits_for_it_and_follows_it() {
    let mut world = world(3);
    world.accept(judge(1, NodeHealth::Down));
    let tie = |world: &World, n: u8| world.state.tie(sandbox_id(n), world.record(n));
    assert_eq!((tie(&world, 1), tie(&world, 2)), (VolumeAffinity::Free, VolumeAffinity::Waits));

    world.accept(judge(1, NodeHealth::Ready));
    assert_eq!((tie(&world, 1), tie(&world, 2)), (VolumeAffinity::Free, VolumeAffinity::To(NodeId(1))));
}

#[test]
fn who_is_not_there_when_its_volume_goes_is_left_behind() {
    let mut world = world(3);
    world.accept(world.wish(2, Desired::Stopped));
    world.accept(world.report(2, Phase::Stopped));
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(promise(1));
    let mut world = world.health(1, NodeHealth::Down);
    let is_left_behind = |world: &World| world.state.is_left_behind(sandbox_id(2), world.record(2));
    assert!(!is_left_behind(&world));

    world.accept(place(1, at(2, 2)));
    assert!(!is_left_behind(&world), "the sandbox's node is still down");
    world.accept(judge(1, NodeHealth::Ready));
    assert!(is_left_behind(&world));
}

#[test]
fn volumes_that_one_sandbox_mounts_stay_together() {
    let mut world = world(2);
    world.accept(create(3, volume(3, 1)));
    world.accept(world.report(3, Phase::Running));
    world.accept(create(4, user(4, &[1, 3], 1)));

    let tie = |n: u8| world.state.tie(sandbox_id(n), world.record(n));

    assert_eq!(
        (tie(1), tie(3), tie(4)),
        (VolumeAffinity::To(NodeId(1)), VolumeAffinity::To(NodeId(1)), VolumeAffinity::To(NodeId(1)))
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
        });
        RegionCommand::MoveGroup { moves: moves.collect(), now_ms: NOW_MS }
    };
    world.refuse(move_group(&[1]), RegionRejection::InTransition);
    world.refuse(move_group(&[2]), RegionRejection::InTransition);
    world.accept(create(3, user(3, &[1], 1)));
    world.refuse(move_group(&[1, 2]), RegionRejection::InTransition);
    world.accept(world.wish(3, Desired::Stopped));
    world.accept(world.report(3, Phase::Stopped));

    world.accept(move_group(&[1, 2]));
    world.accept(move_group(&[1, 2]));

    assert_eq!([1, 2, 3].map(|n| world.record(n).placement), [at(2, 2), at(2, 2), at(1, 1)]);
    assert!(world.state.is_left_behind(sandbox_id(3), world.record(3)));
}
