use atoll_api::ids::{CheckpointId, SnapshotId};
use uuid::Uuid;

use super::*;
use crate::state::region::tests::bucket::uploaded;
use crate::state::region::tests::durability::{held_by, report_checkpoint, stopped_with_reports};
use crate::state::region::tests::world::*;
use crate::state::region::{CapturePurpose, MemoryPolicy};

fn live(nodes: u64) -> LiveNodes {
    World::with_nodes(nodes).state.live_nodes(|_| true)
}

/// Returns a record with one request for each word. A trailing `+` includes the memory.
fn requests(words: &str) -> SandboxRecord {
    let mut record = World::with_nodes(1).running(1, 1).record(1).clone();
    for (word, number) in words.split(' ').zip(1..) {
        let id = Uuid::from_u128(number);
        let memory = if word.ends_with('+') { MemoryPolicy::BestEffort } else { MemoryPolicy::Nothing };
        record.request_capture(match word.trim_end_matches('+') {
            "fork" => CapturePurpose::Fork { child: sandbox_id(2), memory },
            "snapshot" => CapturePurpose::Snapshot { id: SnapshotId(id), name: word.into(), memory },
            "checkpoint" => {
                CapturePurpose::Checkpoint { id: CheckpointId(id), name: None, memory, layers: Vec::new() }
            }
            _ => CapturePurpose::Archive,
        });
    }
    record
}

fn plan(record: &SandboxRecord) -> CapturePlan<'_> {
    CapturePlan::new(sandbox_id(1), record, record.storage.captures_asked).unwrap()
}

/// Returns whether the capture succeeds, and the numbers of the refused requests.
fn verdict(plan: CapturePlan<'_>) -> (bool, Vec<u128>) {
    match plan.report(Ok(held_by(&[1])), None, NOW_MS) {
        RegionCommand::ReportCapture { outcome, refused, .. } => {
            (matches!(outcome, CaptureOutcome::Taken(_)), refused.keys().map(Uuid::as_u128).collect())
        }
        other => panic!("{other:?} is not a report"),
    }
}

#[test]
fn only_forks_need_no_replica_and_leave_the_restore_point() {
    let (named, unnamed) = (|| Some(Retention::Named), || Some(Retention::Unnamed { supersedes: None }));
    let table = [
        ("fork+", None, None, false),
        ("checkpoint", unnamed(), None, true),
        ("checkpoint fork+", unnamed(), None, true),
        ("snapshot+", named(), named(), true),
        ("snapshot checkpoint+", named(), unnamed(), true),
        ("checkpoint archive", named(), None, false),
    ];
    for (words, disk, memory, advances) in table {
        let record = requests(words);
        let plan = plan(&record);
        let retention = |replicas: Option<Replicas>| replicas.map(|replicas| replicas.retention);
        let found = (retention(plan.disk_replicas()), retention(plan.memory_replicas()));
        assert_eq!((found, plan.advances_restore_point()), ((disk, memory), advances), "{words}");
    }
}

#[test]
fn a_request_is_refused_if_an_image_that_it_saves_has_no_replica() {
    // Each row has the requests, the region's size, and the holders of the disk and of the memory.
    type Case = (&'static str, u64, &'static [u64], &'static [u64], bool, &'static [u128]);
    let table: [Case; 7] = [
        ("checkpoint+ snapshot", 3, &[1, 2], &[1, 3], true, &[]),
        ("checkpoint snapshot fork", 3, &[1], &[1], true, &[1, 2]),
        ("checkpoint snapshot+ fork+", 3, &[1, 2], &[1], true, &[2]),
        ("fork+", 3, &[1], &[1], true, &[]),
        ("archive", 3, &[1], &[1], false, &[]),
        ("archive", 2, &[1, 2], &[1], true, &[]),
        ("checkpoint+ snapshot archive", 1, &[1], &[1], true, &[]),
    ];
    for row @ (words, nodes, disk, memory, succeeds, refused) in table {
        let record = requests(words);
        let mut plan = plan(&record);
        plan.check_disk(&held_by(disk).holders, &live(nodes));
        plan.check_memory(&held_by(memory).holders, &live(nodes));
        assert_eq!(verdict(plan), (succeeds, refused.to_vec()), "{row:?}");
    }
}

#[test]
fn a_checkpoint_is_refused_unless_the_restore_point_includes_it() {
    let mut record = requests("checkpoint fork");
    record.storage.last_restore_point = Some(held_by(&[1, 2]));
    for (taken_at_ms, refused) in [(NOW_MS - 1, vec![]), (NOW_MS, vec![]), (NOW_MS + 1, vec![1])] {
        let mut plan = plan(&record);
        plan.check_restore_point(&record, &SavedDisk { taken_at_ms, ..checkpoint(2) }, &live(3));
        assert_eq!(verdict(plan), (true, refused));
    }
}

#[test]
fn a_plan_covers_neither_later_nor_refused_requests() {
    let record = requests("checkpoint snapshot");
    let mut plan = CapturePlan::new(sandbox_id(1), &record, 1).unwrap();
    assert!(plan.snapshots().is_empty());

    plan.refuse(Uuid::from_u128(1), "too large".into());

    assert_eq!((plan.disk_replicas(), plan.advances_restore_point()), (None, false));
}

#[test]
fn a_checkpoint_without_a_replica_never_replaces_the_only_saved_copy() {
    // Each row has the holders of the last checkpoint and whether the bucket has it, the region's size and whether
    // it has a bucket, and the holders of the new checkpoint.
    type Case = (&'static [u64], bool, u64, bool, &'static [u64], bool);
    let table: [Case; 7] = [
        (&[1, 2], false, 3, false, &[1, 3], true),
        (&[1, 2], false, 3, false, &[1], false),
        (&[1], false, 3, false, &[1], false),
        (&[1], false, 1, false, &[1], true),
        (&[1, 2], false, 3, true, &[1], false),
        (&[1, 2], true, 3, true, &[1], true),
        (&[1], false, 3, true, &[1], true),
    ];
    for row @ (last, is_uploaded, nodes, has_bucket, holders, is_recorded) in table {
        let mut world = World::with_nodes(nodes).running(1, 1);
        world.accept(report_checkpoint(1, (1, 1), held_by(last)));
        if is_uploaded {
            world.accept(uploaded(1, (1, 1), &held_by(last)));
        }
        let outcome = restore_point_outcome(world.record(1), held_by(holders), &live(nodes), has_bucket);
        assert_eq!(matches!(outcome, CaptureOutcome::Taken(_)), is_recorded, "{row:?}");
    }
}

#[test]
fn a_stop_is_saved_once_its_final_checkpoint_is_recorded_and_replicated() {
    let unsaved = stopped_with_reports(&[false]);
    let without_holder = unsaved.state.live_nodes(|node_id| node_id.0 != 2);
    assert!(is_stop_saved(unsaved.record(1), &live(3), Some(NOW_MS)));
    assert!(is_stop_saved(unsaved.record(1), &live(3), None));
    assert!(!is_stop_saved(unsaved.record(1), &live(3), Some(NOW_MS + 1)), "it is not recorded");
    assert!(!is_stop_saved(unsaved.record(1), &without_holder, Some(NOW_MS)));
    assert!(!is_stop_saved(stopped_with_reports(&[true]).record(1), &live(3), Some(NOW_MS)), "it is marked");
}

#[test]
fn overlapping_saves_of_a_disk_choose_the_same_node_and_other_disks_choose_others() {
    let mut record = requests("checkpoint");
    let chosen = |record: &SandboxRecord, image: &str| {
        let Replicas { tie_breaker, .. } = Replicas::of_restore_point(record, &image.into());
        (1..=4).map(NodeId).min_by_key(|node_id| tie_breaker.rank(*node_id)).unwrap()
    };
    let mut used = BTreeSet::new();
    for _ in 0..100 {
        record.created_at_ms += 1;
        assert_eq!(chosen(&record, "first"), chosen(&record, "second"));
        used.insert(chosen(&record, "first"));
    }
    assert_eq!(used.len(), 4);
}
