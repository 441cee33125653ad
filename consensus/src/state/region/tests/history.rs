//! Tests for checkpoint histories, rollbacks and batches of forks.

use atoll_api::durability::{CHECKPOINT_HISTORY, HISTORY_MAX};
use atoll_api::ids::{CheckpointId, NodeId};
use atoll_api::sandbox::{Desired, Phase, Placement};
use uuid::Uuid;

use super::bucket::uploaded;
use super::durability::declare_fencing;
use super::world::*;
use crate::state::region::RegionRejection::*;
use crate::state::region::*;

fn id(n: u8) -> CheckpointId {
    CheckpointId(Uuid::from_u128(n.into()))
}

fn command(command: HistoryCommand) -> RegionCommand {
    RegionCommand::History { sandbox_id: sandbox_id(1), command, now_ms: NOW_MS }
}

fn request(n: u8, name: &str) -> RegionCommand {
    command(HistoryCommand::Create {
        id: id(n),
        name: Some(name.into()),
        memory: MemoryPolicy::BestEffort,
        archive_layers: Vec::new(),
    })
}

/// Returns layers of 4 GiB each. The limit of the test sandbox allows four.
fn layers(ids: &[u64]) -> Vec<RetainedLayer> {
    ids.iter().map(|&id| RetainedLayer { id, bytes: 4 << 30 }).collect()
}

const FIVE_LAYERS: RegionRejection = CheckpointsTooLarge { needed_mib: 20 << 10, limit_mib: 16 << 10 };

fn admit(n: u8, layer_ids: &[u64]) -> RegionCommand {
    command(HistoryCommand::Admit { id: id(n), layers: layers(layer_ids) })
}

fn keep(n: u8, layer_ids: &[u64]) -> RegionCommand {
    command(HistoryCommand::Keep {
        id: id(n),
        image: checkpoint(n).image,
        layers: layers(layer_ids),
        pruned: None,
    })
}

fn set_length(length: &str) -> RegionCommand {
    let labels = [(CHECKPOINT_HISTORY.into(), length.into())].into();
    RegionCommand::SetLabels { sandbox_id: sandbox_id(1), labels, now_ms: NOW_MS }
}

fn roll_back(n: u8, placement: Placement) -> RegionCommand {
    let holders = [NodeId(1), NodeId(2)].into();
    command(HistoryCommand::RollBack { id: id(n), placement, with_memory: true, holders, is_listed: true })
}

fn periodic(n: u8) -> RegionCommand {
    RegionCommand::ReportCapture {
        sandbox_id: sandbox_id(1),
        placement: at(1, 1),
        kind: CaptureKind::RestorePoint,
        outcome: CaptureOutcome::Taken(SavedDisk { taken_at_ms: NOW_MS + u64::from(n), ..checkpoint(n) }),
        refused: Default::default(),
        now_ms: NOW_MS,
        memory: None,
    }
}

fn with_checkpoints(count: u8) -> World {
    let mut world = World::with_nodes(3).running(1, 1);
    for n in 1..=count {
        world.accept(request(n, &format!("c{n}")));
        let memory = Some(MemoryOutcome::Taken { image: format!("memory{n}").into() });
        world.accept(world.capture_report_with(1, CaptureOutcome::Taken(checkpoint(n)), memory));
    }
    world
}

fn ids(world: &World) -> Vec<CheckpointId> {
    world.record(1).storage.history.entries.iter().map(|entry| entry.id).collect()
}

#[test]
fn a_rollback_replaces_the_disk_and_rejects_reports_about_the_old_one() {
    let mut world = with_checkpoints(2);
    world.accept(periodic(8));
    world.reject(roll_back(3, at(1, 2)), CheckpointUnknown);
    world.reject(roll_back(1, at(2, 2)), InTransition);

    world.accept(roll_back(1, at(1, 2)));
    world.accept(roll_back(1, at(1, 2)));

    world.reject(roll_back(2, at(1, 2)), InTransition);
    world.reject(periodic(9), StaleGeneration { current: at(1, 2).generation });
    let record = world.record(1);
    assert_eq!(record.image(), Some(&checkpoint(1).image));
    assert_eq!(record.restore_point().unwrap().image, checkpoint(1).image);
    assert_eq!(record.storage.memory.as_deref(), Some("memory1"));
    assert_eq!(ids(&world), [id(1), id(2)]);
}

#[test]
fn the_latest_rollbacks_are_listed_once_and_outlive_their_checkpoint() {
    let mut world = with_checkpoints(2);
    let history = |world: &World| world.record(1).storage.history.clone();
    assert_eq!(history(&world).baseline().unwrap().id, id(2));

    world.accept(roll_back(1, at(1, 2)));
    world.accept(roll_back(1, at(1, 2)));

    assert_eq!(history(&world).rollbacks.len(), 1);
    assert_eq!(history(&world).baseline().unwrap().id, id(1));
    for generation in 3..30 {
        world.accept(roll_back(1, at(1, generation)));
    }
    world.accept(command(HistoryCommand::Delete { id: id(1) }));
    assert_eq!(history(&world).rollbacks.len(), 20);
    assert_eq!(history(&world).rollbacks[19].checkpoint_name.as_deref(), Some("c1"));
    assert_eq!(history(&world).baseline().unwrap().id, id(2));
}

#[test]
fn a_rollback_from_an_earlier_release_is_not_listed() {
    let mut world = with_checkpoints(1);
    let (placement, holders) = (at(1, 2), [NodeId(1)].into());
    let unlisted =
        HistoryCommand::RollBack { id: id(1), placement, with_memory: true, holders, is_listed: false };
    world.accept(command(unlisted));
    assert!(world.record(1).storage.history.rollbacks.is_empty());
}

#[test]
fn the_history_is_due_one_interval_after_its_newest_automatic_checkpoint() {
    let mut world = with_checkpoints(1);
    world.accept(set_length("2"));
    assert!(world.record(1).is_history_due(NOW_MS));

    world.accept(periodic(2));
    world.accept(keep(2, &[]));

    let record = world.record(1);
    let due_ms = NOW_MS + 2 + u64::from(record.durability().checkpoint_interval_s) * 1000;
    assert!(!record.is_history_due(due_ms - 1) && record.is_history_due(due_ms));
    assert_eq!(record.storage.history.baseline().unwrap().id, id(1));
}

#[test]
fn a_rollback_records_the_confirmed_holders() {
    let mut world = with_checkpoints(1);
    assert_eq!(world.record(1).storage.history.entries[0].disk.holders, [NodeId(1)].into());

    world.accept(roll_back(1, at(1, 2)));

    assert_eq!(world.record(1).restore_point().unwrap().holders, [NodeId(1), NodeId(2)].into());
}

#[test]
fn the_bucket_copy_of_a_discarded_disk_is_a_last_resort() {
    let mut world = World::with_nodes(5).running(1, 1);
    world.accept(declare_fencing(1));
    world.accept(request(1, "good"));
    world.accept(world.capture_report(1, CaptureOutcome::Taken(checkpoint(1))));
    world.accept(periodic(2));
    world.accept(uploaded(1, (1, 1), &checkpoint(2)));
    world.accept(roll_back(1, at(1, 2)));

    let mut world = world.health(1, NodeHealth::Down).health(2, NodeHealth::Down);
    assert!(!world.state.may_restart(world.record(1)), "a holder of the restored disk may return");

    world.accept(RegionCommand::GiveUpNode { node_id: NodeId(1) });
    world.accept(RegionCommand::WithdrawNode { node_id: NodeId(2) });
    assert!(world.state.may_restart(world.record(1)));
    world.accept(place(1, at(3, 3)));
    assert_eq!(world.record(1).restore_point().unwrap().in_bucket, Some(checkpoint(2).to_bucket_copy()));
}

#[test]
fn a_rollback_does_not_bypass_fencing() {
    let mut world = with_checkpoints(1);
    world.accept(roll_back(1, at(1, 2)));
    world.reject(place(1, at(2, 3)), OwnerAlive);

    let mut world = world.health(1, NodeHealth::Down);

    assert_eq!(*world.phase(1), Phase::Lost);
    world.reject(roll_back(1, at(1, 3)), NodeNotReady);
}

#[test]
fn an_archived_sandbox_rolls_back_on_any_node() {
    let mut world = World::with_nodes(2).archived(1, 1);
    world.accept(request(1, "archived"));
    world.accept(roll_back(1, at(2, 2)));
    assert_eq!((world.phase(1), world.record(1).placement), (&Phase::Pending, at(2, 2)));
}

#[test]
fn pending_checkpoints_count_for_names_and_the_limit() {
    let mut world = with_checkpoints(HISTORY_MAX as u8 - 1);
    world.accept(request(100, "pending"));
    world.accept(request(100, "pending"));

    world.reject(request(101, "pending"), CheckpointNameTaken("pending".into()));
    world.reject(request(101, "other"), TooManyCheckpoints(HISTORY_MAX));
    world.reject(roll_back(1, at(1, 2)), InTransition);
    world.accept(command(HistoryCommand::Delete { id: id(1) }));
    world.accept(request(101, "c1"));
}

#[test]
fn the_automatic_history_evicts_only_automatic_checkpoints() {
    let mut world = with_checkpoints(1);
    world.accept(set_length("2"));
    for n in 2..=4 {
        world.accept(periodic(n));
        world.accept(keep(n, &[]));
    }
    world.accept(command(HistoryCommand::Keep {
        id: id(5),
        image: checkpoint(4).image,
        layers: Vec::new(),
        pruned: None,
    }));
    assert_eq!(ids(&world), [id(1), id(3), id(4)]);

    world.accept(set_length("0"));
    assert_eq!(ids(&world), [id(1)]);
}

#[test]
fn a_full_automatic_history_rotates_at_the_footprint_limit() {
    let mut world = with_checkpoints(0);
    world.accept(set_length("1"));
    world.accept(periodic(1));
    assert!(world.state.exceeds_footprint(&keep(1, &[]), Footprint::default()));

    world.accept(keep(1, &[]));

    assert!(!world.state.exceeds_footprint(&keep(2, &[]), Footprint::default()));
}

#[test]
fn the_size_limit_evicts_the_oldest_automatic_checkpoints() {
    let mut world = with_checkpoints(0);
    world.accept(set_length("10"));
    for n in 1..=4 {
        world.accept(periodic(n));
        world.accept(keep(n, &[0, u64::from(n)]));
    }
    assert_eq!(ids(&world), [id(2), id(3), id(4)], "the shared layer counts once");

    world.accept(request(5, "manual"));
    world.accept(admit(5, &[0, 5, 6]));
    let disk = SavedDisk { taken_at_ms: NOW_MS + 5, ..checkpoint(5) };
    world.accept(world.capture_report(1, CaptureOutcome::Taken(disk)));
    assert_eq!(ids(&world), [id(4), id(5)]);

    world.accept(periodic(6));
    world.reject(keep(6, &[7, 8]), FIVE_LAYERS);
}

#[test]
fn a_pinned_checkpoint_is_not_evicted_by_either_limit() {
    let mut world = with_checkpoints(0);
    world.accept(set_length("1"));
    world.accept(periodic(1));
    world.accept(keep(1, &[1, 2]));
    for _ in 0..2 {
        world.accept(command(HistoryCommand::Pin { id: id(1) }));
    }

    world.accept(periodic(2));
    world.accept(keep(2, &[]));
    world.accept(request(3, "large"));

    world.reject(admit(3, &[3, 4, 5]), FIVE_LAYERS);
    world.reject(command(HistoryCommand::Pin { id: id(9) }), RegionRejection::CheckpointUnknown);
    assert_eq!(ids(&world), [id(1), id(2)]);
}

#[test]
fn the_size_limit_refuses_manual_checkpoints_until_one_is_deleted() {
    let mut world = with_checkpoints(0);
    world.accept(request(1, "first"));
    world.accept(request(2, "concurrent"));
    world.accept(admit(1, &[1, 2, 3]));
    world.accept(admit(2, &[4, 5]));
    world.accept(world.capture_report(1, CaptureOutcome::Taken(checkpoint(1))));
    assert_eq!(ids(&world), [id(1)]);
    assert_eq!(world.record(1).storage.history.failure, Some((id(2), FIVE_LAYERS.to_string())));

    world.accept(request(3, "later"));
    world.reject(admit(3, &[4, 5]), FIVE_LAYERS);
    world.accept(command(HistoryCommand::Delete { id: id(1) }));
    world.accept(admit(3, &[4, 5]));
}

#[test]
fn the_size_limit_applies_to_checkpoints_of_an_archive() {
    let (memory, archive_layers) = (MemoryPolicy::Nothing, layers(&[1, 2, 3, 4, 5]));
    let create = HistoryCommand::Create { id: id(1), name: None, memory, archive_layers };
    World::with_nodes(2).archived(1, 1).reject(command(create), FIVE_LAYERS);
}

/// Returns a world in which sandbox 1 runs, and the archived sandbox 2 retains the layers 1 and 2.
fn with_archived_history() -> World {
    let mut world = World::with_nodes(3).running(1, 1).archived(2, 1);
    let (memory, archive_layers) = (MemoryPolicy::Nothing, layers(&[1, 2]));
    let command = HistoryCommand::Create { id: id(9), name: None, memory, archive_layers };
    world.accept(RegionCommand::History { sandbox_id: sandbox_id(2), command, now_ms: NOW_MS });
    world
}

#[test]
fn the_organization_limit_covers_all_sandboxes_and_follows_the_disk_quota() {
    let mut world = with_archived_history();
    world.accept(request(1, "manual"));
    world.accept(admit(1, &[1, 2, 3, 4]));
    world.reject(admit(1, &[3, 4, 5]), CheckpointsOverQuota { needed_mib: 20 << 10, limit_mib: 16 << 10 });

    let change = QuotaChange { total_disk_gib: Some(20), ..QuotaChange::default() };
    world.accept(RegionCommand::ChangeQuota { organization_id: organization(1), change, pinned: false });
    world.accept(admit(1, &[3, 4, 5]));
    world.reject(admit(1, &[3, 4, 5, 6]), CheckpointsOverQuota { needed_mib: 24 << 10, limit_mib: 20 << 10 });

    let command = HistoryCommand::Delete { id: id(9) };
    world.accept(RegionCommand::History { sandbox_id: sandbox_id(2), command, now_ms: NOW_MS });
    world.accept(admit(1, &[3, 4, 5, 6]));
}

#[test]
fn an_automatic_history_rotates_at_the_organization_limit() {
    let mut world = with_archived_history();
    world.accept(set_length("10"));
    for n in 3..=5 {
        world.accept(periodic(n));
        world.accept(keep(n, &[1, u64::from(n)]));
    }
    assert_eq!(ids(&world), [id(4), id(5)]);
    assert_eq!(world.record(2).storage.history.entries.len(), 1);
}

#[test]
fn the_organization_limit_ignores_other_organizations() {
    let mut world = with_archived_history();
    world.accept(create(3, NewSandbox { organization_id: organization(2), ..new_sandbox("other", 2) }));
    let command = HistoryCommand::Admit { id: id(1), layers: layers(&[3, 4, 5, 6]) };
    world.accept(RegionCommand::History { sandbox_id: sandbox_id(3), command, now_ms: NOW_MS });
}

#[test]
fn a_restored_backup_lists_only_checkpoints_that_it_contains() {
    let mut world = with_checkpoints(2);
    world.accept(periodic(3));
    let images = [checkpoint(2).image, checkpoint(3).image].into();

    let state = world.state.clone().restored_on(NodeId(9), &images, NOW_MS, NOW_MS);

    state.check_invariants();
    let history = &state.sandboxes[&sandbox_id(1)].storage.history;
    assert_eq!(history.images().collect::<Vec<_>>(), [&checkpoint(2).image]);
}

#[test]
fn a_restore_replaces_a_missing_disk_with_the_newest_intact_checkpoint() {
    for (intact, expected) in [(&[1, 2, 3][..], Some(3)), (&[1, 2], Some(2)), (&[1], Some(1)), (&[], None)] {
        let mut world = with_checkpoints(2);
        world.accept(periodic(3));
        let images = intact.iter().map(|n| checkpoint(*n).image).collect();

        let fallbacks = world.state.fall_back_to_history(&images, NOW_MS);
        let state = world.state.clone().restored_on(NodeId(9), &images, NOW_MS, NOW_MS);

        state.check_invariants();
        let restored = state.sandboxes.get(&sandbox_id(1)).and_then(SandboxRecord::restore_point);
        assert_eq!(restored.map(|disk| disk.image.clone()), expected.map(|n| checkpoint(n).image));
        assert_eq!(fallbacks.len(), usize::from(matches!(expected, Some(1 | 2))), "{intact:?}");
    }
}

#[test]
fn a_restore_prefers_the_bucket_if_it_is_newer_or_the_backup_has_no_disk() {
    let (mut world, id) = (with_checkpoints(0), sandbox_id(1));
    world.accept(periodic(1));
    let mut backup = world.state.clone();
    world.accept(periodic(2));
    let update = BucketUpdate::Has(world.record(1).restore_point().unwrap().to_bucket_copy());
    world.accept(RegionCommand::NoteBucketCopy { sandbox_id: id, placement: at(1, 1), update });
    let mut entry = world.state.bucket_index().remove(&id).unwrap();
    entry.disk_gib += 1;

    let (record, images) = (&backup.sandboxes[&id], [checkpoint(1).image, checkpoint(2).image].into());
    assert!(record.prefers_bucket_copy(&entry.copy, &images));
    let older = BucketCopy { taken_at_ms: NOW_MS, ..entry.copy.clone() };
    for copy in [older, BucketCopy { is_discarded: true, ..entry.copy.clone() }] {
        assert!(!record.prefers_bucket_copy(&copy, &images));
        assert!(record.prefers_bucket_copy(&copy, &Default::default()));
    }

    backup.adopt_bucket_copy(id, entry.clone());
    let state = backup.restored_on(NodeId(9), &images, NOW_MS, NOW_MS);

    state.check_invariants();
    assert_eq!(state.sandboxes[&id].restore_point().unwrap().image, checkpoint(2).image);
    assert_eq!(state.sandboxes[&id].spec.resources.disk_gib, entry.disk_gib);
}

#[test]
fn a_batch_shares_one_capture_and_stops_when_the_nodes_are_full() {
    let batch = |first: u8| RegionCommand::ForkMany {
        batch: Box::new(ForkBatch {
            parent: sandbox_id(1),
            template: new_sandbox("fork", 1),
            forks: (first..first + 10).map(|n| (sandbox_id(n), token(n))).collect(),
            names: Vec::new(),
            nodes: vec![NodeId(1), NodeId(2)],
            memory: MemoryPolicy::Nothing,
            source: Default::default(),
        }),
        now_ms: NOW_MS,
    };
    let mut world = World::with_nodes(2).running(1, 1);
    world.accept(batch(10));
    world.accept(batch(10));
    world.reject(batch(20), InsufficientCapacity);
    assert_eq!(world.record(1).storage.captures.len(), 1);

    world.accept(world.capture_report(1, CaptureOutcome::Taken(checkpoint(7))));

    let forks: Vec<_> = world.state.forks(sandbox_id(1)).map(|(_, fork)| fork).collect();
    assert_eq!(forks.iter().map(|fork| fork.placement.node_id.0).collect::<Vec<_>>(), [1, 2, 1, 2, 1, 2, 2]);
    assert!(forks.iter().all(|fork| fork.storage.disk == Disk::Saved(checkpoint(7))));
}

#[test]
fn a_batch_with_a_taken_name_creates_no_fork() {
    let batch = |first: u8, names: [&str; 2]| RegionCommand::ForkMany {
        batch: Box::new(ForkBatch {
            parent: sandbox_id(1),
            template: new_sandbox("fork", 1),
            forks: (first..first + 2).map(|n| (sandbox_id(n), token(n))).collect(),
            names: names.map(str::to_owned).into(),
            nodes: vec![NodeId(1), NodeId(2)],
            memory: MemoryPolicy::Nothing,
            source: Default::default(),
        }),
        now_ms: NOW_MS,
    };
    let mut world = World::with_nodes(2).running(1, 1);
    world.accept(batch(10, ["a", "b"]));
    world.accept(batch(10, ["a", "b"]));

    world.reject(batch(20, ["c", "b"]), NameTaken("b".into()));

    let names: Vec<&str> = world.state.forks(sandbox_id(1)).map(|(_, fork)| fork.name.as_str()).collect();
    assert_eq!(names, ["a", "b"]);
}

#[test]
fn the_key_of_a_batch_is_taken_until_all_its_forks_are_deleted() {
    let request = Some(IdempotencyKey { key: token(1), content: token(2) });
    let batch = |first: u8| RegionCommand::ForkMany {
        batch: Box::new(ForkBatch {
            parent: sandbox_id(1),
            template: NewSandbox { request, ..new_sandbox("fork", 1) },
            forks: (first..first + 2).map(|n| (sandbox_id(n), token(n))).collect(),
            names: Vec::new(),
            nodes: vec![NodeId(2)],
            memory: MemoryPolicy::Nothing,
            source: Default::default(),
        }),
        now_ms: NOW_MS,
    };
    let mut world = World::with_nodes(2).running(1, 1);
    world.accept(batch(10));
    world.reject(batch(20), Repeated(sandbox_id(10)));
    assert!(world.state.batch_created_by(organization(2), token(1)).is_empty());

    world.accept(world.set_desired(10, Desired::Deleted));
    world.reject(batch(20), Repeated(sandbox_id(11)));
    assert_eq!(world.state.batch_created_by(organization(1), token(1)), [(1, sandbox_id(11))].into());

    world.accept(world.set_desired(11, Desired::Deleted));
    world.accept(batch(20));
}

/// Sandbox 1 has checkpoint 1, and had stopped with the restore point 2 before its node was lost.
fn stopped_on_lost_node() -> World {
    let mut world = with_checkpoints(1);
    world.accept(declare_fencing(1));
    world.accept(periodic(2));
    world.accept(world.set_desired(1, Desired::Stopped));
    world.accept(world.report(1, Phase::Stopped));
    world.health(1, NodeHealth::Down)
}

#[test]
fn a_sandbox_of_a_lost_node_rolls_back_on_another_node() {
    let mut world = stopped_on_lost_node();
    world.reject(roll_back(1, at(1, 2)), NodeNotReady);

    world.accept(roll_back(1, at(2, 2)));

    assert_eq!((world.phase(1), world.record(1).placement), (&Phase::Pending, at(2, 2)));
    assert_eq!(world.record(1).image(), Some(&checkpoint(1).image));
    assert_eq!(world.record(1).storage.failover, None);
}

#[test]
fn a_rollback_stays_on_a_lost_node_that_does_not_fence() {
    with_checkpoints(1).health(1, NodeHealth::Down).reject(roll_back(1, at(2, 2)), InTransition);
}

#[test]
fn a_stopped_sandbox_of_a_lost_node_is_forked_and_checkpointed_from_its_restore_point() {
    let fork = |source| RegionCommand::ForkSandbox {
        parent: sandbox_id(1),
        sandbox_id: sandbox_id(2),
        sandbox: Box::new(new_sandbox("fork", 2)),
        now_ms: NOW_MS,
        memory: MemoryPolicy::Nothing,
        source,
    };
    let add = |n, name: &str| {
        let (name, disk) = (Some(name.to_owned()), Box::new(checkpoint(2)));
        command(HistoryCommand::Add { id: id(n), name, disk, layers: Vec::new() })
    };
    let mut world = stopped_on_lost_node();
    world.reject(fork(ForkSource::Owner), NoDisk);
    world.reject(add(2, "c1"), CheckpointNameTaken("c1".into()));

    world.accept(fork(ForkSource::RestorePoint));
    world.accept(add(2, "c2"));
    world.accept(add(2, "c2"));

    assert_eq!(world.record(2).image(), Some(&checkpoint(2).image));
    assert_eq!(ids(&world), [id(1), id(2)]);
    assert!(world.record(1).storage.captures.is_empty());
    with_checkpoints(0).reject(add(2, "c2"), InTransition);
}
