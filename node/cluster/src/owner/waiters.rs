//! Keeps a sandbox running during activity that causes no traffic: a client that waits for a command, or a job.

use std::time::Duration;

use anyhow::Result;
use atoll_api::access::Target;
use atoll_api::idle::AwakeReason;
use atoll_api::sandbox::Desired;
use atoll_common::clock::now_ms;
use atoll_daemon_client::{Limits, Request};
use atoll_runtime::Incarnation;
use tokio::time::timeout;
use tracing::debug;

use super::Owner;
use super::idle::running_timeout_ms;

const DAEMON_TIMEOUT: Duration = Duration::from_secs(5);
const LIMITS: Limits = Limits { timeout: DAEMON_TIMEOUT, body_bytes_max: 4096 };

/// The activity that a sandbox's daemon reports.
#[derive(Debug, Clone, Copy)]
enum LastUse {
    SecondsAgo(u64),
    Never,
    /// The daemon is unresponsive, or from an earlier release.
    Unknown,
}

/// Returns the desired state for a running sandbox that has had no traffic for `idle_ms`.
fn confirmed(desired: Desired, idle_ms: u64, last_use: LastUse) -> Option<Desired> {
    match last_use {
        LastUse::SecondsAgo(seconds) if seconds < idle_ms / 1_000 => None,
        // A job may be running, so its files are kept for another interval.
        LastUse::Unknown if desired == Desired::Deleted => Some(Desired::Stopped),
        _ => Some(desired),
    }
}

impl Owner {
    /// Returns the state to propose for a running sandbox that has had no traffic, or `None` if it is in use.
    pub(super) async fn confirm_idle(&self, incarnation: Incarnation, desired: Desired) -> Option<Desired> {
        let sandbox_id = incarnation.sandbox_id;
        let idle_ms = self.region.read(|state| running_timeout_ms(state.sandboxes.get(&sandbox_id)?))?;
        let last_use = self.last_use(incarnation).await.unwrap_or_else(|error| {
            debug!(%sandbox_id, %error, "cannot read the daemon's activity");
            LastUse::Unknown
        });
        if let LastUse::SecondsAgo(seconds) = last_use {
            let at_ms = now_ms().saturating_sub(seconds.saturating_mul(1_000));
            self.activity.touch_at(sandbox_id, at_ms, AwakeReason::Command);
        }
        confirmed(desired, idle_ms, last_use)
    }

    async fn last_use(&self, incarnation: Incarnation) -> Result<LastUse> {
        if self.read_daemon(incarnation, "/waiters").await?.parse::<usize>()? > 0 {
            return Ok(LastUse::SecondsAgo(0));
        }
        let seconds = self.read_daemon(incarnation, "/job-idle-seconds").await?;
        Ok(serde_json::from_str::<Option<u64>>(&seconds)?.map_or(LastUse::Never, LastUse::SecondsAgo))
    }

    async fn read_daemon(&self, incarnation: Incarnation, path: &str) -> Result<String> {
        let request = async {
            let stream =
                self.runner.dial(incarnation.sandbox_id, incarnation.generation, Target::Daemon).await?;
            anyhow::Ok(Request::get(path, LIMITS).text(Box::new(stream)).await?)
        };
        timeout(DAEMON_TIMEOUT, request).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_interval_counts_from_the_end_of_the_last_job() {
        for desired in [Desired::Stopped, Desired::Paused, Desired::Deleted] {
            let after = |seconds| confirmed(desired, 60_000, LastUse::SecondsAgo(seconds));
            assert_eq!([0, 59, 60].map(after), [None, None, Some(desired)]);
            assert_eq!(confirmed(desired, 60_000, LastUse::Never), Some(desired));
        }
    }

    #[test]
    fn sandbox_with_unknown_jobs_is_not_deleted() {
        assert_eq!(confirmed(Desired::Deleted, 60_000, LastUse::Unknown), Some(Desired::Stopped));
        assert_eq!(confirmed(Desired::Paused, 60_000, LastUse::Unknown), Some(Desired::Paused));
    }
}
