//! Tests for quotas and usage metering.

use atoll_api::sandbox::{Desired, Phase, Resources};

use super::world::*;
use crate::state::region::*;

fn limit(total: Resources, each: Resources) -> RegionCommand {
    let change = QuotaChange {
        total_cpu: Some(total.cpu),
        total_memory_gib: Some(total.memory_gib),
        total_disk_gib: Some(total.disk_gib),
        cpu_per_sandbox: Some(each.cpu),
        memory_gib_per_sandbox: Some(each.memory_gib),
        disk_gib_per_sandbox: Some(each.disk_gib),
    };
    RegionCommand::ChangeQuota { organization_id: organization(1), change, pinned: false }
}

fn over(quota: &str, limit: u32, used: u64, more: u64) -> RegionRejection {
    RegionRejection::OverQuota { quota: quota.into(), limit, used, more }
}

const NONE: Resources = Resources { cpu: 0, memory_gib: 0, disk_gib: 0 };

#[test]
fn quota_is_enforced_per_organization() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(limit(Resources { cpu: 2, ..NONE }, NONE));
    world.accept(create(2, new_sandbox("s2", 1)));

    world.reject(create(3, new_sandbox("s3", 1)), over("totalCpuQuota", 2, 2, 1));
    let other = NewSandbox { organization_id: organization(2), ..new_sandbox("s3", 1) };
    world.accept(create(4, other));

    // Deleted sandboxes free their quota, and zero means unlimited.
    world.accept(world.set_desired(2, Desired::Deleted));
    world.accept(create(3, new_sandbox("s3", 1)));
    world.accept(limit(NONE, NONE));
    world.accept(create(5, new_sandbox("s5", 1)));
    assert!(world.state.quotas.is_empty());
}

#[test]
fn default_quota_applies_unless_overridden() {
    let mut world = World::with_nodes(1);
    let change = QuotaChange { total_cpu: Some(1), ..QuotaChange::default() };
    let default = DefaultQuota::default().changed(change);
    world.accept(RegionCommand::SetDefaultQuota(default));
    // A delayed command from a previous leader is ignored.
    world.accept(RegionCommand::SetDefaultQuota(DefaultQuota::default()));
    world.accept(create(1, new_sandbox("s1", 1)));

    world.reject(create(2, new_sandbox("s2", 1)), over("totalCpuQuota", 1, 1, 1));
    world.accept(limit(NONE, Resources { memory_gib: 8, ..NONE }));
    world.accept(create(2, new_sandbox("s2", 1)));

    // An override is unaffected by changes to the default.
    let stricter = QuotaChange { total_memory_gib: Some(1), ..QuotaChange::default() };
    world.accept(RegionCommand::SetDefaultQuota(default.changed(stricter)));
    world.accept(create(3, new_sandbox("s3", 1)));
    assert_eq!(world.state.quota(organization(2)).total, Resources { cpu: 1, memory_gib: 1, disk_gib: 0 });
}

#[test]
fn pinned_quota_is_kept_even_if_equal_to_default() {
    let mut world = World::with_nodes(1);
    let set_override =
        |n, change| RegionCommand::ChangeQuota { organization_id: organization(n), change, pinned: true };
    let no_limit = QuotaChange { total_cpu: Some(0), ..QuotaChange::default() };
    world.accept(set_override(1, no_limit));
    // An empty change creates no override.
    world.accept(set_override(2, QuotaChange::default()));

    let change = QuotaChange { total_cpu: Some(1), ..QuotaChange::default() };
    world.accept(RegionCommand::SetDefaultQuota(DefaultQuota::default().changed(change)));

    assert_eq!([1, 2].map(|n| world.state.quota(organization(n)).total.cpu), [0, 1]);
}

#[test]
fn starting_stopped_sandbox_requires_quota() {
    let mut world = World::with_nodes(1).stopped(1, 1);
    world.accept(limit(Resources { cpu: 1, memory_gib: 0, disk_gib: 6 }, NONE));
    world.accept(create(2, new_sandbox("s2", 1)));

    world.reject(world.set_desired(1, Desired::Running), over("totalCpuQuota", 1, 1, 1));
    world.accept(world.set_desired(2, Desired::Deleted));
    world.accept(world.set_desired(1, Desired::Running));
    assert_eq!(world.state.quota_usage(organization(1)).cpu, 1);
}

#[test]
fn per_sandbox_limit_applies_to_create_and_resize() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(limit(NONE, Resources { cpu: 1, memory_gib: 2, disk_gib: 3 }));
    let resize = |memory_gib| RegionCommand::ResizeSandbox {
        sandbox_id: sandbox_id(1),
        resources: Resources { memory_gib, ..SMALL },
        now_ms: NOW_MS,
    };
    let too_large =
        |quota: &str, limit, wanted| RegionRejection::TooLarge { quota: quota.into(), limit, wanted };

    world.accept(resize(2));
    let mut large = new_sandbox("s2", 1);
    large.spec.resources.cpu = 2;
    world.reject(create(2, large), too_large("maxCpuPerSandbox", 1, 2));

    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(limit(NONE, Resources { cpu: 1, memory_gib: 2, disk_gib: 3 }));
    world.reject(resize(3), too_large("maxMemoryPerSandbox", 2, 3));
}

#[test]
fn warm_members_use_only_spare_quota() {
    let warm = |n: u8| RegionCommand::CreateWarm {
        sandbox_id: sandbox_id(n),
        pool_id: atoll_api::ids::WarmPoolId(uuid::Uuid::from_u128(1)),
        sandbox: Box::new(new_sandbox(&format!("s{n}"), 1)),
        now_ms: NOW_MS,
    };
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(limit(Resources { cpu: 2, ..NONE }, NONE));
    world.accept(warm(2));
    world.reject(warm(3), over("totalCpuQuota", 2, 2, 1));

    world.accept(create(4, new_sandbox("s4", 1)));
    world.reject(create(5, new_sandbox("s5", 1)), over("totalCpuQuota", 2, 2, 1));
    assert_eq!(world.state.quota_usage(organization(1)).cpu, 2);
}

#[test]
fn usage_is_metered_per_day() {
    const HOUR: u64 = 3_600_000;
    let at = |hours: u64| 10 * 24 * HOUR + hours * HOUR;
    let set_desired = |n: u8, desired, now_ms| RegionCommand::SetDesired {
        sandbox_id: sandbox_id(n),
        desired,
        now_ms,
        reason: None,
    };
    let used = |world: &World, hours| -> Vec<(u64, [u64; 3])> {
        let days = world.state.usage_by_day(organization(1), at(hours)).into_iter();
        days.map(|(day, ResourceTime(cpu, memory, disk))| (day, [cpu, memory, disk].map(|sum| sum / HOUR)))
            .collect()
    };
    let mut world = World::with_nodes(1).running(1, 1);
    assert_eq!(used(&world, 20), []);

    // One CPU, 1 GiB of memory and 3 GiB of disk.
    for hour in [20, 21] {
        let ordinal = region(0);
        world.accept(RegionCommand::BootstrapRegion {
            ordinal,
            metered_since_ms: Some(at(hour)),
            itemized_since_ms: None,
            enables_timelines: false,
        });
    }
    assert_eq!(used(&world, 22), [(10, [2, 2, 6])]);
    world.accept(set_desired(1, Desired::Stopped, at(26)));
    let report = world.report(1, Phase::Stopped);
    world.accept(report);
    world.accept(set_desired(1, Desired::Deleted, at(30)));

    // After midnight, the sandbox runs for two hours and then uses only disk for four.
    assert_eq!(used(&world, 99), [(10, [4, 4, 12]), (11, [2, 2, 18])]);
    // A lagging clock does not change usage that is already accrued.
    let mut late = create(2, new_sandbox("s2", 1));
    if let RegionCommand::CreateSandbox { now_ms, .. } = &mut late {
        *now_ms = at(29);
    }
    world.accept(late);
    assert_eq!(used(&world, 31), [(10, [4, 4, 12]), (11, [3, 3, 21])]);
}

#[test]
fn an_organization_at_its_footprint_limit_can_only_shrink() {
    let limit = crate::state::region::Footprint { records: 2, bytes: 10_000 };
    let exceeds = |world: &World, command| world.state.exceeds_footprint(&command, limit);
    let label = |n, bytes| RegionCommand::SetLabels {
        sandbox_id: sandbox_id(n),
        labels: [("key".to_owned(), "x".repeat(bytes))].into(),
        now_ms: NOW_MS,
    };
    let mut world = World::with_nodes(1).stopped(1, 1).stopped(2, 1);
    world.accept(label(1, 20_000));

    assert!(exceeds(&world, label(2, 1)) && !exceeds(&world, label(1, 19_000)));
    world.accept(label(1, 1));
    assert!(!exceeds(&world, label(2, 5_000)));

    let third = || new_sandbox("third", 1);
    assert!(exceeds(&world, create(3, third())));
    assert!(!exceeds(&world, create(3, NewSandbox { organization_id: organization(2), ..third() })));
    world.accept(world.set_desired(1, Desired::Deleted));
    world.accept(report_deleted(1, at(1, 1)));
    assert!(!exceeds(&world, create(3, third())));
}
