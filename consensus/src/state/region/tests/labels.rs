//! Updates of individual labels, and pinned labels.

use atoll_api::labels::{LABELS_MAX, LabelUpdate};
use atoll_api::wire;

use super::world::*;
use crate::state::region::*;

fn update(update: LabelUpdate) -> RegionCommand {
    RegionCommand::UpdateLabels { sandbox_id: sandbox_id(1), update, now_ms: NOW_MS }
}

fn set(key: &str) -> LabelUpdate {
    LabelUpdate { set: [(key.into(), "1".into())].into(), ..LabelUpdate::default() }
}

#[test]
fn label_stays_pinned_until_it_is_removed() {
    let mut world = World::with_nodes(1).running(1, 1);
    let clear =
        || RegionCommand::SetLabels { sandbox_id: sandbox_id(1), labels: Default::default(), now_ms: NOW_MS };
    world.accept(update(LabelUpdate { pins: true, ..set("field") }));
    world.accept(update(set("label")));

    world.accept(clear());

    assert_eq!(world.record(1).labels, set("field").set);
    let stored: SandboxRecord = wire::decode(&wire::encode(world.record(1)).unwrap()).unwrap();
    assert!(stored.pinned_labels.contains("field"));

    world.accept(update(LabelUpdate { remove: ["field".into()].into(), ..LabelUpdate::default() }));
    world.accept(update(set("field")));
    world.accept(clear());
    assert!(world.record(1).labels.is_empty());
}

#[test]
fn updates_cannot_exceed_the_label_limit() {
    let mut world = World::with_nodes(1).running(1, 1);
    for number in 0..LABELS_MAX {
        world.accept(update(set(&number.to_string())));
    }

    world.reject(update(set("more")), RegionRejection::StaleSetting);
}
