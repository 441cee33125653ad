//! Tests for checkpoints, failover and restores.

use atoll_api::durability::{ON_NODE_LOSS, ON_PARTITION, SAVE_BEFORE_REPLY};
use atoll_api::ids::CheckpointId;
use atoll_api::sandbox::{Desired, Phase};

use super::world::*;
use crate::state::region::{
    CaptureKind, CaptureOutcome, Disk, FencePromise, NodeHealth, RegionCommand, RegionRejection, SavedDisk,
    SupersededDisk, SupersededOutcome,
};

pub(crate) fn report_checkpoint(n: u8, owner: (u64, u64), checkpoint: SavedDisk) -> RegionCommand {
    RegionCommand::ReportCapture {
        sandbox_id: sandbox_id(n),
        placement: at(owner.0, owner.1),
        kind: CaptureKind::RestorePoint,
        outcome: CaptureOutcome::Taken(checkpoint),
        refused: Default::default(),
        now_ms: NOW_MS,
        memory: None,
    }
}

pub(crate) fn declare_fencing(node: u64) -> RegionCommand {
    announce_restart(node, 0)
}

pub(crate) fn announce_restart(node: u64, away_ms: u64) -> RegionCommand {
    let mut offer = offer(node);
    if let RegionCommand::OfferNode { fence, .. } = &mut offer {
        *fence = Some(FencePromise { fences: true, away_ms, lease: None });
    }
    offer
}

pub(crate) fn held_by(nodes: &[u64]) -> SavedDisk {
    let holders = nodes.iter().map(|node| atoll_api::ids::NodeId(*node)).collect();
    SavedDisk { holders, mark: Some(7), ..checkpoint(1) }
}

#[test]
fn only_newer_checkpoint_from_owner_is_recorded() {
    let mut world = World::with_nodes(2).running(1, 1);
    let updated_at_ms = world.record(1).updated_at_ms;
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(report_checkpoint(1, (1, 1), SavedDisk { taken_at_ms: NOW_MS - 1, ..checkpoint(2) }));

    assert_eq!(world.record(1).storage.last_restore_point, Some(held_by(&[1, 2])));
    assert_eq!(world.record(1).updated_at_ms, updated_at_ms, "a checkpoint is not a modification");
    let stale = RegionRejection::StaleGeneration { current: at(1, 1).generation };
    world.reject(report_checkpoint(1, (2, 2), checkpoint(3)), stale);
}

#[test]
fn rescheduled_sandbox_restores_from_checkpoint() {
    let mut world = World::with_nodes(2).running(1, 1);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(set_health(1, NodeHealth::Down));
    world.accept(place(1, at(2, 2)));

    let expected = SavedDisk { mark: None, ..held_by(&[1, 2]) };
    assert_eq!(world.record(1).storage.disk, Disk::Saved(expected.clone()));
    assert_eq!(
        world.record(1).storage.last_restore_point,
        Some(expected),
        "the new owner does not know the mark"
    );

    // The new owner dies before it starts the sandbox.
    world.accept(set_health(1, NodeHealth::Ready));
    world.accept(set_health(2, NodeHealth::Down));
    world.accept(place(1, at(1, 3)));
    assert!(matches!(world.record(1).storage.disk, Disk::Saved(_)));
}

#[test]
fn offer_keeps_fencing_and_clears_away_time() {
    let mut world = World::with_nodes(1);
    let fencing = |world: &World| {
        let node = &world.state.nodes[&atoll_api::ids::NodeId(1)];
        (node.fences, node.away_ms)
    };
    world.accept(announce_restart(1, 30_000));
    assert_eq!(fencing(&world), (true, 30_000));

    world.accept(offer(1));

    assert_eq!(fencing(&world), (true, 0));
}

#[test]
fn archive_replaces_checkpoint() {
    let mut world = World::with_nodes(1).stopped(1, 1);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1])));
    world.accept(world.set_desired(1, Desired::Archived));
    let outcome = CaptureOutcome::Taken(checkpoint(9));
    let (sandbox_id, placement, refused) = (sandbox_id(1), at(1, 1), Default::default());
    world.accept(RegionCommand::ReportCapture {
        sandbox_id,
        placement,
        kind: CaptureKind::Requested(1),
        outcome,
        refused,
        now_ms: NOW_MS,
        memory: None,
    });

    assert_eq!(
        (&world.record(1).storage.disk, &world.record(1).storage.last_restore_point),
        (&Disk::Saved(checkpoint(9)), &None)
    );
}

#[test]
fn only_a_lost_sandbox_that_can_restart_is_failing_over() {
    let mut world = World::with_nodes(3).running(1, 1).running(2, 1);
    let failing_over = |world: &World| [1, 2].map(|n| world.state.is_failing_over(world.record(n)));
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(declare_fencing(1));
    assert_eq!(failing_over(&world), [false, false]);

    world.accept(set_health(1, NodeHealth::Down));
    assert_eq!(failing_over(&world), [true, false], "the second sandbox has no checkpoint");

    world.accept(set_health(2, NodeHealth::Down));
    assert_eq!(failing_over(&world), [false, false], "no live node has the checkpoint");
}

#[test]
fn may_return_requires_failover_eligibility() {
    let may_return = |world: &World| world.state.may_return(world.record(1));
    let mut world = World::with_nodes(3).running(1, 1);
    assert!(!may_return(&world), "the sandbox has no checkpoint");
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    assert!(!may_return(&world), "the owner has not declared fencing");
    world.accept(declare_fencing(1));
    assert!(may_return(&world));

    world.accept(set_health(1, NodeHealth::Down));
    assert!(may_return(&world));
    world.accept(place(1, at(2, 2)));
    assert!(may_return(&world));
    world.accept(world.report(1, Phase::Running));
    assert!(!may_return(&world), "the new owner has not declared fencing");

    world.accept(world.set_desired(1, Desired::Stopped));
    assert!(!may_return(&world));
}

#[test]
fn removed_node_fails_over_without_fencing() {
    let may_restart = |world: &World, n| world.state.may_restart(world.record(n));
    let given_up = RegionCommand::GiveUpNode { node_id: atoll_api::ids::NodeId(1) };
    // Neither node has declared fencing, and one node is half of the region.
    let mut world = World::with_nodes(2).running(1, 1).running(2, 1);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.reject(given_up.clone(), RegionRejection::OwnerAlive);
    world.accept(set_health(1, NodeHealth::Down));
    assert!(!may_restart(&world, 1));

    world.accept(given_up);

    assert!(may_restart(&world, 1));
    assert!(!may_restart(&world, 2), "the sandbox has no replica");
    world.accept(place(1, at(2, 2)));
}

#[test]
fn restore_keeps_mounted_volume_as_empty() {
    let restored = |images: &[&str]| {
        let mut world = super::volumes::world(1);
        world.accept(report_checkpoint(2, (1, 1), held_by(&[1])));
        let images = images.iter().map(|image| (*image).into()).collect();
        world.state = world.state.clone().restored_on(atoll_api::ids::NodeId(9), &images, NOW_MS, NOW_MS);
        world.state.check_invariants();
        world
    };

    let all_lost = restored(&[]);
    assert!(all_lost.state.sandboxes.values().all(|record| record.desired == Desired::Deleted));
    let image = checkpoint(1).image;
    let empty_volume = restored(&[&image]);
    assert_eq!([1, 2].map(|n| empty_volume.record(n).desired), [Desired::Running; 2]);
    assert_eq!(empty_volume.record(1).storage.last_restore_point, None);
    assert_eq!(empty_volume.phase(1), &Phase::Pending, "a lost volume without a checkpoint never starts");
}

#[test]
fn restore_keeps_only_sandboxes_with_disks() {
    let mut world = World::with_nodes(3).running(1, 1).stopped(2, 2).running(3, 3);
    world.accept(report_checkpoint(1, (1, 1), SavedDisk { image: "one".into(), ..held_by(&[1, 2]) }));
    world.accept(report_checkpoint(2, (2, 1), SavedDisk { image: "two".into(), ..held_by(&[2, 3]) }));
    let node_id = atoll_api::ids::NodeId(9);

    let images = ["one".into(), "two".into()].into();
    world.state = world.state.clone().restored_on(node_id, &images, NOW_MS, NOW_MS);
    world.state.check_invariants();

    assert_eq!(world.state.sandboxes.len(), 2, "the third sandbox has no disk in the backup");
    assert_eq!(world.state.nodes.len(), 2, "old nodes are kept while sandboxes reference them");
    world.accept(offer(9));
    assert!(world.state.may_restart(world.record(1)));
    assert_eq!(world.record(2).phase_for_users(), &Phase::Stopped);
    world.accept(place(1, at(9, 2)));
}

#[test]
fn enabling_fencing_requires_stop() {
    let label = |value: &str| RegionCommand::SetLabels {
        sandbox_id: sandbox_id(1),
        labels: [(ON_PARTITION.to_owned(), value.to_owned())].into(),
        now_ms: NOW_MS,
    };
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(label("keep-running"));

    world.reject(label("fence"), RegionRejection::RunningUnfenced);

    world.accept(world.set_desired(1, Desired::Stopped));
    world.reject(label("fence"), RegionRejection::RunningUnfenced);
    world.accept(world.report(1, Phase::Stopped));
    world.accept(label("fence"));
}

#[test]
fn replicated_stopped_sandbox_appears_stopped_after_node_loss() {
    let mut world = World::with_nodes(3).stopped(1, 1).stopped(2, 1);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(report_checkpoint(2, (1, 1), held_by(&[1])));
    world.accept(set_health(1, NodeHealth::Down));

    assert_eq!(world.record(1).phase_for_users(), &Phase::Stopped);
    assert_eq!(world.record(2).phase_for_users(), &Phase::Lost);
}

#[test]
fn move_requires_running_sandbox_and_current_owner() {
    let move_to = |n: u8, from: (u64, u64), to: (u64, u64)| RegionCommand::MoveSandbox {
        memory: Some("memory".into()),
        sandbox_id: sandbox_id(n),
        from: at(from.0, from.1),
        placement: at(to.0, to.1),
        checkpoint: Box::new(held_by(&[1, 2])),
        now_ms: NOW_MS,
    };
    let mut world = World::with_nodes(3).running(1, 1).stopped(2, 1);
    world.reject(move_to(2, (1, 1), (2, 2)), RegionRejection::InTransition);
    let stale = RegionRejection::StaleGeneration { current: at(1, 1).generation };
    world.reject(move_to(1, (1, 1), (2, 3)), stale.clone());
    world.reject(move_to(1, (3, 1), (2, 2)), stale);

    world.accept(move_to(1, (1, 1), (2, 2)));
    world.accept(move_to(1, (1, 1), (2, 2)));

    let expected = SavedDisk { mark: None, ..held_by(&[1, 2]) };
    assert_eq!((world.record(1).placement, world.phase(1)), (at(2, 2), &Phase::Pending));
    assert_eq!(world.record(1).storage.disk, Disk::Saved(expected));

    // The memory image is dropped once the sandbox has resumed.
    world.accept(world.report(1, Phase::Resuming));
    assert_eq!(world.record(1).storage.memory.as_deref(), Some("memory"));
    world.accept(world.report(1, Phase::Running));
    assert_eq!(world.record(1).storage.memory, None);
}

#[test]
fn losing_holder_makes_checkpoint_unreplicated() {
    let mut world = World::with_nodes(3).running(1, 1);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    let unreplicated = |world: &World| {
        let unreplicated = world.state.unreplicated_restore_points(atoll_api::ids::NodeId(1));
        unreplicated.map(|(sandbox_id, _)| sandbox_id).collect::<Vec<_>>()
    };
    let lost = |world: &World| world.state.lost_if_removed(atoll_api::ids::NodeId(1)).len();
    assert_eq!((unreplicated(&world), lost(&world)), (vec![], 0));
    world.accept(set_health(2, NodeHealth::Down));
    assert_eq!((unreplicated(&world), lost(&world)), (vec![sandbox_id(1)], 1));

    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 3])));

    assert_eq!(
        (unreplicated(&world), &world.record(1).storage.last_restore_point),
        (vec![], &Some(held_by(&[1, 3])))
    );
}

#[test]
fn the_holders_of_an_archive_can_be_updated_but_not_its_contents() {
    let mut world = stopped_with_reports(&[true]);
    world.accept(set_health(1, NodeHealth::Down));
    world.accept(RegionCommand::ArchiveLost { sandbox_id: sandbox_id(1), now_ms: NOW_MS });
    let repaired = SavedDisk { mark: None, ..held_by(&[2, 3]) };

    world.accept(report_checkpoint(1, (1, 1), repaired.clone()));
    world.accept(report_checkpoint(1, (1, 1), SavedDisk { image: "delayed".into(), ..held_by(&[1]) }));

    assert_eq!(world.record(1).restore_point(), Some(&repaired));
}

#[test]
fn label_disables_failover() {
    let mut world = World::with_nodes(3).running(1, 1);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(declare_fencing(1));
    let labels = [(ON_NODE_LOSS.to_owned(), "keep".to_owned())].into();
    world.accept(RegionCommand::SetLabels { sandbox_id: sandbox_id(1), labels, now_ms: NOW_MS });
    world.accept(set_health(1, NodeHealth::Down));

    assert!(!world.state.may_restart(world.record(1)));
}

#[test]
fn failover_does_not_reset_idle_time() {
    let mut world = World::with_nodes(2).running(1, 1);
    let (sandbox_id, used_ms, later_ms) = (sandbox_id(1), world.record(1).updated_at_ms, NOW_MS + 60_000);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    let report = |world: &World, phase, now_ms| {
        let (placement, desired_version) = (at(2, 2), world.record(1).desired_version);
        RegionCommand::ReportPhase {
            sandbox_id,
            placement,
            desired_version,
            phase,
            now_ms,
            reason: None,
            is_saved: None,
        }
    };

    let node_id = atoll_api::ids::NodeId(1);
    world.accept(RegionCommand::SetNodeHealth { node_id, health: NodeHealth::Down, now_ms: later_ms });
    world.accept(RegionCommand::PlaceSandbox { sandbox_id, placement: at(2, 2), now_ms: later_ms + 1 });
    world.accept(report(&world, Phase::Running, later_ms + 2));

    assert_eq!(
        (world.record(1).last_user_change_ms(), world.record(1).updated_at_ms),
        (used_ms, later_ms + 2)
    );
    world.accept(report(&world, Phase::Stopped, later_ms + 3));
    assert_eq!(world.record(1).last_user_change_ms(), later_ms + 3, "the stop resets the idle time");
}

#[test]
fn lost_stopped_sandbox_is_archived_from_replica() {
    let mut world = World::with_nodes(3).stopped(1, 1);
    let archive = || RegionCommand::ArchiveLost { sandbox_id: sandbox_id(1), now_ms: NOW_MS };
    world.accept(declare_fencing(1));
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.reject(archive(), RegionRejection::NotStopped);
    world.accept(set_health(1, NodeHealth::Down));
    world.reject(world.set_desired(1, Desired::Archived), RegionRejection::NotStopped);

    world.accept(archive());

    assert!(world.record(1).is_archived());
    assert_eq!(world.state.assignments(atoll_api::ids::NodeId(1)).count(), 0);
    world.accept(RegionCommand::UnarchiveSandbox {
        sandbox_id: sandbox_id(1),
        placement: at(3, 2),
        now_ms: NOW_MS,
    });
    assert!(matches!(&world.record(1).storage.disk, Disk::Saved(last) if last.image == checkpoint(1).image));
}

/// Returns a region in which sandbox 1 has a replicated checkpoint and has then stopped with these reports.
pub(crate) fn stopped_with_reports(reports: &[bool]) -> World {
    let mut world = World::with_nodes(3).running(1, 1);
    world.accept(declare_fencing(1));
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(world.set_desired(1, Desired::Stopped));
    for saved in reports {
        let mut report = world.report(1, Phase::Stopped);
        if let RegionCommand::ReportPhase { is_saved, .. } = &mut report {
            *is_saved = Some(*saved);
        }
        world.accept(report);
    }
    world
}

#[test]
fn a_stopped_sandbox_fails_over_only_after_its_final_checkpoint() {
    for (reports, fails_over) in [(&[false][..], false), (&[false, true], true), (&[true, false], true)] {
        let mut world = stopped_with_reports(reports);
        world.accept(world.set_desired(1, Desired::Running));

        world.accept(set_health(1, NodeHealth::Down));

        assert_eq!(world.state.may_restart(world.record(1)), fails_over, "{reports:?}");
    }
}

#[test]
fn removing_the_node_releases_an_unsaved_sandbox() {
    let mut world = stopped_with_reports(&[false]);
    world.accept(set_health(1, NodeHealth::Down));
    assert_eq!(world.record(1).phase_for_users(), &Phase::Lost);

    world.accept(RegionCommand::GiveUpNode { node_id: atoll_api::ids::NodeId(1) });

    assert!(world.state.may_restart(world.record(1)));
    world.accept(place(1, at(2, 2)));
    assert!(!world.record(1).storage.is_unsaved);
}

#[test]
fn a_disk_that_is_ahead_waits_for_its_node_until_it_is_saved_or_the_loss_is_accepted() {
    let report =
        |is_ahead| RegionCommand::ReportAhead { sandbox_id: sandbox_id(1), placement: at(1, 1), is_ahead };
    let labels = [(SAVE_BEFORE_REPLY.to_owned(), "false".to_owned())].into();
    let accept_loss = RegionCommand::SetLabels { sandbox_id: sandbox_id(1), labels, now_ms: 0 };
    for release in
        [report(false), accept_loss, RegionCommand::GiveUpNode { node_id: atoll_api::ids::NodeId(1) }]
    {
        let mut world = World::with_nodes(3).running(1, 1);
        world.accept(declare_fencing(1));
        world.accept(report(true));
        // This restore point may have been read before the latest reply.
        world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
        world.accept(set_health(1, NodeHealth::Down));
        assert!(!world.state.may_restart(world.record(1)));

        world.accept(release.clone());

        assert!(world.state.may_restart(world.record(1)), "{release:?}");
        world.accept(place(1, at(2, 2)));
        assert!(!world.record(1).is_ahead());
    }
}

#[test]
fn a_restored_archive_fails_over_before_its_first_checkpoint() {
    let mut world = World::with_nodes(3).running(1, 1);
    world.accept(declare_fencing(1));
    let archive = held_by(&[1, 2]);
    world.state.sandboxes.get_mut(&sandbox_id(1)).unwrap().storage.disk = Disk::Saved(archive.clone());

    world.accept(set_health(1, NodeHealth::Down));

    assert!(!world.state.may_restart(world.record(1)), "a fork waits for its node");
    world.state.sandboxes.get_mut(&sandbox_id(1)).unwrap().storage.restored_version = Some(1);
    assert!(world.state.may_restart(world.record(1)));
    world.accept(place(1, at(2, 2)));
    assert_eq!(world.record(1).storage.failover.as_ref().unwrap().checkpoint_image, archive.image);
}

#[test]
fn a_failed_sandbox_of_a_lost_node_can_be_started_elsewhere() {
    let mut world = World::with_nodes(3).running(1, 1);
    world.accept(declare_fencing(1));
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(world.report(1, Phase::Failed { reason: "out of memory".into() }));
    world.accept(set_health(1, NodeHealth::Down));

    world.accept(world.set_desired(1, Desired::Running));

    assert!(world.state.may_restart(world.record(1)));
    world.accept(place(1, at(2, 2)));
}

#[test]
fn an_interrupted_archive_completes_from_the_final_checkpoint_only() {
    let complete = || RegionCommand::CompleteArchive { sandbox_id: sandbox_id(1), now_ms: NOW_MS };
    let [mut saved, mut unsaved] = [true, false].map(|is_saved| {
        let mut world = stopped_with_reports(&[is_saved]);
        world.accept(world.set_desired(1, Desired::Archived));
        world.reject(complete(), RegionRejection::InTransition);
        world.accept(set_health(1, NodeHealth::Down));
        assert_eq!(world.state.interrupted_archives().count(), usize::from(is_saved));
        world
    });

    unsaved.reject(complete(), RegionRejection::InTransition);
    saved.accept(complete());

    assert!(saved.record(1).is_archived() && !saved.record(1).is_archive_awaited());
    assert_eq!(saved.state.interrupted_archives().count(), 0);
}

#[test]
fn a_failover_emits_one_event_with_its_checkpoint() {
    let mut world = World::with_nodes(3).running(1, 1);
    world.accept(super::events::watch(1));
    world.accept(declare_fencing(1));
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));

    world.accept(set_health(1, NodeHealth::Down));
    world.accept(place(1, at(2, 2)));
    world.accept(world.report(1, Phase::Running));

    let events = super::events::events(&world.state, 1).into_iter();
    let images: Vec<_> = events.filter_map(|(_, change)| Some(change.failover?.checkpoint_image)).collect();
    assert_eq!(images, [held_by(&[1, 2]).image]);
}

#[test]
fn a_superseded_disk_is_awaited_until_its_node_reports_it_and_its_checkpoint_expires() {
    let (sandbox_id, id, node) = (sandbox_id(1), CheckpointId(uuid::Uuid::nil()), at(1, 1).node_id);
    let mut world = World::with_nodes(3).running(1, 1);
    world.accept(report_checkpoint(1, (1, 1), held_by(&[1, 2])));
    world.accept(set_health(1, NodeHealth::Down));
    let disk = world.record(1).restore_point().unwrap().clone();
    let outcome = SupersededOutcome::Saved { id, disk: Box::new(disk.clone()), layers: Vec::new() };

    for _ in 0..2 {
        world.accept(RegionCommand::FailOver { sandbox_id, placement: at(2, 2), now_ms: 0 });
        let expected = SupersededDisk { placement: at(1, 1), restore_point: Some(disk.clone()) };
        assert_eq!(world.record(1).storage.superseded, [expected]);
    }
    for _ in 0..2 {
        let (placement, outcome) = (at(1, 1), outcome.clone());
        world.accept(RegionCommand::ReportSuperseded { sandbox_id, placement, outcome, now_ms: 0 });
        assert!(world.record(1).superseded_on(node).is_none());
        assert_eq!(world.record(1).storage.history.entries.len(), 1);
    }

    let week_ms = 7 * 24 * 3600 * 1000;
    assert_eq!(world.state.expired_checkpoints(week_ms - 1).count(), 0);
    assert!(world.state.expired_checkpoints(week_ms).eq([(sandbox_id, id)]));
}
