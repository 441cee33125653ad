//! The limit on processes and threads on gVisor.
//!
//! The runtime sets it as `RLIMIT_NPROC`, which gVisor enforces for each user. gVisor does not count the forks that
//! fail, so the OOM killer's thread samples the number of tasks instead.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};

/// gVisor's own cgroup for the sandbox, which is writable in sandboxes that run Docker.
const PIDS_MAX: &str = "/sys/fs/cgroup/pids/pids.max";
/// Programs often exit on the first failure, so a sample counts if it is within this fraction of the limit.
const TOLERANCE_DIVISOR: u64 = 16;
/// Growth is ignored below this fraction of the limit.
const IGNORED_DIVISOR: u64 = 8;
/// How long the number of tasks counts as growing after an increase.
const GROWTH_WINDOW: Duration = Duration::from_millis(250);

static TIMES_REACHED: AtomicU64 = AtomicU64::new(0);

/// Returns the number of samples that were at the limit.
pub fn times_reached() -> u64 {
    TIMES_REACHED.load(Ordering::Relaxed)
}

pub fn limit() -> Option<u64> {
    getrlimit(Resource::Nproc).current
}

/// Extends the limit to root in a sandbox that runs Docker, whose capabilities exempt it from `RLIMIT_NPROC`.
pub fn apply_to_root() {
    if let Some(limit) = limit()
        && let Err(error) = std::fs::write(PIDS_MAX, limit.to_string())
    {
        tracing::warn!(%error, "cannot limit the number of root's processes");
    }
}

pub struct TaskSampler {
    limit: u64,
    tasks: u64,
    grew_at: Option<Instant>,
}

impl TaskSampler {
    pub fn new(limit: Option<u64>) -> TaskSampler {
        TaskSampler { limit: limit.unwrap_or(u64::MAX), tasks: 0, grew_at: None }
    }

    /// Records a sample. Returns whether the number of tasks is growing towards the limit.
    pub fn record(&mut self, tasks: u64, now: Instant) -> bool {
        if tasks >= self.limit - self.limit / TOLERANCE_DIVISOR {
            TIMES_REACHED.fetch_add(1, Ordering::Relaxed);
        } else if tasks > self.tasks.max(self.limit / IGNORED_DIVISOR) {
            self.grew_at = Some(now);
        }
        self.tasks = tasks;
        self.grew_at.is_some_and(|grew_at| now - grew_at < GROWTH_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_and_growing_number_of_tasks_needs_frequent_samples() {
        let (mut sampler, start) = (TaskSampler::new(Some(2048)), Instant::now());

        assert!(!sampler.record(200, start));
        assert!(sampler.record(1000, start));
        assert!(sampler.record(1000, start + GROWTH_WINDOW / 2));
        assert!(!sampler.record(1000, start + GROWTH_WINDOW));
        assert!(!TaskSampler::new(None).record(1000, start));
    }
}
