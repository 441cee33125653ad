//! Tests for per-sandbox usage records.

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Resources};

use super::warm::{claim, claim_request, create_warm};
use super::world::*;
use crate::state::region::usage::itemized::{DELETED_RETENTION_DAYS, PERIODS_MAX};
use crate::state::region::*;

const HOUR: u64 = 3_600_000;

/// Returns the time `hours` after [`World`] creates its sandboxes.
fn after(hours: u64) -> u64 {
    NOW_MS + hours * HOUR
}

/// Enables per-sandbox metering at the given hour.
fn itemized(mut world: World, hours: u64) -> World {
    for later in 0..2 {
        let itemized_since_ms = Some(after(hours + later));
        let ordinal = region(0);
        world.accept(RegionCommand::BootstrapRegion {
            ordinal,
            metered_since_ms: None,
            itemized_since_ms,
            enables_timelines: false,
        });
    }
    world
}

fn set_desired(n: u8, desired: Desired, hours: u64) -> RegionCommand {
    RegionCommand::SetDesired { sandbox_id: sandbox_id(n), desired, now_ms: after(hours), reason: None }
}

/// Returns each span's start and end in hours, and its usage in resource-hours.
fn spans(world: &World, n: u8, hours: u64) -> Vec<(u64, u64, [u64; 3])> {
    let Some(item) = world.state.item(sandbox_id(n), after(hours)) else { return Vec::new() };
    let spans =
        item.spans(0, u64::MAX).map(|Span { from_ms, until_ms, used: ResourceTime(cpu, memory, disk) }| {
            let hour = |at_ms: u64| (at_ms - NOW_MS + HOUR / 2) / HOUR;
            (hour(from_ms), hour(until_ms), [cpu, memory, disk].map(|sum| (sum + HOUR / 2) / HOUR))
        });
    spans.collect()
}

#[test]
fn usage_is_retained_after_deletion() {
    let mut world = itemized(World::with_nodes(1), 0).running(1, 1);
    // One CPU, 1 GiB of memory and 3 GiB of disk.
    assert_eq!(spans(&world, 1, 10), [(0, 10, [10, 10, 30])]);

    world.accept(set_desired(1, Desired::Stopped, 10));
    world.accept(set_desired(1, Desired::Deleted, 14));
    assert!(!world.state.is_gone(sandbox_id(1)));
    let report = report_deleted(1, at(1, 1));
    world.accept(report);

    assert!(world.state.is_gone(sandbox_id(1)) && !world.state.is_gone(sandbox_id(2)));
    let all = [(0, 10, [10, 10, 30]), (10, 14, [0, 0, 12])];
    assert_eq!(spans(&world, 1, 99), all);
    let items: Vec<SandboxId> = world.state.items(organization(1), after(99)).map(|(id, _)| id).collect();
    assert_eq!(items, [sandbox_id(1)]);
    assert_eq!(world.state.items(organization(2), after(99)).count(), 0);
    world.accept(RegionCommand::ExpireTokens { now_ms: after(14 + 24 * DELETED_RETENTION_DAYS) });
    assert_eq!(spans(&world, 1, 99), all);
    world.accept(RegionCommand::ExpireTokens { now_ms: after(14 + 24 * (DELETED_RETENTION_DAYS + 1)) });
    assert_eq!(world.state.items(organization(1), after(99)).count(), 0);
    assert!(!world.state.is_gone(sandbox_id(1)));
}

#[test]
fn partial_range_is_prorated() {
    let world = itemized(World::with_nodes(1), 0).running(1, 1);
    let item = world.state.item(sandbox_id(1), after(10)).unwrap();

    let between =
        |from, until| item.spans(after(from), after(until)).map(|span| span.used).collect::<Vec<_>>();

    assert_eq!(between(4, 6), [ResourceTime(2 * HOUR, 2 * HOUR, 6 * HOUR)]);
    assert_eq!(between(9, 20), [ResourceTime(HOUR, HOUR, 3 * HOUR)]);
    assert_eq!(between(10, 20), []);
    assert_eq!(between(6, 4), []);
}

#[test]
fn usage_before_metering_is_not_recorded() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(set_desired(1, Desired::Stopped, 1));
    assert_eq!(spans(&world, 1, 3), []);

    let world = itemized(world, 4);

    assert_eq!(spans(&world, 1, 5), [(4, 5, [0, 0, 3])]);
}

#[test]
fn merging_periods_preserves_total() {
    let mut world = itemized(World::with_nodes(1), 0).running(1, 1);
    for hour in 1..=50 {
        let desired = if hour % 2 == 1 { Desired::Stopped } else { Desired::Running };
        world.accept(set_desired(1, desired, hour));
        let phase = if hour % 2 == 1 { Phase::Stopped } else { Phase::Running };
        world.accept(world.report(1, phase));
    }

    let spans = spans(&world, 1, 51);

    assert_eq!(spans.len(), PERIODS_MAX);
    assert_eq!(spans.iter().map(|(_, _, [cpu, _, _])| cpu).sum::<u64>(), 26);
    assert_eq!(spans.iter().map(|(_, _, [_, _, disk])| disk).sum::<u64>(), 3 * 51);
    assert!(
        spans.iter().all(|(from, until, _)| until - from < 10),
        "periods should have similar lengths: {spans:?}"
    );
}

#[test]
fn warm_member_is_itemized_from_claim() {
    let mut world = itemized(World::with_nodes(1), 0);
    world.accept(create_warm(1, 1));
    world.accept(world.report(1, Phase::Running));
    assert_eq!(spans(&world, 1, 5), []);

    let mut claim = claim(1, 1, claim_request(1, "mine"));
    if let RegionCommand::ClaimWarm { now_ms, .. } = &mut claim {
        *now_ms = after(5);
    }
    world.accept(claim);

    assert_eq!(spans(&world, 1, 7), [(5, 7, [2, 2, 6])]);
}

#[test]
fn resize_starts_new_period() {
    let mut world = itemized(World::with_nodes(1), 0).running(1, 1);

    let resources = Resources { cpu: 3, ..SMALL };
    world.accept(RegionCommand::ResizeSandbox { sandbox_id: sandbox_id(1), resources, now_ms: after(2) });

    assert_eq!(spans(&world, 1, 4), [(0, 2, [2, 2, 6]), (2, 4, [6, 2, 6])]);
}

#[test]
fn no_usage_between_backup_and_restore() {
    let mut world = itemized(World::with_nodes(1), 0).running(1, 1);
    let metered_since_ms = Some(after(0));
    world.accept(RegionCommand::BootstrapRegion {
        ordinal: region(0),
        metered_since_ms,
        itemized_since_ms: None,
        enables_timelines: false,
    });
    world.accept(RegionCommand::ReportCapture {
        sandbox_id: sandbox_id(1),
        placement: at(1, 1),
        kind: CaptureKind::RestorePoint,
        outcome: CaptureOutcome::Taken(checkpoint(1)),
        refused: Default::default(),
        now_ms: after(0),
        memory: None,
    });

    let images = [checkpoint(1).image].into();
    world.state = world.state.clone().restored_on(NodeId(9), &images, after(3), after(20));
    world.state.check_invariants();

    assert_eq!(spans(&world, 1, 21), [(0, 3, [3, 3, 9]), (20, 21, [1, 1, 3])]);
    let days = world.state.usage_by_day(organization(1), after(21)).into_values();
    assert_eq!(days.map(|ResourceTime(cpu, _, _)| cpu).sum::<u64>(), 4 * HOUR);
}
