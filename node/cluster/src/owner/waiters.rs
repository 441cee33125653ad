//! Keeps a sandbox running while a client waits for a command that causes no traffic.

use std::time::Duration;

use anyhow::Result;
use atoll_api::access::Target;
use atoll_api::ids::{Generation, SandboxId};
use atoll_api::sandbox::Phase;
use atoll_daemon_client::{Limits, Request};
use tokio::time::timeout;
use tracing::debug;

use super::Owner;

const DAEMON_TIMEOUT: Duration = Duration::from_secs(5);
const LIMITS: Limits = Limits { timeout: DAEMON_TIMEOUT, body_bytes_max: 4096 };

impl Owner {
    /// Returns whether a running sandbox that appeared idle at `idle_at_ms` is in use. A waiting client resets
    /// the idle timer. A daemon that is unresponsive, or from an earlier release, has no waiting clients.
    pub(super) async fn is_in_use(&self, sandbox_id: SandboxId, idle_at_ms: u64) -> bool {
        let generation = self.region.read(|state| {
            let record = state.sandboxes.get(&sandbox_id)?;
            (record.phase == Phase::Running).then_some(record.placement.generation)
        });
        let Some(generation) = generation else { return false };
        match self.count_waiters(sandbox_id, generation).await {
            Ok(0) => {}
            Ok(_) => self.activity.touch(sandbox_id),
            Err(error) => debug!(%sandbox_id, %error, "cannot count the waiting clients"),
        }
        // This also covers a command that finished during the request.
        self.activity.last_ms(sandbox_id) >= Some(idle_at_ms)
    }

    async fn count_waiters(&self, sandbox_id: SandboxId, generation: Generation) -> Result<usize> {
        let request = async {
            let stream = self.runner.dial(sandbox_id, generation, Target::Daemon).await?;
            Ok(Request::get("/waiters", LIMITS).text(Box::new(stream)).await?.parse()?)
        };
        timeout(DAEMON_TIMEOUT, request).await?
    }
}
