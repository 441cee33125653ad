//! Records a sandbox's own work as activity, if it has the label `atoll/pause-after-idle`.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use atoll_api::idle::{AwakeReason, BUSY_CPUS, WORK_PATH};
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Phase, Placement};
use atoll_common::clock::now_ms;
use atoll_daemon_client::{Limits, Request};
use atoll_runtime::{DaemonSample, Incarnation};
use futures_util::stream::{self, StreamExt};
use tokio::time::timeout;

use super::Owner;
use super::idle::pause_after_ms;

const TIMEOUT: Duration = Duration::from_secs(2);
const LIMITS: Limits = Limits { timeout: TIMEOUT.saturating_mul(2), body_bytes_max: 64 };
const CONCURRENT_CHECKS_MAX: usize = 64;

/// The state of each gVisor sandbox's threads on the host, at the previous check.
pub(super) type HostSamples = HashMap<Incarnation, (Instant, DaemonSample)>;

/// Returns whether the host confirms gVisor's report of CPU use. gVisor also counts the time that its threads wait for
/// the host's CPUs, so on a loaded node it reports idle sandboxes as busy.
fn is_busy_on_host(before: DaemonSample, now: DaemonSample, elapsed: Duration) -> bool {
    // The total decreases when threads exit.
    let used = now.cpu_time.checked_sub(before.cpu_time);
    now.runnable > 0 || used.is_none_or(|used| used > elapsed.mul_f64(BUSY_CPUS))
}

impl Owner {
    pub(super) async fn record_work(&self, previous: &HostSamples) -> HostSamples {
        let running: Vec<(Incarnation, Isolation)> = self.region.read(|state| {
            let watched = state
                .active_assignments(self.me)
                .filter(|(_, record)| record.phase == Phase::Running && pause_after_ms(record).is_some());
            let identify = |sandbox_id, Placement { generation, .. }| Incarnation { sandbox_id, generation };
            watched.map(|(id, record)| (identify(id, record.placement), record.isolation())).collect()
        });
        let check = |(incarnation, isolation): (Incarnation, Isolation)| async move {
            // This comes first, because the request to the daemon makes its threads runnable.
            let sample = match isolation {
                Isolation::Gvisor => timeout(TIMEOUT, self.runner.sample_daemon(incarnation)).await.ok(),
                Isolation::SharedKernel | Isolation::Vm => None,
            };
            let sample = sample.and_then(Result::ok).map(|sample| (Instant::now(), sample));
            let is_idle_on_host = previous.get(&incarnation).zip(sample).is_some_and(
                |((sampled_at, before), (now, sample))| !is_busy_on_host(*before, sample, now - *sampled_at),
            );
            match self.reported_work(incarnation).await {
                Some(AwakeReason::Cpu) if is_idle_on_host => {}
                Some(reason) => self.activity.touch_at(incarnation.sandbox_id, now_ms(), reason),
                None => {}
            }
            Some((incarnation, sample?))
        };
        let samples: Vec<_> =
            stream::iter(running).map(check).buffer_unordered(CONCURRENT_CHECKS_MAX).collect().await;
        samples.into_iter().flatten().collect()
    }

    async fn reported_work(&self, incarnation: Incarnation) -> Option<AwakeReason> {
        // This is not a use of the sandbox, which would advance its next checkpoint.
        let request = async {
            let stream = self.runner.dial_as_owner(incarnation).await.ok()?;
            let json = Request::get(WORK_PATH, LIMITS).text(Box::new(stream)).await.ok()?;
            serde_json::from_str(&json).ok()?
        };
        // A sandbox that uses all of its CPU can starve its daemon.
        let is_starved = |_| (!self.runner.unresponsive().contains(&incarnation)).then_some(AwakeReason::Cpu);
        timeout(TIMEOUT, request).await.unwrap_or_else(is_starved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_confirms_a_sandbox_that_runs_or_waits_for_a_cpu() {
        let sample = |runnable, ms| DaemonSample {
            runnable,
            cpu_time: Duration::from_millis(ms),
            ..DaemonSample::default()
        };
        let is_busy = |now| is_busy_on_host(sample(0, 1000), now, Duration::from_secs(3));

        assert!(!is_busy(sample(0, 1100)));
        assert!([sample(0, 1200), sample(1, 1010), sample(0, 900)].into_iter().all(is_busy));
    }
}
