//! Tests for jobs that are much larger than the region.

use std::collections::VecDeque;

use super::*;
use crate::queue::start_throttle::{SLOW_START_MS, STARTS_MAX};
use crate::state::region::RegionOutcome;

const NODES: u32 = 5;
const SLOTS: u32 = 500;
/// The slots that remain beside the headroom.
const JOB_SLOTS: u64 = 490;

/// Applies commands directly, because [`World`] checks all records after each command.
struct Region {
    state: RegionState,
    submitted: u32,
    /// Oldest first.
    running: VecDeque<SandboxId>,
}

impl Region {
    fn new() -> Region {
        let mut region = Region { state: World::with_nodes(0).state, submitted: 0, running: VecDeque::new() };
        for node in 1..=NODES {
            region.apply(RegionCommand::OfferNode {
                node_id: NodeId(node.into()),
                total: Resources { cpu: SLOTS / NODES, memory_gib: 10_000, disk_gib: 10_000 },
                sandboxes_max: SLOTS,
                now_ms: NOW_MS,
                fence: None,
                isolation: None,
                min_isolation: None,
                vm: None,
                architecture: None,
            });
        }
        region
    }

    fn apply(&mut self, command: RegionCommand) {
        assert_eq!(self.state.apply(command), RegionOutcome::Applied);
    }

    fn submit(&mut self, tenant: u128, count: u32, cpu: u32) {
        let template = NewSandbox { organization_id: organization(tenant), ..with_cpus("", cpu) };
        for _ in 0..count {
            self.submitted += 1;
            let mut random = [0; 14];
            random[10..].copy_from_slice(&self.submitted.to_be_bytes());
            self.apply(RegionCommand::QueueSandbox {
                sandbox_id: SandboxId::new(self.state.ordinal.unwrap(), random),
                snapshot_id: None,
                minutes: 60,
                waiting_max: Some(QUEUE_DEPTH_MAX),
                sandbox: Box::new(NewSandbox { name: format!("s{}", self.submitted), ..template.clone() }),
                now_ms: NOW_MS,
            });
        }
    }

    fn schedule(&mut self) {
        loop {
            let admissions = schedule_queued(&self.state, &healthy_loads(&self.state), &after_long_wait());
            if admissions.is_empty() {
                return;
            }
            self.admit(&admissions);
        }
    }

    fn admit(&mut self, admissions: &[Admission]) {
        for &Admission { sandbox_id, placement, .. } in admissions {
            self.apply(RegionCommand::PlaceSandbox { sandbox_id, placement, now_ms: NOW_MS });
            self.running.push_back(sandbox_id);
        }
    }

    /// Deletes up to `count` of the oldest sandboxes, and returns them.
    fn finish(&mut self, count: usize) -> Vec<SandboxId> {
        let finished: Vec<_> = self.running.drain(..count.min(self.running.len())).collect();
        for &sandbox_id in &finished {
            self.apply(RegionCommand::SetDesired {
                sandbox_id,
                desired: Desired::Deleted,
                now_ms: NOW_MS,
                reason: None,
            });
        }
        finished
    }

    fn cpus(&self, tenant: u128) -> u64 {
        self.state.active_usage(organization(tenant)).cpu
    }
}

fn check_job_completes_in_order(size: u32) {
    let mut region = Region::new();
    region.submit(1, size, 1);
    assert_eq!(region.state.queued_demand().cpu, u64::from(size));

    let mut finished = Vec::new();
    while finished.len() < size as usize {
        region.schedule();
        assert!(region.cpus(1) >= JOB_SLOTS.min(u64::from(size) - finished.len() as u64), "capacity is idle");
        finished.extend(region.finish(250));
    }

    assert!(finished.is_sorted());
    assert_eq!(region.state.queued_demand(), NodeUsage::default());
}

#[test]
fn job_completes_in_order() {
    check_job_completes_in_order(3 * SLOTS);
}

mod scale {
    #[test]
    #[ignore = "deploy/test.sh scale"]
    fn job_of_32_000_completes_in_order() {
        super::check_job_completes_in_order(32_000);
    }
}

#[test]
fn later_job_gets_an_equal_share_of_the_dominant_resource() {
    let mut region = Region::new();
    region.submit(1, 1_200, 1);
    region.schedule();
    region.submit(2, 400, 2);

    for _ in 0..10 {
        region.finish(50);
        region.schedule();
    }

    let cpus = [region.cpus(1), region.cpus(2)];
    assert!(cpus.iter().all(|cpus| cpus.abs_diff(JOB_SLOTS / 2) <= 2), "{cpus:?}");
}

#[test]
fn backlog_does_not_delay_other_organizations() {
    let mut region = Region::new();
    region.submit(1, 700, 1);
    region.schedule();
    assert_eq!(region.cpus(1), JOB_SLOTS);

    region.submit(2, 5, 1);
    region.schedule();
    assert_eq!(region.cpus(2), 5);

    region.finish(20);
    let loads = healthy_loads(&region.state);
    let yields = |tenant| must_yield(&region.state, &loads, Exclusions::default(), organization(tenant));
    assert_eq!([1, 2].map(yields), [true, false]);
}

#[test]
fn small_sandboxes_do_not_starve_a_large_one() {
    const LARGE_CPUS: u32 = 40;
    for tenant in [1, 2] {
        let mut region = Region::new();
        region.submit(1, SLOTS, 1);
        region.schedule();
        region.submit(tenant, 1, LARGE_CPUS);
        let (large, _) = region.state.queue().next().unwrap();
        region.submit(1, SLOTS, 1);

        // No round frees enough capacity by itself.
        for _ in 0..15 {
            region.finish(20);
            region.schedule();
            let used = region.cpus(1) + region.cpus(2);
            assert!(used >= JOB_SLOTS - u64::from(LARGE_CPUS), "only {used} CPUs are in use");
        }

        assert!(region.running.contains(&large), "the sandbox of organization {tenant} has starved");
    }
}

#[test]
fn backlog_starts_a_few_sandboxes_per_node_at_a_time() {
    let (mut region, mut throttle) = (Region::new(), StartThrottle::default());
    let mut loads = healthy_loads(&region.state);
    loads.get_mut(&NodeId(1)).unwrap().cpu_busy_permille = 1_000;
    loads.get_mut(&NodeId(2)).unwrap().is_failing = true;
    let slots = 1 + 3 * STARTS_MAX as usize;
    let mut plan = |region: &mut Region, now_ms: u64| {
        let start_slots = throttle.free_slots(&region.state, &loads, now_ms);
        let starting = throttle.organizations(&region.state);
        let admissions = schedule_queued(
            &region.state,
            &loads,
            &Exclusions { start_slots, starting, ..after_long_wait() },
        );
        throttle.record(&region.state, &admissions, now_ms);
        region.admit(&admissions);
        admissions.len()
    };
    region.submit(1, 300, 1);

    assert_eq!(plan(&mut region, NOW_MS), slots);
    assert_eq!(plan(&mut region, NOW_MS), 0);
    region.submit(2, 40, 1);
    assert_eq!(plan(&mut region, NOW_MS), 40, "a short queue is not throttled");
    assert!(!must_yield(&region.state, &loads, Exclusions::default(), organization(2)));
    region.finish(2);
    assert_eq!(plan(&mut region, NOW_MS), 2);
    assert_eq!(plan(&mut region, NOW_MS + SLOW_START_MS), slots);

    region.submit(3, 110, 1);
    assert_eq!(plan(&mut region, NOW_MS + SLOW_START_MS), 1, "every backlog may start one sandbox");
    assert_eq!(plan(&mut region, NOW_MS + SLOW_START_MS), 0);
    region.submit(4, 1, SLOTS / NODES);
    assert_eq!(plan(&mut region, NOW_MS + SLOW_START_MS), 1, "only the degraded node fits this sandbox");
}

#[test]
fn job_that_fits_may_use_the_headroom() {
    let mut region = Region::new();
    region.submit(1, SLOTS, 1);
    region.schedule();

    assert_eq!(region.cpus(1), u64::from(SLOTS));
}

#[test]
fn unschedulable_sandboxes_do_not_block_their_organization() {
    let mut region = Region::new();
    // There are more sizes than searches in a plan, and more sandboxes than classes in a plan.
    for excess in 1..=2 * UNSCHEDULABLE_MAX as u32 {
        region.submit(1, (CLASSES_MAX / UNSCHEDULABLE_MAX) as u32, SLOTS / NODES + excess);
    }
    region.submit(1, 3, 1);
    region.schedule();

    assert_eq!(region.cpus(1), 3);
    assert_eq!(region.state.class_heads(organization(1)).count(), 2 * UNSCHEDULABLE_MAX);
}
