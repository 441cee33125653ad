//! Table tests for the three questions of the durability rule.

use std::collections::BTreeSet;

use atoll_api::durability::ON_NODE_LOSS;
use atoll_api::ids::NodeId;
use atoll_api::sandbox::{Desired, Phase, RecordKind, VolumeMount};
use atoll_api::termination::FailureCause;

use super::bucket::uploaded;
use super::durability::{declare_fencing, held_by, report_checkpoint, stopped_with_reports};
use super::volumes;
use super::world::*;
use crate::state::region::*;

fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn newer(holders: &[u64]) -> SavedDisk {
    SavedDisk { image: checkpoint(2).image, taken_at_ms: NOW_MS + 1, ..held_by(holders) }
}

fn with(mut world: World, command: RegionCommand) -> World {
    world.accept(command);
    world
}

/// Sandbox 1 runs on node 1, without a checkpoint.
fn new() -> World {
    with(World::with_nodes(3).running(1, 1), declare_fencing(1))
}

fn running() -> World {
    with(new(), report_checkpoint(1, (1, 1), held_by(&[1, 2])))
}

fn saved() -> World {
    stopped_with_reports(&[false, true])
}

fn unsaved() -> World {
    stopped_with_reports(&[false])
}

/// The node was lost first, and a stop was requested afterwards.
fn interrupted() -> World {
    let world = lost(running());
    let stop = world.set_desired(1, Desired::Stopped);
    with(world, stop)
}

fn lost(world: World) -> World {
    world.health(1, NodeHealth::Down)
}

fn removed(world: World) -> World {
    with(lost(world), RegionCommand::GiveUpNode { node_id: NodeId(1) })
}

#[test]
fn an_image_needs_two_live_holders_unless_the_region_cannot_replicate() {
    // Each row has the region's size, its nodes that are down, those that have left, and the holders.
    type Case = (u64, &'static [u64], &'static [u64], &'static [u64], bool);
    let table: [Case; 9] = [
        (3, &[], &[], &[1, 2], true),
        (3, &[], &[], &[1], false),
        (3, &[2], &[], &[1, 2], false),
        (3, &[], &[2], &[1, 2], false),
        (3, &[2, 3], &[], &[1], false),
        (3, &[2], &[3], &[1], true),
        (2, &[2], &[], &[1], true),
        (2, &[], &[2], &[1], true),
        (1, &[], &[], &[1], true),
    ];
    for row @ (size, down, left, holders, expected) in table {
        let world =
            down.iter().fold(World::with_nodes(size), |world, node| world.health(*node, NodeHealth::Down));
        let live = world.state.live_nodes(|node_id| !left.contains(&node_id.0));
        assert_eq!(live.is_redundant(&nodes(holders)), expected, "{row:?}");
    }
}

#[test]
fn a_save_needs_the_owner_unless_the_restore_point_is_final() {
    let table = [
        ("pending", World::with_nodes(3).pending(1, 1), SaveNeed::Nothing),
        (
            "a pending volume",
            with(World::with_nodes(3), create(1, volumes::volume(1, 1))),
            SaveNeed::RestorePoint,
        ),
        ("running", running(), SaveNeed::RestorePoint),
        ("stopped", saved(), SaveNeed::RestorePoint),
        ("archived", World::with_nodes(3).archived(1, 1), SaveNeed::Nothing),
        ("lost while running", lost(running()), SaveNeed::NodeLost),
        ("lost after its stop", lost(saved()), SaveNeed::Nothing),
        ("lost before its final checkpoint", lost(unsaved()), SaveNeed::NodeLost),
        ("stopped after its node was lost", interrupted(), SaveNeed::NodeLost),
        ("removed with a checkpoint", removed(unsaved()), SaveNeed::Nothing),
        ("removed without a checkpoint", removed(new()), SaveNeed::NodeLost),
    ];
    for (name, world, expected) in table {
        assert_eq!(world.state.save_need(world.record(1)), expected, "{name}");
    }
}

#[test]
fn a_save_completes_only_with_a_later_checkpoint_that_is_replicated() {
    let report = |checkpoint| with(running(), report_checkpoint(1, (1, 1), checkpoint));
    let mut failure = report_checkpoint(1, (1, 1), checkpoint(1));
    if let RegionCommand::ReportCapture { outcome, .. } = &mut failure {
        *outcome = CaptureOutcome::Failed { reason: "full".into() };
    }
    let checkpoint = Box::new(newer(&[1, 2]));
    let (sandbox_id, from, placement) = (sandbox_id(1), at(1, 1), at(2, 2));
    let moved =
        RegionCommand::MoveSandbox { sandbox_id, from, placement, checkpoint, now_ms: NOW_MS, memory: None };
    let table = [
        ("an earlier checkpoint", running(), SaveProgress::Waiting),
        ("a later checkpoint", report(newer(&[1, 3])), SaveProgress::Saved),
        ("no replica", report(newer(&[1])), SaveProgress::Waiting),
        ("in the bucket", with(report(newer(&[1])), uploaded(1, (1, 1), &newer(&[1]))), SaveProgress::Saved),
        ("not marked", with(unsaved(), report_checkpoint(1, (1, 1), newer(&[1, 2]))), SaveProgress::Waiting),
        ("a failure", with(running(), failure), SaveProgress::Failed("full".into())),
        ("a lost node", lost(running()), SaveProgress::NodeLost),
        ("a failover", with(lost(running()), place(1, placement)), SaveProgress::NodeLost),
        ("a move", with(running(), moved), SaveProgress::Replaced),
    ];
    let request = PendingSave::new(running().record(1));
    for (name, world, expected) in table {
        let live = world.state.live_nodes(|_| true);
        assert_eq!(request.progress(world.record(1), &live, NOW_MS + 1), expected, "{name}");
    }
}

#[test]
fn operations_on_a_lost_sandbox_use_its_replica_only_if_that_is_safe() {
    let labels = [(ON_NODE_LOSS.into(), "keep".into())].into();
    let kept = with(saved(), RegionCommand::SetLabels { sandbox_id: sandbox_id(1), labels, now_ms: NOW_MS });
    // Each row says whether the disk can be read without the owner, and whether a rollback may use another node.
    let table = [
        ("on a live node", saved(), false, false),
        ("lost after its stop", lost(saved()), true, true),
        ("lost while running", lost(running()), false, true),
        ("lost without a checkpoint", lost(new()), false, true),
        ("lost before its final checkpoint", lost(unsaved()), false, true),
        ("stopped after its node was lost", interrupted(), false, true),
        ("removed before its final checkpoint", removed(unsaved()), true, true),
        ("waiting for its node by label", lost(kept), true, false),
        ("on a node that does not fence", lost(World::with_nodes(3).running(1, 1)), false, false),
        ("lost with its replica", lost(saved()).health(2, NodeHealth::Down), false, false),
        ("on a node that has returned", lost(saved()).health(1, NodeHealth::Ready), false, false),
    ];
    for (name, world, is_readable, may_roll_back) in table {
        let (state, record) = (&world.state, world.record(1));
        assert_eq!(state.disk_without_owner(record).is_some(), is_readable, "{name}");
        assert_eq!(state.may_roll_back_elsewhere(record), may_roll_back, "{name}");
    }
}

#[test]
fn the_loss_of_a_node_depends_on_the_replicas_and_the_last_stop() {
    let recent = Loss::RecentChanges { since_ms: NOW_MS };
    let in_bucket = || with(running(), uploaded(1, (1, 1), &held_by(&[1, 2])));
    let behind = with(in_bucket(), report_checkpoint(1, (1, 1), newer(&[1])));
    let table: [(&str, World, &[u64], Loss); 10] = [
        ("no checkpoint", new(), &[1], Loss::Everything),
        ("running", running(), &[1], recent),
        ("stopped", saved(), &[1], Loss::Nothing),
        ("lost after its stop", lost(saved()), &[1], Loss::Nothing),
        ("before its final checkpoint", unsaved(), &[1], recent),
        ("stopped after its node was lost", interrupted(), &[1], recent),
        ("both holders", saved(), &[1, 2], Loss::Everything),
        ("the other holder is down", saved().health(2, NodeHealth::Down), &[1], Loss::Everything),
        ("in the bucket", in_bucket(), &[1, 2], recent),
        ("the bucket is behind", behind, &[1], Loss::RestorePoint { since_ms: NOW_MS }),
    ];
    for (name, world, removed, expected) in table {
        let losses: Vec<Loss> = world.state.losses(&nodes(removed)).map(|(.., loss)| loss).collect();
        assert_eq!(losses, [expected], "{name}");
    }
}

#[test]
fn a_removal_risks_files_and_the_processes_on_a_live_node() {
    let pause = running().set_desired(1, Desired::Paused);
    for (name, world, expected) in [
        ("no checkpoint", new(), Some(RemovalRisk::Files)),
        ("running", running(), Some(RemovalRisk::Processes)),
        ("paused", with(running(), pause), Some(RemovalRisk::Processes)),
        ("lost while running", lost(running()), Some(RemovalRisk::Changes)),
        ("before its final checkpoint", unsaved(), Some(RemovalRisk::Unconfirmed)),
        ("stopped", saved(), None),
        ("lost after its stop", lost(saved()), None),
    ] {
        assert_eq!(world.state.removal_risks(NodeId(1)).first().map(|(_, risk)| *risk), expected, "{name}");
    }
}

#[test]
fn nothing_starts_on_a_node_until_every_removal_lock_is_released() {
    let set = |id, is_held| {
        let lock = RemovalLock { id, expires_at_ms: NOW_MS + 1 };
        RegionCommand::SetRemovalLock { node_id: NodeId(1), lock, is_held }
    };
    let locked = || [set(1, true), set(2, true), set(1, false)].into_iter().fold(saved(), with);
    let start = saved().set_desired(1, Desired::Running);
    let obsolete = |removed: &[u64], now_ms| locked().state.obsolete_removal_locks(&nodes(removed), now_ms);

    locked().reject(start.clone(), RegionRejection::NodeNotReady);

    assert!(obsolete(&[], NOW_MS).is_empty());
    assert_eq!(obsolete(&[], NOW_MS + 1), [set(2, false)]);
    assert_eq!(obsolete(&[1], NOW_MS), [set(2, false)]);
    with(locked(), set(2, false)).accept(start);
}

#[test]
fn a_backup_asks_for_every_disk_that_can_have_changed() {
    for (name, world, expected) in [
        ("running with a restore point", running(), true),
        ("lost while running", lost(running()), true),
        ("before its final checkpoint", unsaved(), true),
        ("stopped", saved(), false),
        ("lost after its stop", lost(saved()), false),
    ] {
        assert_eq!(world.state.may_have_changes(world.record(1)), expected, "{name}");
    }
}

#[test]
fn a_backup_lacks_the_disks_without_a_current_restore_point() {
    for (name, world, expected) in [
        ("no checkpoint", new(), Some(BackupGap::NoRestorePoint)),
        ("running", running(), None),
        ("stopped", saved(), None),
        ("lost after its stop", lost(saved()), None),
        ("before its final checkpoint", unsaved(), Some(BackupGap::NoFinalRestorePoint)),
        ("lost before its final checkpoint", lost(unsaved()), Some(BackupGap::NodeLost)),
        ("lost without a checkpoint", lost(new()), Some(BackupGap::NodeLost)),
    ] {
        assert_eq!(world.record(1).backup_gap(), expected, "{name}");
    }
}

#[test]
fn an_unchanged_disk_needs_a_checkpoint_unless_its_restore_point_is_saved() {
    for (name, world, is_saved) in [
        ("running", running(), true),
        ("no checkpoint", new(), false),
        ("before its final checkpoint", unsaved(), false),
        ("the other holder is down", running().health(2, NodeHealth::Down), false),
    ] {
        assert_eq!(
            world.record(1).saved_mark(&world.state.live_nodes(|_| true)).is_some(),
            is_saved,
            "{name}"
        );
    }
}

#[test]
fn the_backup_state_follows_the_final_checkpoint() {
    assert_eq!(new().record(1).restore_point_state(), RestorePointState::None);
    assert_eq!(unsaved().record(1).restore_point_state(), RestorePointState::InProgress);
    assert_eq!(saved().record(1).restore_point_state(), RestorePointState::Completed);
}

#[test]
fn only_writable_volumes_are_saved_with_a_sandbox() {
    let mut world = volumes::world(1);
    let mut reader = volumes::user(3, &[], 1);
    reader.spec.kind =
        RecordKind::Sandbox { volumes: vec![VolumeMount { read_only: true, ..volumes::mount(1) }] };
    world.accept(create(3, reader));

    let saved = |n| world.state.volumes_to_save(world.record(n)).map(|(id, _)| id).collect::<Vec<_>>();
    assert_eq!((saved(2), saved(3)), (vec![sandbox_id(1)], vec![]));
}

#[test]
fn a_disk_that_disappears_is_replaced_by_its_restore_point() {
    for (world, desired, is_replaced) in [
        (running(), Desired::Running, true),
        (running(), Desired::Stopped, true),
        (new(), Desired::Running, false),
    ] {
        let SandboxRecord { placement, desired_version, .. } = *world.record(1);
        let (sandbox_id, reason, cause) = (sandbox_id(1), String::new(), FailureCause::DiskGone);
        let failure = RegionCommand::ReportFailure {
            sandbox_id,
            placement,
            desired_version,
            reason,
            cause,
            now_ms: NOW_MS,
        };
        let mut world = with(world, failure);

        world.accept(world.set_desired(1, desired));

        let record = world.record(1);
        assert_eq!(record.image() == Some(&held_by(&[]).image), is_replaced, "{desired:?}");
        assert_eq!(
            (record.placement != placement, record.storage.failover.is_some()),
            (is_replaced, is_replaced)
        );
    }
}

/// The Docker runtime reports a stop as saved, although it takes no checkpoint.
#[test]
fn the_archive_that_a_sandbox_started_from_is_not_its_final_disk() {
    let restore =
        RegionCommand::UnarchiveSandbox { sandbox_id: sandbox_id(1), placement: at(3, 2), now_ms: NOW_MS };
    let mut world = with(World::with_nodes(3).archived(1, 1), restore);
    world.accept(world.report(1, Phase::Running));
    world.accept(world.set_desired(1, Desired::Stopped));
    world.accept(world.report(1, Phase::Stopped));

    assert_eq!(world.record(1).backup_gap(), Some(BackupGap::NoRestorePoint));
    let losses: Vec<Loss> = world.state.losses(&nodes(&[3])).map(|(.., loss)| loss).collect();
    assert!(matches!(losses[..], [Loss::RecentChanges { .. }]), "{losses:?}");
    let world = world.health(3, NodeHealth::Down);
    assert_eq!(world.state.disk_without_owner(world.record(1)), None);
}
