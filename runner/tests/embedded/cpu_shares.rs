//! Tests how sandboxes share a CPU that they compete for.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::OrganizationId;
use atoll_api::runner::RunnerSpec;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use atoll_wait::TIMEOUT;
use rustix::thread::{CpuSet, sched_getaffinity};

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::world::{Harness, spec};

pub const TESTS: &[TestCase] = &[("organizations_get_equal_cpu_shares", equal_shares)];

/// Sandbox 1 belongs to one organization, and the others to a second.
const SANDBOXES: u8 = 8;
/// A share is measured over this many clock ticks of CPU time.
const SAMPLE_TICKS: u64 = 80;

fn equal_shares(host: &Host) {
    host.tokio.block_on(async {
        let config = EmbeddedConfig { pin_cpus: false, ..host.config.clone() };
        let mut harness = host.harness(Arc::new(EmbeddedRuntime::open(config).unwrap())).await;
        for number in 1..=SANDBOXES {
            let organization_id = Some(OrganizationId(format!("{:032}", number.min(2)).parse().unwrap()));
            harness.place(number, RunnerSpec { organization_id, ..spec(IMAGE) });
            harness.until_running(number).await;
        }
        let allowed = sched_getaffinity(None).unwrap();
        let cpu = (0..CpuSet::MAX_CPU).find(|cpu| allowed.is_set(*cpu)).unwrap();
        let busy = format!("taskset -c {cpu} sh -c 'echo $$ > /pid; while :; do :; done' >/dev/null 2>&1 &");
        for number in 1..=SANDBOXES {
            run(&harness.runner, number, &format!("{busy} until [ -s /pid ]; do sleep 0.01; done")).await;
        }

        // With equal weights for all sandboxes, the first would get an eighth.
        until_the_first_gets_half(&harness).await;
        // Idle sandboxes do not reduce their organization's share.
        for number in 3..=SANDBOXES {
            run(&harness.runner, number, "kill -STOP $(cat /pid)").await;
        }
        until_the_first_gets_half(&harness).await;
        harness.runner.destroy_all().await.unwrap();
    });
}

async fn until_the_first_gets_half(harness: &Harness) {
    let (deadline, mut before, mut shares) = (Instant::now() + TIMEOUT, ticks(harness).await, Vec::new());
    while !shares.last().is_some_and(|share| (0.38..0.62).contains(share)) {
        assert!(Instant::now() < deadline, "the first sandbox's shares were {shares:?}");
        tokio::time::sleep(Duration::from_millis(500)).await;
        let after = ticks(harness).await;
        let total = after.iter().sum::<u64>() - before.iter().sum::<u64>();
        if total >= SAMPLE_TICKS {
            shares.push((after[0] - before[0]) as f64 / total as f64);
            before = after;
        }
    }
}

/// Returns the user time of each sandbox's busy loop.
async fn ticks(harness: &Harness) -> Vec<u64> {
    let mut ticks = Vec::new();
    for number in 1..=SANDBOXES {
        let time = run(&harness.runner, number, "cut -d' ' -f14 /proc/$(cat /pid)/stat").await;
        ticks.push(time.output.trim().parse().unwrap());
    }
    ticks
}
