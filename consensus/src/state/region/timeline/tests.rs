use atoll_api::sandbox::Phase;

use super::EventKind::{Created, Deleted, FailedOver, NodeLost, NodeReturned, SaveFailed, Started, Stopped};
use super::*;
use crate::state::region::tests::world::{NOW_MS, World, at, place, region, sandbox_id};
use crate::state::region::{NodeHealth, RestorePointFailure, SavedDisk};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);

fn enabled() -> World {
    let mut world = World::with_nodes(2);
    world.accept(RegionCommand::BootstrapRegion {
        ordinal: region(0),
        metered_since_ms: None,
        itemized_since_ms: None,
        enables_timelines: true,
    });
    world
}

fn kinds(world: &World) -> Vec<EventKind> {
    world.state.timeline(sandbox_id(1)).into_iter().map(|entry| entry.kind).collect()
}

fn restart(at_ms: u64, service: &str) -> Incident {
    Incident { at_ms, kind: IncidentKind::ServiceRestart { service: service.into(), exit_code: Some(1) } }
}

fn report(world: &World, incidents: &[Incident]) -> Option<RegionCommand> {
    world.state.incident_report(sandbox_id(1), at(1, 1), incidents.to_vec(), 2 * NOW_MS)
}

#[test]
fn nothing_is_stored_until_every_replica_can_store_it() {
    let world = World::with_nodes(1).stopped(1, 1).deleting(2, 1);

    assert_eq!(world.state.timelines, Timelines::default());
    assert_eq!(report(&world, &[restart(NOW_MS + 9, "web")]), None);
}

#[test]
fn a_timeline_outlasts_its_sandbox() {
    let mut world = enabled().stopped(1, 1);
    world.accept(world.set_desired(1, Desired::Deleted));

    let stopped = Stopped { reason: Some(TerminationReason::Stopped), detail: None };
    assert_eq!(kinds(&world), [Created, Started(N1), stopped, Deleted(TerminationReason::Deleted)]);
    assert!(world.state.timelines.live.is_empty());
}

#[test]
fn the_oldest_deleted_timeline_is_evicted() {
    let mut world = enabled().running(1, 1);
    world.state.timelines.deleted.resize(DELETED_MAX, (sandbox_id(2), Vec::new()));

    world.accept(world.set_desired(1, Desired::Deleted));

    assert_eq!((world.state.timelines.deleted.len(), kinds(&world).len()), (DELETED_MAX, 3));
}

#[test]
fn a_node_that_returns_does_not_count_as_a_start() {
    let mut world = enabled().running(1, 1).health(1, NodeHealth::Down).health(1, NodeHealth::Ready);
    world.accept(world.report(1, Phase::Running));

    assert_eq!(kinds(&world), [Created, Started(N1), NodeLost(N1), NodeReturned(N1)]);
}

#[test]
fn a_failover_loses_an_interval_only_if_the_sandbox_was_running() {
    for (mut world, lost_ms) in
        [(enabled().running(1, 1), Some((NOW_MS, NOW_MS + 3))), (enabled().stopped(1, 1), None)]
    {
        let (image, holders) = ("image".into(), [N1, N2].into());
        let saved =
            SavedDisk { image, bytes: 1, taken_at_ms: NOW_MS, holders, mark: Some(1), in_bucket: None };
        world.state.update_record(sandbox_id(1), |record| record.storage.last_restore_point = Some(saved));
        let mut world = world.health(1, NodeHealth::Down);

        world.accept(place(1, at(2, 2)));

        assert_eq!(kinds(&world).pop(), Some(FailedOver { from: N1, to: Some(N2), lost_ms }));
    }
}

#[test]
fn repeated_failed_saves_share_an_entry() {
    let mut world = enabled().running(1, 1);
    for at_ms in [NOW_MS + 10, NOW_MS + 20, NOW_MS + 20] {
        let failure = RestorePointFailure { reason: "full".into(), at_ms };
        world
            .state
            .update_record(sandbox_id(1), |record| record.storage.restore_point_failure = Some(failure));
    }

    let expected = TimelineEntry { at_ms: NOW_MS + 20, count: 2, kind: SaveFailed { detail: "full".into() } };
    assert_eq!(world.state.timeline(sandbox_id(1))[2..], [expected]);
}

#[test]
fn incidents_are_validated_and_counted_once() {
    let mut world = enabled().running(1, 1);
    let ignored = [restart(NOW_MS - 1, "parent"), restart(3 * NOW_MS, "future"), restart(NOW_MS + 9, "a b")];
    assert_eq!(report(&world, &ignored), None);

    let incidents = [restart(NOW_MS + 10, "web"), restart(NOW_MS + 11, "db"), restart(NOW_MS + 12, "web")];
    let command = report(&world, &incidents).unwrap();
    world.accept(command.clone());
    world.accept(command);

    let counts: Vec<u32> = world.state.timeline(sandbox_id(1)).iter().map(|entry| entry.count).collect();
    assert_eq!(counts, [1, 1, 1, 2]);
    assert_eq!(report(&world, &incidents), None);
}

#[test]
fn incidents_and_lifecycle_events_do_not_evict_each_other() {
    let mut timeline = Timeline::default();
    for at_ms in 0..100 {
        timeline.add(at_ms, Started(N1));
    }
    for at_ms in 100..200 {
        timeline.add(at_ms, SaveFailed { detail: at_ms.to_string() });
    }

    assert_eq!(timeline.entries.len(), 2 * ENTRIES_MAX);
    assert_eq!(timeline.entries[0].at_ms, 100 - ENTRIES_MAX as u64);
}
