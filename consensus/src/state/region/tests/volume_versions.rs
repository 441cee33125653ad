//! Sandboxes that mount a read-only version of a volume.

use atoll_api::ids::ImageRef;
use atoll_api::sandbox::{Desired, Phase, VersionMount, VolumeMount};

use super::durability::report_checkpoint;
use super::volumes::{mount, volume};
use super::world::*;
use crate::state::region::*;

/// Runs volume 1 on the first of two nodes.
fn with_volume() -> World {
    let mut world = World::with_nodes(2);
    world.accept(create(1, volume(1, 1)));
    world.accept(world.report(1, Phase::Running));
    world
}

fn save(world: &mut World, version: u8) {
    let saved = checkpoint(version);
    let taken_at_ms = saved.taken_at_ms + u64::from(version);
    world.accept(report_checkpoint(1, (1, 1), SavedDisk { taken_at_ms, ..saved }));
}

/// Returns a sandbox for node 2.
fn reader(n: u8, volume: u8) -> NewSandbox {
    let mut sandbox = new_sandbox(&format!("s{n}"), 2);
    let mount = VolumeMount { read_only: true, ..mount(volume) };
    sandbox.spec.volume_versions = vec![VersionMount { mount, image: ImageRef::default() }];
    sandbox
}

fn pinned(world: &World, n: u8) -> ImageRef {
    world.record(n).spec.volume_versions[0].image.clone()
}

#[test]
fn a_create_pins_the_newest_restore_point_on_any_node() {
    let mut world = with_volume();
    save(&mut world, 1);
    world.accept(create(2, reader(2, 1)));
    save(&mut world, 2);
    world.accept(create(3, reader(3, 1)));
    // A repeated command changes nothing.
    world.accept(create(2, reader(2, 1)));
    let inherited = NewSandbox { spec: world.record(2).spec.clone(), ..reader(4, 1) };
    world.accept(create(4, inherited));

    assert_eq!([2, 3, 4].map(|n| pinned(&world, n)), [1, 2, 1].map(|n| checkpoint(n).image));
    assert_eq!(world.state.volume_affinity(sandbox_id(2), world.record(2)), VolumeAffinity::Any);
    assert_eq!(world.state.users_of(sandbox_id(1)).count(), 0);
}

#[test]
fn a_version_needs_a_saved_volume_of_the_same_organization() {
    let mut world = with_volume().running(3, 1);
    world.reject(create(2, reader(2, 1)), RegionRejection::VolumeElsewhere("s1".into()));
    save(&mut world, 1);

    let foreign = NewSandbox { organization_id: organization(2), ..reader(2, 1) };
    world.reject(create(2, foreign), RegionRejection::NoVolume("s1".into()));
    world.reject(create(2, reader(2, 3)), RegionRejection::NoVolume("s3".into()));
}

#[test]
fn a_version_and_its_volume_are_retained_until_the_last_reader_is_deleted() {
    let mut world = with_volume();
    save(&mut world, 1);
    world.accept(create(2, reader(2, 1)));
    save(&mut world, 2);

    assert!(world.state.mounted_versions().into_keys().eq([&checkpoint(1).image]));
    world.reject(world.set_desired(1, Desired::Deleted), RegionRejection::VolumeInUse("s2".into()));

    world.accept(world.set_desired(2, Desired::Deleted));
    assert!(world.state.mounted_versions().is_empty());
    world.accept(world.set_desired(1, Desired::Deleted));
}
