//! Tests for disk copies in the region's bucket.

use atoll_api::ids::NodeId;
use atoll_api::sandbox::{Desired, Phase};

use super::durability::{declare_fencing, held_by, report_checkpoint};
use super::world::*;
use crate::state::region::{
    BUCKET_LAG_MS_MAX, BucketCopy, BucketUpdate, CaptureKind, CaptureOutcome, Disk, NodeHealth,
    RegionCommand, RegionRejection, RegionState, SavedDisk,
};

pub(crate) fn uploaded(n: u8, owner: (u64, u64), checkpoint: &SavedDisk) -> RegionCommand {
    let update = BucketUpdate::Has(checkpoint.to_bucket_copy());
    RegionCommand::NoteBucketCopy { sandbox_id: sandbox_id(n), placement: at(owner.0, owner.1), update }
}

/// Returns a checkpoint taken `ms` after the one from [`held_by`].
fn later(ms: u64, nodes: &[u64]) -> SavedDisk {
    SavedDisk { image: format!("{ms} ms later").into(), taken_at_ms: NOW_MS + ms, ..held_by(nodes) }
}

fn in_bucket(world: &World) -> Option<&BucketCopy> {
    world.record(1).storage.last_restore_point.as_ref()?.in_bucket.as_ref()
}

fn down(world: &mut World, nodes: &[u64]) {
    nodes.iter().for_each(|node| world.accept(set_health(*node, NodeHealth::Down)));
}

#[test]
fn newest_bucket_copy_survives_new_checkpoint() {
    let (first, second) = (held_by(&[1, 2]), later(1, &[1, 2]));
    let mut world = World::with_nodes(2).running(1, 1);
    world.accept(report_checkpoint(1, (1, 1), first.clone()));
    world.accept(uploaded(1, (1, 1), &first));
    world.accept(report_checkpoint(1, (1, 1), second.clone()));
    assert_eq!(in_bucket(&world), Some(&first.to_bucket_copy()));

    world.accept(uploaded(1, (1, 1), &second));
    world.accept(uploaded(1, (1, 1), &first));
    assert_eq!(in_bucket(&world), Some(&second.to_bucket_copy()), "a late, older upload is ignored");
    let stale = RegionRejection::StaleGeneration { current: at(1, 1).generation };
    world.reject(uploaded(1, (2, 2), &later(9, &[2])), stale);

    let lost = |checkpoint: &SavedDisk| RegionCommand::NoteBucketCopy {
        sandbox_id: sandbox_id(1),
        placement: at(1, 1),
        update: BucketUpdate::Lost { image: checkpoint.image.clone() },
    };
    world.accept(lost(&first));
    assert_eq!(in_bucket(&world), Some(&second.to_bucket_copy()), "losing an older copy has no effect");
    world.accept(lost(&second));
    assert_eq!(in_bucket(&world), None);
}

#[test]
fn sandbox_fails_over_from_bucket() {
    let (first, second) = (held_by(&[1, 2]), later(BUCKET_LAG_MS_MAX, &[1, 2]));
    let mut world = World::with_nodes(5).running(1, 1);
    world.accept(declare_fencing(1));
    world.accept(report_checkpoint(1, (1, 1), first.clone()));
    world.accept(uploaded(1, (1, 1), &first));
    world.accept(report_checkpoint(1, (1, 1), second.clone()));
    down(&mut world, &[1, 2]);
    assert!(world.state.may_restart(world.record(1)));

    world.accept(place(1, at(3, 2)));

    let Disk::Saved(disk) = &world.record(1).storage.disk else {
        panic!("{:?}", world.record(1).storage.disk)
    };
    assert_eq!((&disk.image, disk.mark), (&first.image, None), "no live node has the second checkpoint");
    assert_eq!(disk.holders, [].into());
    assert_eq!(Some(disk), world.record(1).storage.last_restore_point.as_ref());
}

#[test]
fn reconfirmed_checkpoint_keeps_bucket_copy_current() {
    let first = held_by(&[1, 2]);
    let confirmed = SavedDisk { taken_at_ms: NOW_MS + 2 * BUCKET_LAG_MS_MAX, ..first.clone() };
    let mut world = World::with_nodes(5).running(1, 1);
    world.accept(declare_fencing(1));
    world.accept(report_checkpoint(1, (1, 1), first.clone()));
    world.accept(uploaded(1, (1, 1), &first));
    world.accept(report_checkpoint(1, (1, 1), confirmed));
    down(&mut world, &[1, 2]);

    assert!(world.state.may_restart(world.record(1)));
}

#[test]
fn newer_node_replica_is_preferred_over_bucket() {
    let (first, second) = (held_by(&[1, 2]), later(1, &[1, 2]));
    let mut world = World::with_nodes(3).running(1, 1);
    world.accept(report_checkpoint(1, (1, 1), first.clone()));
    world.accept(uploaded(1, (1, 1), &first));
    world.accept(report_checkpoint(1, (1, 1), second.clone()));
    down(&mut world, &[1]);

    world.accept(place(1, at(3, 2)));

    let disk = SavedDisk { mark: None, in_bucket: Some(first.to_bucket_copy()), ..second };
    assert_eq!(world.record(1).storage.disk, Disk::Saved(disk));
}

#[test]
fn stale_bucket_copy_is_last_resort() {
    let (first, second) = (held_by(&[1, 2]), later(BUCKET_LAG_MS_MAX + 1, &[1, 2]));
    let mut world = World::with_nodes(5).running(1, 1);
    world.accept(declare_fencing(1));
    world.accept(report_checkpoint(1, (1, 1), first.clone()));
    world.accept(uploaded(1, (1, 1), &first));
    world.accept(report_checkpoint(1, (1, 1), second));
    down(&mut world, &[1, 2]);
    let may_restart = |world: &World| world.state.may_restart(world.record(1));
    assert!(!may_restart(&world));

    world.accept(RegionCommand::GiveUpNode { node_id: NodeId(1) });
    assert!(!may_restart(&world), "the other holder may return");
    world.accept(RegionCommand::WithdrawNode { node_id: NodeId(2) });
    assert!(may_restart(&world));
}

#[test]
fn bucket_suffices_without_second_replica() {
    let lost = |state: &RegionState| state.lost_if_removed(NodeId(1)).len();
    let mut world = World::with_nodes(2).running(1, 1).stopped(2, 1);
    let last = held_by(&[1]);
    for n in [1, 2] {
        world.accept(report_checkpoint(n, (1, 1), last.clone()));
    }
    assert_eq!(lost(&world.state), 2);
    for n in [1, 2] {
        world.accept(uploaded(n, (1, 1), &last));
    }
    assert_eq!(lost(&world.state), 0);
    assert_eq!(
        world.state.unreplicated_restore_points(NodeId(1)).count(),
        2,
        "the checkpoints still need a node replica"
    );
    world.accept(report_checkpoint(1, (1, 1), later(1, &[1])));
    assert_eq!(lost(&world.state), 1, "the latest changes would be lost");

    down(&mut world, &[1]);
    assert_eq!(world.record(2).phase_for_users(), &Phase::Stopped);
    assert!(!world.state.may_restart(world.record(1)), "half of the region is silent");
    world.accept(RegionCommand::GiveUpNode { node_id: NodeId(1) });
    assert!(world.state.may_restart(world.record(1)));
    world.accept(place(1, at(2, 2)));
}

#[test]
fn first_live_holder_uploads_archive() {
    let mut world = World::with_nodes(3).stopped(1, 1);
    world.accept(world.set_desired(1, Desired::Archived));
    let archive = SavedDisk { mark: None, ..held_by(&[1, 2]) };
    world.accept(RegionCommand::ReportCapture {
        sandbox_id: sandbox_id(1),
        placement: at(1, 1),
        kind: CaptureKind::Requested(1),
        outcome: CaptureOutcome::Taken(archive.clone()),
        refused: Default::default(),
        now_ms: NOW_MS,
        memory: None,
    });
    world.accept(world.report(1, Phase::Archived));
    let uploaders = |world: &World| -> Vec<u64> {
        (1..=3).filter(|node| world.state.uploads_for(NodeId(*node)).next().is_some()).collect()
    };
    assert_eq!(uploaders(&world), [1]);
    down(&mut world, &[1]);
    assert_eq!(uploaders(&world), [2]);

    world.accept(uploaded(1, (1, 1), &archive));

    let record = world.record(1);
    assert!(record.last_disk().is_some_and(SavedDisk::is_in_bucket));
    assert_eq!(record.bucket_copies().collect::<Vec<_>>(), [&archive.to_bucket_copy()]);
}
