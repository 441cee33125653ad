//! The stored format of a sandbox record, which every later release must read.

use atoll_api::wire;
use serde_json::{Value, json};

use super::world::*;
use crate::state::region::*;

/// The flat fields of format 2 that now live in a sub-struct. Fields of the same type have different values.
fn flat_fields() -> Value {
    json!({
        "auto_stop_minutes": 1,
        "auto_pause_minutes": 2,
        "auto_archive_minutes": 3,
        "auto_delete_minutes": 4,
        "public": true,
        "public_ports": [5],
        "signing_key_version": 6,
        "previews_revoked_at_ms": 7,
        "captures_asked": 8,
        "restored_version": 9,
        "disk": "Awaited",
        "memory": "memory image",
        "archive_failure": "cannot archive",
        "resize_failure": "cannot resize",
        "resized_from": {"cpu": 10, "memory_gib": 11, "disk_gib": 12},
        "parent": sandbox_id(13),
        "build": uuid::Uuid::from_u128(14),
    })
}

#[test]
fn a_record_is_stored_with_the_flat_fields_of_format_2() {
    let world = World::with_nodes(1).running(1, 1);
    let mut stored = serde_json::to_value(world.record(1)).unwrap();
    stored.as_object_mut().unwrap().extend(flat_fields().as_object().unwrap().clone());

    let record: SandboxRecord = serde_json::from_value(stored.clone()).unwrap();

    let SandboxRecord { intervals, access, storage, origin, resize, .. } = &record;
    let grouped = json!({
        "auto_stop_minutes": intervals.auto_stop_minutes,
        "auto_pause_minutes": intervals.auto_pause_minutes,
        "auto_archive_minutes": intervals.auto_archive_minutes,
        "auto_delete_minutes": intervals.auto_delete_minutes,
        "public": access.public,
        "public_ports": access.public_ports,
        "signing_key_version": access.signing_key_version,
        "previews_revoked_at_ms": access.previews_revoked_at_ms,
        "captures_asked": storage.captures_asked,
        "restored_version": storage.restored_version,
        "disk": storage.disk,
        "memory": storage.memory,
        "archive_failure": storage.archive_failure,
        "resize_failure": resize.failure,
        "resized_from": resize.previous,
        "parent": origin.parent,
        "build": origin.build,
    });
    assert_eq!(grouped, flat_fields());
    assert_eq!(serde_json::to_value(&record).unwrap(), stored);
    assert_eq!(wire::decode::<SandboxRecord>(&wire::encode(&record).unwrap()).unwrap(), record);
}

#[test]
fn a_restore_point_is_stored_as_a_checkpoint() {
    let saved = super::world::checkpoint(1);
    let world = World::with_nodes(1).running(1, 1);
    let mut stored = serde_json::to_value(world.record(1)).unwrap();
    stored["disk"] = json!({ "Checkpoint": saved });
    stored["checkpoint"] = json!(saved);
    stored["checkpoint_failure"] = json!({ "reason": "full", "at_ms": 2 });

    let record: SandboxRecord = serde_json::from_value(stored.clone()).unwrap();

    assert_eq!(serde_json::to_value(&record).unwrap(), stored);
    assert_eq!(record.storage.disk, Disk::Saved(saved.clone()));
    assert_eq!(record.storage.last_restore_point, Some(saved));
    assert_eq!(record.storage.restore_point_failure.unwrap().reason, "full");
}

#[test]
fn zero_in_stored_data_means_no_mark_and_no_request() {
    let checkpoint = super::world::checkpoint(1);
    let stored = serde_json::to_value(&checkpoint).unwrap();
    assert_eq!((checkpoint.mark, &stored["mark"]), (None, &json!(0)));
    assert_eq!(serde_json::from_value::<SavedDisk>(stored).unwrap(), checkpoint);

    for (kind, number) in [(CaptureKind::RestorePoint, 0), (CaptureKind::Requested(3), 3)] {
        assert_eq!(serde_json::to_value(kind).unwrap(), json!(number));
        assert_eq!(serde_json::from_value::<CaptureKind>(json!(number)).unwrap(), kind);
    }
}
