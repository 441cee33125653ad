//! Tests for sandboxes that wait for capacity.

use atoll_api::ids::SnapshotId;
use atoll_api::sandbox::{Desired, Phase, Resources};

use super::world::*;
use crate::state::region::scheduling::queue::TIMED_OUT_RETENTION_MS;
use crate::state::region::*;

pub(crate) const MINUTE_MS: u64 = 60_000;

pub(crate) fn queue(n: u8, sandbox: NewSandbox, minutes: u32) -> RegionCommand {
    RegionCommand::QueueSandbox {
        sandbox_id: sandbox_id(n),
        snapshot_id: None,
        minutes,
        waiting_max: None,
        sandbox: Box::new(sandbox),
        now_ms: NOW_MS,
    }
}

fn time_out(n: u8, now_ms: u64) -> RegionCommand {
    RegionCommand::TimeOutSandbox { sandbox_id: sandbox_id(n), now_ms }
}

fn waiting(world: &World) -> Vec<SandboxId> {
    world.state.queue().map(|(sandbox_id, _)| sandbox_id).collect()
}

#[test]
fn queued_sandbox_has_no_node_until_placed() {
    let mut world = World::with_nodes(1);
    world.accept(queue(1, new_sandbox("s1", 1), 5));
    world.accept(queue(1, new_sandbox("s1", 1), 5));

    assert_eq!(waiting(&world), [sandbox_id(1)]);
    assert_eq!(world.state.assignments(NodeId(1)).count(), 0);
    assert_eq!(world.state.usage(NodeId(1)), NodeUsage::default());
    assert_eq!(world.record(1).stage().beginning, StartKind::Create);
    // A queued sandbox has no owner, so reports are rejected.
    let current = world.record(1).placement.generation;
    world.reject(world.report(1, Phase::Running), RegionRejection::StaleGeneration { current });

    world.accept(place(1, at(1, 1)));

    assert_eq!(waiting(&world), []);
    assert_eq!(world.record(1).stage().beginning, StartKind::Create);
    world.accept(world.report(1, Phase::Running));
    assert_eq!(world.state.usage(NodeId(1)).sandboxes, 1);
}

#[test]
fn placing_queued_sandbox_requires_capacity() {
    let mut world = World::with_nodes(1).running(1, 1);
    let mut large = new_sandbox("large", 1);
    large.spec.resources = Resources { cpu: NODE_CAPACITY.cpu, ..SMALL };
    world.accept(queue(2, large, 5));

    world.reject(place(2, at(1, 1)), RegionRejection::InsufficientCapacity);
    world.accept(world.set_desired(1, Desired::Deleted));
    world.accept(place(2, at(1, 1)));
}

#[test]
fn queued_sandbox_can_be_deleted_but_not_stopped() {
    let mut world = World::with_nodes(1);
    world.accept(queue(1, new_sandbox("s1", 1), 5));

    world.reject(world.set_desired(1, Desired::Stopped), RegionRejection::StillWaiting);
    world.accept(world.set_desired(1, Desired::Running));
    world.accept(world.set_desired(1, Desired::Deleted));

    assert!(world.state.sandboxes.is_empty(), "no owner is left to remove it");
    world.accept(queue(2, new_sandbox("s1", 1), 5));
}

#[test]
fn queued_sandbox_uses_quota_but_is_not_metered() {
    let mut world = World::with_nodes(1);
    world.accept(RegionCommand::BootstrapRegion {
        ordinal: region(0),
        metered_since_ms: Some(NOW_MS),
        itemized_since_ms: None,
        enables_timelines: false,
    });
    let change = QuotaChange { total_cpu: Some(1), ..QuotaChange::default() };
    world.accept(RegionCommand::ChangeQuota { organization_id: organization(1), change, pinned: true });
    world.accept(queue(1, new_sandbox("s1", 1), 5));

    let over = RegionRejection::OverQuota { quota: "totalCpuQuota".into(), limit: 1, used: 1, more: 1 };
    world.reject(queue(2, new_sandbox("s2", 1), 5), over.clone());
    world.reject(create(2, new_sandbox("s2", 1)), over);
    assert!(world.state.usage_by_day(organization(1), NOW_MS + MINUTE_MS).is_empty());

    world.accept(place(1, at(1, 1)));
    assert_eq!(world.state.quota_usage(organization(1)).cpu, 1, "the sandbox is counted once");
    let days = world.state.usage_by_day(organization(1), NOW_MS + MINUTE_MS);
    assert!(days.values().map(|ResourceTime(cpu, _, _)| *cpu).sum::<u64>() > 0);
}

#[test]
fn queue_limit_is_per_organization() {
    let mut world = World::with_nodes(1);
    for n in 0..WAITING_MAX as u8 {
        world.accept(queue(n, new_sandbox(&format!("s{n}"), 1), 5));
    }

    let last = WAITING_MAX as u8;
    let too_many = RegionRejection::TooManyWaiting(WAITING_MAX as u64);
    world.reject(queue(last, new_sandbox("last", 1), 5), too_many);
    // Other organizations are unaffected, and duplicates still succeed.
    let other = NewSandbox { organization_id: organization(2), ..new_sandbox("other", 1) };
    world.accept(queue(last + 1, other, 5));
    world.accept(queue(0, new_sandbox("s0", 1), 5));
    world.accept(place(0, at(1, 1)));
    world.accept(queue(last, new_sandbox("last", 1), 5));
}

#[test]
fn timed_out_record_is_kept_for_a_day() {
    let mut world = World::with_nodes(1);
    world.accept(queue(1, new_sandbox("s1", 1), 5));
    world.accept(queue(2, new_sandbox("s2", 1), 4));
    world.accept(queue(3, new_sandbox("s3", 1), 5));
    world.accept(place(3, at(1, 1)));
    let end_ms = NOW_MS + 5 * MINUTE_MS;
    let overdue = |world: &World, now_ms| world.state.past_queue_deadline(now_ms).collect::<Vec<_>>();

    assert_eq!(overdue(&world, NOW_MS + 4 * MINUTE_MS - 1), []);
    assert_eq!(overdue(&world, end_ms), [sandbox_id(2), sandbox_id(1)]);
    world.reject(time_out(3, end_ms), RegionRejection::StaleReport);
    world.accept(time_out(1, end_ms));

    assert!(!world.state.sandboxes.contains_key(&sandbox_id(1)));
    assert!(world.state.by_name(organization(1), "s1").is_none());
    let last = world.state.timed_out(organization(1), sandbox_id(1)).unwrap();
    assert_eq!(last.waiting.unwrap().timed_out_at_ms, Some(end_ms));
    assert_eq!((last.desired, &last.phase), (Desired::Deleted, &Phase::Stopped));
    assert!(world.state.timed_out(organization(2), sandbox_id(1)).is_none());

    world.accept(RegionCommand::ExpireTokens { now_ms: end_ms + TIMED_OUT_RETENTION_MS - 1 });
    assert!(world.state.timed_out(organization(1), sandbox_id(1)).is_some());
    world.accept(RegionCommand::ExpireTokens { now_ms: end_ms + TIMED_OUT_RETENTION_MS });
    assert!(world.state.timed_out.is_empty());
}

#[test]
fn oldest_timed_out_record_is_evicted() {
    let mut world = World::with_nodes(1);
    for n in 0..=TIMED_OUT_MAX as u8 {
        world.accept(queue(n, new_sandbox("s", 1), 1));
        world.accept(time_out(n, NOW_MS + u64::from(n)));
    }

    let is_retained = |n| world.state.timed_out(organization(1), sandbox_id(n)).is_some();
    assert!(!is_retained(0) && is_retained(1) && is_retained(TIMED_OUT_MAX as u8));
}

#[test]
fn queued_sandbox_still_waits_for_build() {
    let mut world = World::with_nodes(1);
    let build = SnapshotId(uuid::Uuid::from_u128(3));
    let RegionCommand::QueueSandbox { sandbox_id: id, minutes, sandbox, now_ms, .. } =
        queue(1, new_sandbox("s1", 1), 5)
    else {
        unreachable!("queue returns this")
    };
    world.accept(RegionCommand::QueueSandbox {
        sandbox_id: id,
        snapshot_id: Some(build),
        minutes,
        waiting_max: None,
        sandbox,
        now_ms,
    });
    assert_eq!(world.state.unbuilt(NodeId(1)).count(), 0);

    world.accept(place(1, at(1, 1)));

    assert!(world.record(1).is_disk_awaited());
    assert_eq!(world.state.unbuilt(NodeId(1)).count(), 1);
}
